"""What a user has closed to other accounts stays closed when a command writes it again."""

import os
import subprocess
from pathlib import Path

import h5py
import numpy as np
import pytest

import mpidl
from mpidl.base.files import remove_tree
from tests.support.security.keys import keys as keys
from tests.support.training.outcome import command
from tests.unit.security.certified import new_ec, write_key

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

SETTINGS = """
data = { train = "data" }
model = { name = "mlp", hidden = [4] }
train = { epochs = 1, global_batch = 20, output = "run" }
"""
COMMANDS = [
    "shard rows.csv --out out/data --overwrite",
    "index rows.h5 --out out/data --overwrite",
    "init data --out out/run.toml --overwrite",
    "train run.toml --set train.output=out/run --overwrite",
    *(f"predict run rows.csv --out out/p.{suffix} --overwrite" for suffix in ("csv", "h5", "npz")),
    *(f"export run out/net.{suffix} --overwrite" for suffix in ("c", "safetensors", "onnx")),
    "quantize run --out out/small.h5 --overwrite",
    "report run --out out/report.html",
    "evaluate run data --out out/scores.json --overwrite",
    "bundle run --identity signer.pem --out out/run.zip",
    "reproduce run.zip --trust signer.pub --output out/again --overwrite",
    "seal data --for alice --out out/sealed",
    "sign rows.csv --identity signer.pem --out out/rows.sig",
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(path := tmp_path_factory.mktemp("private"))
        path.chmod(0o755)
        rows = np.random.default_rng(0).normal(size=(100, 3))
        np.savetxt("rows.csv", rows, delimiter=",", header="a,b,y", comments="")
        with h5py.File("rows.h5", "w") as file:
            file.update(x=rows[:, :2], y=rows[:, 2])
        Path("run.toml").write_text(SETTINGS)
        command("shard rows.csv --out data")
        command("train run.toml")
        write_key(Path("signer.pem"), new_ec())
        command("bundle run --identity signer.pem --out run.zip")
    return path


@pytest.fixture(autouse=True)
def _in_folder(folder, monkeypatch):
    monkeypatch.chdir(folder)
    previous = os.umask(0o022)
    Path("out").mkdir()
    yield
    os.umask(previous)
    remove_tree("out")


def list_readable():
    """Return the outputs that the account `nobody` can read."""
    account = {"user": "nobody", "group": 65534, "extra_groups": []}
    paths = [path for path in Path("out").rglob("*") if path.is_file()]
    return {
        path
        for path in paths
        if not subprocess.run(["test", "-r", path], check=False, **account).returncode
    }


def check_stays_private(write, closed):
    write()
    before = list_readable()
    assert before
    for path in Path("out").iterdir() if closed == "outputs" else before:
        path.chmod(path.stat().st_mode & 0o700)
    assert not list_readable()
    write()
    assert not list_readable()


@pytest.mark.parametrize("closed", ["outputs", "files"])
@pytest.mark.parametrize("line", COMMANDS)
def test_a_command_keeps_its_output_private(line, closed, keys):
    check_stays_private(lambda: command(line), closed)


@pytest.mark.parametrize("closed", ["outputs", "files"])
def test_a_copy_of_a_run_stays_private(closed):
    check_stays_private(lambda: mpidl.load("run").save("out/copy", overwrite=True), closed)


def test_decrypted_files_are_always_private(keys):
    command("seal data --for alice --out sealed")
    command("unseal sealed --out out/plain")
    assert Path("out/plain/manifest.json").exists() and not list_readable()
