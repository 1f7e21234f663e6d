"""Messages alone lead from a sweep with a diverged run and a damaged shard to a good model."""

import re
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.data import ShardWriter
from mpidl.errors import DataError
from tests.support.data.damage import zero_values
from tests.support.data.simulations import find_selections, read_dataset

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

N = 16
DIVERGED, DAMAGED = 5, 11
VARIABLES = " ".join(f"--feature {name} --label {name}" for name in "uvh")


def simulate(run):
    """Yield the snapshots of linear shallow-water waves on a periodic C grid."""
    rng = np.random.default_rng(run)
    waves = np.zeros((3, N, N), complex)
    waves[:, :7, :7] = rng.normal(size=(3, 7, 7)) + 1j * rng.normal(size=(3, 7, 7))
    u, v, h = np.fft.fft2(np.roll(waves, (-3, -3), (1, 2))).real / 7
    viscosity = 40 if run == DIVERGED else 0.01  # too large for the explicit scheme
    time = 0.0
    for snapshot in range(1, 21):
        while time < snapshot:
            dt = max(0.03, 0.15 / (1 + float(np.abs(u).max())))
            h = h - dt * (np.roll(u, -1, 0) - u + np.roll(v, -1, 1) - v)
            u = u + dt * viscosity * (np.roll(u, 1, 0) - 2 * u + np.roll(u, -1, 0))
            u = u - dt * (h - np.roll(h, 1, 0))
            v = v - dt * (h - np.roll(h, 1, 1))
            time += dt
        yield {"u": u, "v": v, "h": h}, time


@np.errstate(all="ignore")
def write_sweep(dtype):
    for run in range(20):  # each job adds a shard
        with ShardWriter("sweep", append=True) as writer:
            axes = {"u": ("xf", "y"), "v": ("x", "yf"), "h": ("x", "y")}
            writer.describe(axes=axes, others=["run", "time"])
            for fields, time in simulate(run):
                stored = {name: values.astype(dtype) for name, values in fields.items()}
                try:
                    writer.append_parts(stored, run=run, time=time)
                except DataError:
                    break
            writer.commit(run=run + 1)
    return Path("sweep", writer.manifest.shards[DAMAGED].file)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_following_the_messages(dtype, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shard = write_sweep(dtype)
    zero_values(shard, "h")
    capsys.readouterr()  # nobody has read the log of the simulation
    index = f"index sweep {VARIABLES} --frames 1 --ahead 1 --split 0.75,0.25 --group run"
    log = ""
    for _ in range(4):
        advice = " ".join([find_selections(log), *{*re.findall(r"--read \w+=series", log)}])
        if main(f"{index} {advice} --out pairs --overwrite".split()) == 0:
            main(["init", "pairs", "--overwrite"])
        messages = capsys.readouterr().err
        log += messages
        if not re.search("warning|error", messages):
            break
    else:
        pytest.fail(log)
    assert f"{shard}: does not match" in log and f"run=:{DIVERGED - 1},{DIVERGED + 1}:" in log
    test, manifest = read_dataset("pairs/test")
    assert manifest.samples + read_dataset("pairs/train")[1].samples == 18 * 19
    assert main(["train", "run.toml", "--set", "train.epochs=6"]) == 0
    predicted = mpidl.load_model("runs/pairs")({f"{n}_past": test[f"{n}_past"] for n in "uvh"})
    expected = np.stack([test[name] for name in "uvh"], axis=-1)
    scores = 1 - np.mean((predicted - expected) ** 2, (0, 1, 2)) / expected.var((0, 1, 2))
    assert scores.min() > 0.95
