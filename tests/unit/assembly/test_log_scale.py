"""`data.log` equals logarithms that are taken by hand, and every result has the data's units."""

import json
import tomllib
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.data.schema.decades import MANY_DECADES, count_decades
from mpidl.errors import CheckpointError, ConfigError
from mpidl.models.weights.safetensors import read_preprocessing
from mpidl.task.device import score_outputs
from mpidl.task.metrics import Metric
from tests.support.raising import raises
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    page,
    scores,
    shard_arrays,
    train,
)
from tests.support.training.transformed import FNO, SPLIT, maps, read, rollout, series, write_csv

LEARNING = {"lr": 0.01}


def rates(rng, labels="--label rate --read heat=drop"):
    cloud, rain = 10 ** rng.uniform([-8, -12], [-6, -3], (160, 2)).T
    kelvin = rng.uniform(250, 300, 160)
    rate = 67 * (cloud * rain) ** 1.15 * np.exp(np.sin(kelvin / 20) / 5)
    write_csv(cloud=cloud, kelvin=kelvin, rain=rain, rate=rate, heat=kelvin**2)
    command(f"shard a.csv {labels} {SPLIT}")


def mixed_table(rng):
    rates(rng, "--label rate --label heat")
    return {"data": {"robust": True}, "task": {"linear_path": True}}


def field_with_constant(rng):
    x, y = rng.lognormal(0, 3, (2, 24, 8, 8, 2)).astype("f4")
    arrays = {"x": x * (x > 0.1), "nu": 10 ** rng.uniform(-6, 0, 24), "y": -y}
    shard_arrays(arrays, 16, "--feature x --feature nu --label y")
    return {"data": {"feature": ["x", "nu"]}, "model": FNO}


def load_spec():
    return mpidl.load("run").predictor.spec


