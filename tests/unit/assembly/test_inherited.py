"""A run from `model.weights` is no worse than these weights, or stops before it trains."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.checkpoint import read_checkpoint
from mpidl.errors import ConfigError
from mpidl.report.metrics import read_metrics
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    train,
)

pytestmark = pytest.mark.ci

WEIGHTS = {"name": "mlp", "hidden": [8], "weights": "run/checkpoints/best.h5"}


def write_table(name, seed, speeds=(1, 3), factor=1.0, gaps=0.0, options=""):
    """Shard 300 rows with a skewed column, a rare flag, and a target over six decades."""
    rng = np.random.default_rng(seed)
    speed, size = rng.uniform(*speeds, 300), rng.lognormal(0, 1, 300)
    columns = [speed, size, rng.random(300) < 0.02, factor * speed * 10 ** rng.uniform(-6, 0, 300)]
    columns[1] = np.where(rng.random(300) < gaps, np.nan, size)
    header = "speed,size,flag,rate"
    np.savetxt(f"{name}.csv", np.transpose(columns), "%.6g", ",", header=header, comments="")
    command(f"shard {name}.csv {options or '--like data'} --split 0.7,0.2,0.1 --out {name}")


def train_both(data, validation="data/validation", accepts=False, **new_rows):
    """Train on the old table, and then on both."""
    write_table("data", 0, options="--label rate --missing mean")
    train(data=data)
    write_table("more", **{"seed": 1} | new_rows)
    command("shard data/validation more/validation --out both")
    data = data | {"train": ["data/train", "more/train"], "validation": validation}
    checkpoint = {"accept_changes": accepts}
    train(data=data, model=WEIGHTS, train={"output": "next"}, checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("data", "new_rows", "text"),
    [
        ({"ramps": 8}, {"speeds": (3, 12)}, "'speed' is beyond the range"),
        ({"robust": True}, {"speeds": (-12, 1)}, "'speed' is beyond the range"),
        ({"log": ["rate"]}, {"factor": -1}, "'rate' now has negative values"),
        ({"log": ["rate"]}, {"factor": 1e-9}, "'rate' now has values far below"),
        ({}, {"speeds": (3, 60)}, "'speed' is now over 10 standard deviations"),
        ({"flag_missing": True}, {"gaps": 0.3}, "'size' now has gaps"),
    ],
)
def test_rows_that_a_transform_hides_stop_the_run(data, new_rows, text):
    with pytest.raises(ConfigError, match=text) as stop:
        train_both(data, "both", **new_rows)
    assert stop.value.setting == "model.weights" and not list(Path("next").glob("*/*.h5"))


def test_a_constant_that_begins_to_vary_stops_the_run():
    write_table("data", 0, (1e-5, 1e-5), options="--label rate")
    train()
    write_table("more", 1, (1e-5, 3e-5))
    with pytest.raises(ConfigError, match="'speed' was constant"):
        train(data={"train": ["data/train", "more/train"]}, model=WEIGHTS, train={"output": "next"})


def test_the_stop_can_be_overridden():
    train_both({"ramps": 8}, accepts=True, speeds=(3, 12))


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 20))]
)
def test_more_rows_of_the_same_kind_do_not_stop(seed):
    train_both({"ramps": 8, "robust": True, "flag_missing": True, "log": ["rate"]}, seed=seed)


def test_a_wider_range_needs_held_out_rows():
    with pytest.raises(ConfigError, match="only the training data has 'speed' beyond") as stop:
        train_both({}, speeds=(3, 4))
    assert stop.value.setting == "data.validation"
    data = {"train": ["data/train", "more/train"], "validation": "both"}
    train(data=data, model=WEIGHTS, train={"output": "next"})


def test_the_initial_weights_stay_the_best_model_until_they_are_beaten(capsys):
    write_table("data", 0, options="--label rate")
    train()
    train(model=WEIGHTS, optim={"name": "adam", "lr": 30.0}, train={"output": "next"})
    before, after = (read_checkpoint(Path(run, "checkpoints/best.h5")) for run in ("run", "next"))
    assert after.meta.step == 0 < read_metrics(Path("next/metrics.jsonl"))[-1]["step"]
    assert after.meta.best_score == before.meta.best_score
    command("predict run data.csv --out before.csv")
    command("predict next data.csv --out after.csv")
    assert Path("before.csv").read_text() == Path("after.csv").read_text()
