"""Linear models of many outputs equal least squares, and the verdict names their limits."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.assembly.baselines import fitting, linear_limits, logistic
from mpidl.assembly.baselines.evidence import PairedInterval, PairedTest
from mpidl.assembly.baselines.scoring import Baseline
from mpidl.assembly.fields import survey
from mpidl.assembly.transforms import fit, skip
from mpidl.report.comparison import BaselineComparison
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    rmse,
    scores,
    shard_arrays,
    train,
)

pytestmark = pytest.mark.ci
PATH = {"linear_path": "auto"}
MISSING = "no linear model was fitted"


def shard_linear(inputs, outputs, count=60):
    """Store a noisy linear map; return held-out x and y, and the predictions of least squares."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(count + 16, np.prod(inputs)))
    y = x @ rng.normal(size=(x.shape[1], np.prod(outputs)))
    y += rng.normal(0, 0.01, y.shape)
    design = np.c_[x, np.ones(len(x))]
    expected = design[count:] @ np.linalg.lstsq(design[:count], y[:count])[0]
    x, y = x.reshape(-1, *inputs).astype("f4"), y.reshape(-1, *outputs).astype("f4")
    shard_arrays({"x": x, "y": y}, count)
    return x[count:], y[count:], expected.reshape(-1, *outputs)


@pytest.mark.core("spectrum", "tensor")
@pytest.mark.parametrize(
    ("inputs", "outputs", "count"),
    [
        pytest.param((5,), (129,), 60, id="spectrum"),
        pytest.param((3, 3), (3, 3), 60, id="tensor"),
        ((3, 3, 3), (3, 3), 80),
        ((4,), (20, 13, 2), 60),
        ((12, 11), (12, 11), 264),
    ],
)
def test_baseline_and_path_equal_least_squares(inputs, outputs, count):
    x, y, expected = shard_linear(inputs, outputs, count)
    result, lines = train(task=PATH)
    assert scores(result)["linear"]["rmse"] == pytest.approx(rmse(expected, y), rel=0.05)
    assert rmse(mpidl.load("run").predict(x), expected) < 0.003
    assert MISSING not in lines


def test_a_run_inherits_a_wide_path():
    shard_linear((5,), (129,))
    train(task=PATH)
    model = {"name": "mlp", "hidden": [8], "weights": "run/checkpoints/best.h5"}
    assert train(model=model, task=PATH, train={"output": "next"})[0].quality.metrics["r2"] > 0.99


def test_a_field_with_few_samples_keeps_the_pointwise_model():
    shard_linear((12, 11), (12, 11), 263)
    assert "the linear model is pointwise" in train()[1]


@pytest.mark.parametrize(
    ("module", "name", "needed", "message"),
    [
        (linear_limits, "MAX_LINEAR_WEIGHTS", 5 * 130, "at most 129 outputs"),
        (linear_limits, "MAX_WIDE_OUTPUTS", 130, "at most 129 outputs"),
        (linear_limits, "MAX_LINEAR_INPUTS", 5, "at most 4 inputs"),
        (fitting, "MAX_LINEAR_INPUTS", 5, "different gaps"),
        (fitting, "MAX_VALUES", 60 * 135, "linear model is fitted on only"),
        (survey, "MAX_SAMPLES", 60, "linear model is fitted on only"),
        (survey, "MAX_FILES", 4, "linear model is fitted on only"),
        (fit, "MAX_ROW_VALUES", 60 * 5, "linear_path is fitted on only"),
    ],
)
def test_limits_of_a_regression(monkeypatch, module, name, needed, message):
    shard_linear((5,), (130,))
    for limit in (needed, needed - 1):
        monkeypatch.setattr(module, name, limit)
        assert (message in train(task=PATH)[1]) == (limit < needed)


@pytest.mark.parametrize(
    ("module", "name", "needed", "message"),
    [
        (linear_limits, "MAX_CLASS_SCORES", 260 * 130, MISSING),
        (logistic, "MAX_PRODUCTS", 260 * 130 * 2, "ridge classifier"),
    ],
)
def test_limits_of_a_classification(monkeypatch, module, name, needed, message):
    x = np.random.default_rng(0).normal(size=(300, 2)).astype("f4")
    shard_arrays({"x": x, "y": np.arange(300) % 130}, 260)
    for limit in (needed, needed - 1):
        monkeypatch.setattr(module, name, limit)
        assert (message in train()[1]) == (limit < needed)


def test_init_explains_why_it_omits_the_path(monkeypatch):
    shard_linear((5,), (130,))
    for limit in (5, 4):
        monkeypatch.setattr(skip, "MAX_PATH_INPUTS", limit)
        command("init data --overwrite")
        assert bool(mpidl.load_config("run.toml").task.linear_path) == (limit == 5)
        assert ("at most 4 inputs" in Path("run.toml").read_text()) == (limit == 4)


def test_outputs_that_share_their_gaps_get_the_path():
    x = np.random.default_rng(0).normal(size=(60, 5)).astype("f4")
    y = np.tile(x, 200)
    y[:9, :7] = np.nan
    shard_arrays({"x": x, "y": y}, 50, "--missing mean")
    command("init data")
    assert mpidl.load_config("run.toml").task.linear_path


def test_a_failed_interval_is_stated(monkeypatch):
    shard_linear((5,), (2,))
    assert "no confidence interval" not in train()[1]
    monkeypatch.setattr(PairedTest, "combine", lambda *_: None)
    assert "no confidence interval" in train()[1]


@pytest.mark.core
@pytest.mark.parametrize(("error", "label"), [(31.7, "warning"), (0.5, "note")])
def test_a_model_far_behind_on_few_groups(error, label):
    interval = PairedInterval("squared error", -np.inf, np.inf, 1, groups=3)
    baselines = [Baseline("linear", {"rmse": 0.31}, interval=interval)]
    comparison = BaselineComparison("test", 9, 50, {"rmse": error}, baselines, "rmse")
    assert comparison.list_lines()[0].startswith(label)
    assert comparison.record()["result"]["verdict"] == "undecided"


@pytest.mark.core
def test_a_linear_path_is_not_compared_with_itself():
    errors = {"linear": 0.588, "linear_path": 0.588, "mean": 2.5}
    baselines = [Baseline(name, {"rmse": error}) for name, error in errors.items()]
    text = BaselineComparison("test", 0, 50, {"rmse": 0.588}, baselines, "rmse").describe()
    assert "linear path alone" in text and "0.588 against 2.5" in text