def test_a_run_equals_one_on_logarithms_taken_by_hand(rng):
    x = 10 ** rng.uniform(-9, 3, (90, 3)) * rng.choice([-1, 0, 1], (90, 3))
    x[:, 1] = rng.normal(size=90)
    y = x[:, 0] * 10 ** x[:, 1]
    shard_arrays({"x": x, "y": y}, 64)
    log = {"x[0]": 1e-7, "x[2]": 1e-7, "y": 1e-5}
    result, text = train(data={"log": log}, optim=LEARNING)
    predicted = mpidl.load_model("run")(x)
    assert "decades" in page() and "median relative error: " in text
    errors = np.sort(abs(predicted - y)[64:][y[64:] != 0] / abs(y[64:][y[64:] != 0]))
    middle = errors[(len(errors) - 1) // 2]
    assert result.quality.metrics["median_relative_error"] == pytest.approx(middle, rel=0.025)

    x[:, ::2] = np.arcsinh(x[:, ::2] / 2e-7) / np.log(10)
    shard_arrays({"x": x, "y": np.arcsinh(y / 2e-5) / np.log(10)}, 64, "--overwrite")
    by_hand, _ = train(optim=LEARNING)
    expected = 2e-5 * np.sinh(mpidl.load_model("run")(x) * np.log(10))
    np.testing.assert_allclose(predicted, expected, rtol=1e-3)
    ours = scores(result) | {"model": result.quality.metrics}
    for name, metrics in (scores(by_hand) | {"model": by_hand.quality.metrics}).items():
        for key, value in metrics.items():
            assert key not in ours[name]
            assert ours[name][f"log_{key}"] == pytest.approx(value, rel=1e-3), (name, key)
    assert result.record()["baselines"]["metric"] == "log_rmse"


CASES = {
    "table": (mixed_table, ["rain", "rate"]),
    "series": (series, ["level"]),
    "maps": (maps, ["t"]),
    "rollout": (rollout, ["u[1]"]),
    "field": (field_with_constant, ["x", "nu", "y"]),
}


def train_case(rng, kind, **sections):
    write, log = CASES[kind]
    settings = write(rng)
    settings["data"] = settings.get("data", {}) | {"log": log}
    return train(**settings | sections)[0]


@pytest.mark.core("table", "rollout", "field")
@pytest.mark.ci
@pytest.mark.parametrize("kind", CASES)
def test_derivatives_and_exports_have_the_units_of_the_data(rng, kind):
    onnxruntime = pytest.importorskip("onnxruntime")
    train_case(rng, kind, optim=LEARNING, train={"precision": "float64"})
    model = mpidl.load_model("run")
    x = {f.name: read("validation")[f.name][:5].astype("f8") for f in load_spec().features}
    y = model(x)
    dy = rng.normal(size=y.shape) / np.where(y, y, 1)
    for name, gradient in model.gradient(x, dy).items():
        step = 1e-9 * np.nan_to_num(x[name]) * rng.normal(size=gradient.shape)
        change = model(x | {name: x[name] + step}) - model(x | {name: x[name] - step})
        assert 2 * (gradient * step).sum() == pytest.approx((dy * change).sum(), 1e-3, 0)
    command("export run m.onnx --input-dtype float64")
    if kind == "rollout":
        x = {"u": x["u"][:, :2]}
        y = y[:, 0]
    (exported,) = onnxruntime.InferenceSession("m.onnx").run(["value"], x)
    np.testing.assert_allclose(exported, y, rtol=1e-4)


@pytest.mark.core("series")
@pytest.mark.ci
@pytest.mark.parametrize("kind", ["series", "maps"])
def test_a_target_and_its_past_share_their_scale(rng, kind):
    result = train_case(rng, kind, optim={"lr": 1e-12}, task={"predict_change": True})
    for name, value in scores(result)["persistence"].items():
        assert result.quality.metrics[name] == pytest.approx(value, rel=5e-3), name


class LargestTarget(Metric):
    size = 1

    def add(self, sums, scored):
        sums[0] = scored.targets[:, 0].max()

    def values(self, sums):
        return {"largest": sums[0]}


def test_linear_targets_and_custom_metrics_keep_their_units(rng):
    train_case(rng, "table")
    run = mpidl.load("run")
    run.predictor.task.metrics.append(LargestTarget())
    metrics = run.evaluate("data/validation")
    true = read("validation")["label"]
    predicted = run.predict("data/validation")
    errors = np.log10(predicted / true)[:, 0], (predicted - true)[:, 1]
    for key, error in zip(("log_rmse[rate]", "rmse[heat]"), errors, strict=True):
        assert metrics[key] == pytest.approx(np.sqrt(np.mean(error**2)), rel=1e-3)
    assert metrics["largest"] == pytest.approx(true[:, 0].max(), 1e-6, 0)
    command("export run m.safetensors")
    (target,) = read_preprocessing("m.safetensors")["targets"]
    assert target["log"]["signs"] == [1, 0] and "asinh" in json.dumps(target)


def test_init_chooses_the_scale_and_suspects_no_divergence(rng, capsys):
    rates(rng)
    command("init data")
    assert tomllib.loads(Path("run.toml").read_text())["data"]["log"] == "auto"
    command("train run.toml --set train.epochs=1 --set train.output=run")
    assert "diverged" not in capsys.readouterr().err
    assert load_spec().column_log.is_log.tolist() == [True, False, True]
    arrays = read("validation")
    ratios = mpidl.load_model("run")(arrays["features"]) / arrays["label"]
    assert np.median(abs(ratios - 1)) < 0.1


def test_fit_chooses_the_scale_and_fine_tuning_keeps_it(rng):
    x = 10 ** rng.uniform(-9, 0, (80, 2))
    run = mpidl.fit(x, x.prod(axis=1), epochs=1, output="run", verbose=False)
    assert run.predictor.spec.fitted.log
    tuned = run.fit(x[:50] / 7, x[:50, 0], epochs=1, output="tuned", verbose=False)
    assert tuned.predictor.spec.fitted.log == run.predictor.spec.fitted.log


@pytest.mark.parametrize(
    ("decades", "options"), [(1, {}), (9, {"data": {"log": False}})], ids=["narrow", "declined"]
)
def test_fit_keeps_a_linear_scale(rng, decades, options):
    x = 10 ** rng.uniform(-decades, 0, (80, 2))
    run = mpidl.fit(x, x.prod(axis=1), epochs=1, output="run", **options)
    assert not run.predictor.spec.fitted.log


def test_fit_takes_the_name_of_a_target_column(rng):
    frame = pytest.importorskip("pandas").DataFrame(rng.random((40, 3)), columns=[*"abc"])
    mpidl.fit(frame, ["b", "c"], epochs=1, data={"log": {"c": 1e-4}}, output="run", verbose=False)
    assert load_spec().target.fields[0].log.thresholds == (0, 1e-4)


@pytest.mark.ci
def test_a_gpu_gives_the_same_metrics_and_predictions(rng, gpu_ops):
    train_case(rng, "table")
    task = mpidl.load("run").predictor.task
    outputs = rng.normal(0, 300, (40, 2)).astype("f4")  # some have the wrong sign
    result = nn.LossResult(np.zeros(1), 40, np.zeros(1), 1, None)
    sums = np.zeros((2, task.sums))
    for row, ops in zip(sums, (mpidl.create_ops("numpy"), gpu_ops), strict=True):
        task.add(row, score_outputs(task, ops, ops.to_device(outputs), result, read("validation")))
    np.testing.assert_allclose(*sums)
    x = read("validation")["features"][:2]
    expected = mpidl.load_model("run", "numpy")(x)[:, 0]
    rate = mpidl.load_model("run", gpu_ops)(gpu_ops.to_device(x), by_name=True)["rate"]
    np.testing.assert_allclose(gpu_ops.to_host(rate), expected, rtol=1e-4)


def test_only_values_that_fill_many_decades_count(rng):
    normal = rng.normal(size=2000)
    wide = 10 ** rng.uniform(-9, -4, 2000)
    for values in (wide, -wide, wide * (normal > 1), wide * np.sign(normal), np.exp(4 * normal)):
        assert count_decades(values, is_grid=False) > MANY_DECADES
    diverged = np.r_[normal, np.logspace(1, 30, 800)]
    for values in (normal, normal**2, diverged, np.r_[normal, 1e-17 * normal[:700]], wide[:9]):
        assert count_decades(values, is_grid=False) < MANY_DECADES
    for pulse in (np.exp(-(np.linspace(0, 9, 99) ** 2)), wide * np.sign(normal)):
        assert not count_decades(pulse, is_grid=True)


@pytest.mark.ci
def test_later_runs_keep_the_scales(rng, monkeypatch):
    rates(rng)
    settings = {"data": {"log": ["rain", "rate"]}, "optim": LEARNING}
    whole, _ = train(**settings, train={"output": "whole"})
    train(**settings, train={"max_steps": 4})
    monkeypatch.setattr("mpidl.assembly.transforms.log.MARGIN", 0.1)  # as a later release might
    with raises(CheckpointError, match="data.log"):
        train(**settings | {"data": {"log": ["rate"]}}, resume=True)
    assert train(**settings, resume=True)[0].quality == whole.quality
    logs = load_spec().fitted.log
    weights = {"model": {"name": "mlp", "hidden": [8], "weights": str(whole.checkpoint)}}
    for source in (weights, {"task": {"distill": {"run": "whole"}}}):
        with raises(ConfigError, match="data.log"):
            train(**source)
        with raises(ConfigError, setting="data.log"):
            train(**source, data={"log": ["cloud"]})
        train(**source, data={"log": "auto"})
        assert load_spec().fitted.log == logs


@pytest.mark.parametrize("data", [{"log": ["rian"]}, {"log": ["rain"], "mean": 0.0}])
def test_a_request_that_cannot_apply_is_rejected(rng, data):
    rates(rng)
    with raises(ConfigError, setting="data.log"):
        train(data=data)


def test_a_loop_gets_the_scale_from_its_dataset(rng):
    a, b = 10 ** rng.uniform(-20, 0, (2, 50))
    y = np.where(b < 1e-15, 0, a * b)
    with mpidl.data.ShardWriter("data", labels="y") as writer:
        writer.append(a=a, b=b, y=y)
    model = nn.Model([nn.Dense(1)], (2,), mpidl.create_ops("numpy"), dtype=np.float64)
    model.parameters.initialize(0)
    scaling = mpidl.Normalization.from_dataset(model, "data", log=["a", "y"])
    columns = np.c_[np.log(a), b]
    x = scaling.inputs({"a": a, "b": b})
    np.testing.assert_allclose(x, (columns - columns.mean(0)) / columns.std(0), atol=1e-6)
    np.testing.assert_allclose(scaling.restore(scaling.targets(y)).ravel(), y, atol=1e-40)
    assert scaling.restore(np.array([[-9.0]])) == 0  # no training value is negative
    mpidl.save_model("m.h5", model, scaling)
    expected = scaling.restore(model.forward(x)[0])
    np.testing.assert_array_equal(mpidl.load_model("m.h5")({"a": a, "b": b}), expected)
    with raises(ConfigError, option="log"):
        mpidl.Normalization.from_dataset(model, "data", log={"a": -1})
