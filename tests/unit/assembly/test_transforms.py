"""Fitted transforms agree with independent references, and are part of the saved model."""

import tomllib
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.assembly.baselines.logistic import fit_logistic
from mpidl.assembly.baselines.ridge import cross_validate_ridge
from mpidl.assembly.build import build_for_data
from mpidl.assembly.inputs import Inputs
from mpidl.checkpoint import read_checkpoint
from mpidl.cli.main import main
from mpidl.errors import CheckpointError, ConfigError
from mpidl.inference.predict import Predictor
from mpidl.nn import Activation, Conv1D, Model
from mpidl.task.transforms import fill_forward
from tests.support.raising import raises
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    scores,
    shard_arrays,
    train,
)
from tests.support.training.transformed import (
    BOTH,
    KINDS,
    SPLIT,
    maps,
    read,
    rollout,
    series,
    table,
    write_csv,
)

pytestmark = pytest.mark.ci

LEARNING = {"lr": 0.01, "warmup_steps": 4}
STILL = {"lr": 1e-12}


def load(result):
    return Predictor(Path(result.checkpoint), mpidl.init(), backend="numpy")


def initialize(options=""):
    command(f"init data --overwrite {options}")
    return tomllib.loads(Path("run.toml").read_text())


@pytest.mark.core
def test_forward_fill_equals_that_of_pandas(rng):
    pandas = pytest.importorskip("pandas")
    windows = np.where(rng.random((30, 7, 3)) < 0.6, np.nan, rng.random((30, 7, 3)))
    expected = [pandas.DataFrame(window).ffill().bfill() for window in windows]
    np.testing.assert_array_equal(fill_forward(windows, np.isnan(windows)), expected)


@pytest.mark.core
@pytest.mark.parametrize("inputs", [3, 90])
def test_leave_one_out_errors_equal_those_of_scikit_learn(rng, inputs):
    linear_model = pytest.importorskip("sklearn.linear_model")
    x = rng.normal(size=(30, inputs))
    y = x[:, :1] + rng.normal(size=(30, 1))
    reference = linear_model.RidgeCV(np.logspace(-3, 3, 7)).fit(x / x.std(axis=0), y)
    held_out = cross_validate_ridge(x, y, shares_penalty=False)[1]
    assert np.mean((held_out - y) ** 2) == pytest.approx(-reference.best_score_)


@pytest.mark.core
@pytest.mark.parametrize("classes", [[0, 1, 2], [1]])
def test_logistic_regression_equals_that_of_scikit_learn(rng, classes):
    linear_model = pytest.importorskip("sklearn.linear_model")
    x = rng.normal(1, [1, 3, 0.1], size=(200, 3))
    y = np.minimum((x + rng.normal(size=x.shape)).argmax(axis=1), max(classes))
    signs = np.where(y[:, None] == classes, 1.0, -1.0)
    logits = fit_logistic(x, signs, is_multilabel=len(classes) == 1).predict(x)
    reference = linear_model.LogisticRegression(tol=1e-8).fit(x, y)
    np.testing.assert_allclose(logits.squeeze(), reference.decision_function(x), atol=0.01)


def test_a_table_is_encoded_with_the_statistics_of_its_training_split(rng):
    preprocessing = pytest.importorskip("sklearn.preprocessing")
    task = load(train(**table(rng))[0]).task
    (encoded,) = task.features(read("validation", task.spec))
    known, new = (read(split)["features"] for split in ("train", "validation"))
    z = preprocessing.RobustScaler().fit(known).transform(new)[:, 0]
    np.testing.assert_allclose(encoded[:, 0], z / np.hypot(1, z / 3), atol=1e-5)
    np.testing.assert_array_equal(encoded[:, 2], np.isnan(new[:, 1]))
    edges = np.quantile(known[:, 0], np.linspace(0, 1, 5), method="nearest")
    ramps = [np.interp(new[:, 0], edges[n : n + 2], [-0.25, 0.25]) for n in range(4)]
    np.testing.assert_allclose(encoded[:, 3:].T, ramps, atol=1e-5)


@pytest.mark.ci("series", "rollout")
@pytest.mark.slow
@pytest.mark.parametrize("kind", [series, maps, rollout])
def test_a_forecast_starts_as_persistence(rng, kind):
    settings = kind(rng)
    settings["task"] = settings["task"] | {"linear_path": False}
    result, _ = train(**settings, optim=STILL)
    for name, value in scores(result)["persistence"].items():
        assert result.quality.metrics[name] == pytest.approx(value, rel=2e-3), name
    assert 0.3 < result.quality.loss < 5  # in units of the spread of the changes


@pytest.mark.parametrize("is_resumed", [False, True])
def test_the_linear_model_stays_best_if_the_network_harms(rng, is_resumed):
    x = rng.normal(size=(160, 5)).astype("f4")
    shard_arrays({"x": x, "y": x.sum(axis=1) + rng.normal(0, 0.1, 160)}, 48)
    settings = {"task": {"linear_path": True}, "optim": {"lr": 3.0, "warmup_steps": 4}}
    if is_resumed:
        train(**settings, train={"max_steps": 2})
    result, lines = train(**settings, resume=is_resumed)
    assert "task.linear_path" in lines
    arrays = read("validation")
    errors = mpidl.load("run").predict(arrays["x"]) - arrays["y"]
    assert np.sqrt(np.mean(errors**2)) == pytest.approx(scores(result)["linear"]["rmse"], rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_resumed_run_keeps_its_transforms(rng, kind, monkeypatch):
    settings = kind(rng) | {"optim": LEARNING}
    whole, _ = train(**settings, train={"epochs": 2, "output": "whole"})
    train(**settings, train={"epochs": 2, "max_steps": 3})
    monkeypatch.setattr("mpidl.assembly.fields.survey.MAX_SAMPLES", 5)  # a new fit would differ
    resumed, _ = train(**settings, train={"epochs": 2}, resume=True)
    ours, theirs = (read_checkpoint(Path(run.checkpoint)) for run in (resumed, whole))
    np.testing.assert_array_equal(ours.buffers["parameters"], theirs.buffers["parameters"])
    settings["task"] = settings["task"] | dict.fromkeys(BOTH, False)
    with pytest.raises(CheckpointError, match=r"task\.(linear_path|predict_change)"):
        train(**settings, resume=True)


def test_fine_tuning_keeps_the_transforms_of_the_weights(rng):
    settings = series(rng)
    first, _ = train(**settings, optim=LEARNING, train={"output": "first"})
    model = {"name": "mlp", "hidden": [8], "weights": first.checkpoint}
    settings["data"]["train"] = "data/validation"
    second, _ = train(**settings, model=model, optim=STILL)
    assert second.quality.metrics == pytest.approx(first.quality.metrics)
    with pytest.raises(ConfigError, match=r"model\.weights"):
        train(model=model)


def test_a_value_that_equals_the_mean_is_no_gap_in_a_complete_field(rng):
    spec = load(train(**maps(rng), optim=LEARNING)[0]).spec
    arrays = read("validation", spec)
    for field in spec.features:
        windows = arrays[field.name]
        windows[:, 1] = np.broadcast_to(field.fill_values, windows.shape)[:, 1]
        step = {"t_past": 0, "p_past": 1}[field.name]  # only t has gaps
        np.testing.assert_array_equal(spec.fill_gaps(field, arrays)[:, 1], windows[:, step])


@pytest.mark.ci("series", "rollout")
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_onnx_gives_the_predictions_for_raw_samples(rng, kind):
    runtime = pytest.importorskip("onnxruntime")
    result, _ = train(**kind(rng), optim=LEARNING)
    command(f"export {result.checkpoint} model.onnx")
    predictor, raw = load(result), read("validation")
    name = "probability" if kind is table else "value"
    expected = predictor.predict(read("validation", predictor.spec))[name]
    if kind is rollout:
        raw, expected = {"u": raw["u"][:, :2]}, expected[:, 0]
    feed = {field.name: raw[field.name] for field in predictor.spec.features}
    (actual,) = runtime.InferenceSession("model.onnx").run([name], feed)
    np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.ci("table", "series", "rollout")
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_cupy_and_mixed_precision_agree_with_numpy(rng, kind, gpu_ops):
    predictor = load(train(**kind(rng), optim=LEARNING)[0])
    task, cpu = predictor.task, predictor.ops
    arrays = {name: values[:3] for name, values in read("validation", task.spec).items()}
    results = []
    for ops, precision in (cpu, "float32"), (cpu, "bfloat16"), (gpu_ops, "float16"):
        model = build_for_data(predictor.config.model, task, ops, precision)
        for name in model.parameters.slots:
            model.parameters.assign(name, ops.to_device(predictor.model.parameters.value(name)))
        x = Inputs(task, model).features(arrays)
        outputs, backward = task.through_steps(model).forward(x, train=True)
        results.append(np.array(ops.to_host(outputs)))
        backward(ops.to_device(np.ones_like(results[-1])), None)
        np.testing.assert_allclose(results[-1], results[0], atol=3e-3)


def test_rollout_gradients_equal_finite_differences(rng):
    predictor = load(train(**rollout(rng))[0])
    task, layers = predictor.task, [Conv1D(2, 3), Activation("tanh")]
    model = Model(layers, task.input_shape, predictor.ops, dtype=np.float64, input_gradient=True)
    model.parameters.initialize(0)
    through, x = task.through_steps(model), Inputs(task, model).features(read("validation"))
    outputs, backward = through.forward(x, train=True)
    weights, direction = rng.normal(size=outputs.shape), rng.normal(size=model.parameters.length)
    before = np.vdot(outputs, weights)
    backward(weights.copy(), None)
    model.parameters.values[...] += 1e-7 * direction
    slope = (np.vdot(through.forward(x)[0], weights) - before) / 1e-7
    assert model.parameters.gradients @ direction == pytest.approx(slope, rel=1e-4)


def test_a_module_that_predicts_the_change_follows_a_shifted_level(rng, torch_backend):
    series(rng)
    layers = "nn.Flatten(), nn.Linear(24, 4), nn.Tanh(), nn.Linear(4, 1)"
    Path("net.py").write_text(f"from torch import nn\ndef net(): return nn.Sequential({layers})\n")
    settings = {"task": {"predict_change": True}, "backend": {"name": torch_backend}}
    predictor = load(train(**settings, model={"name": "net.py:net"}, optim=LEARNING)[0])
    x = read("validation", predictor.spec)["features"]
    shift = 500 * np.equal(predictor.spec.features[0].columns, "level")
    before, after = (predictor.predict({"features": a})["value"] for a in (x, x + shift))
    np.testing.assert_allclose(after - before, 500, atol=0.01)


@pytest.mark.core
@pytest.mark.parametrize(
    "setting", ["data.robust", "data.flag_missing", "task.predict_change", "task.linear_path"]
)
def test_privacy_rejects_statistics_by_name(setting):
    section, key = setting.split(".")
    with pytest.raises(ConfigError, match=setting):
        train(privacy={"clip": 1, "noise": 1}, **{section: {key: True}})


@pytest.mark.ci("table", "series", "rollout")
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_init_writes_the_settings_that_apply(rng, kind):
    expected = kind(rng)
    written = initialize("--task rollout" * (kind is rollout))
    for section in ("data", "task"):
        for key, value in expected.get(section, {}).items():
            if key == "ramps" or (value is True and key != "named_axes"):
                assert written[section][key] == "auto"


def test_init_does_not_bend_the_inputs_of_a_linear_law(rng):
    x = rng.lognormal(size=(200, 4))
    shard_arrays({"x": x, "y": x.sum(axis=1)}, 150)
    assert not initialize()["data"].keys() & {"robust", "ramps"}


def test_init_convolves_series_and_accepts_a_built_in_model(rng, capsys):
    shard_arrays({"x": rng.normal(size=(24, 29, 12)), "y": np.arange(24) % 2}, 16)
    assert initialize()["model"]["name"] == "cnn1d"
    assert "--model cnn" in capsys.readouterr().err
    written = initialize("--model resnet")
    assert (written["model"]["name"], written["data"]["layout"]) == ("resnet", "image")


def test_repeated_rows_are_not_taken_for_several_series(rng, capsys):
    rows = np.r_[:40, 10:14]
    write_csv(day=np.datetime64("2020-01-01") + rows, level=rng.random(40)[rows])
    assert main(f"shard a.csv --label level --frames 3 --ahead 1 {SPLIT}".split())
    assert "duplicate rows" in capsys.readouterr().err


BEST = "run/checkpoints/best.h5"
AUTO = {"data": {"robust": "auto", "ramps": "auto"}, "task": {"linear_path": "auto"}}


def train_automatic(**sections):
    """Return the transforms of a run with "auto", and its messages."""
    merged = {name: AUTO.get(name, {}) | sections.get(name, {}) for name in AUTO | sections}
    result, messages = train(**merged)
    return load(result).spec.fitted, messages


@pytest.mark.ci("plain", "privacy")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "active"),
    [
        ({}, {"data.robust", "data.ramps", "task.linear_path"}),
        ({"data": {"mean": 0.0, "std": 1.0}}, {"data.ramps", "task.linear_path"}),
        ({"privacy": {"clip": 1, "noise": 1, "public_names": True}}, set()),
    ],
    ids=["plain", "mean", "privacy"],
)
def test_auto_gives_way_with_one_note(rng, change, active):
    table(rng)
    fitted, messages = train_automatic(**change)
    assert fitted.settings.keys() == active
    assert messages.count('"auto"') == bool(change)


@pytest.mark.slow
@pytest.mark.parametrize("has_transforms", [False, True])
def test_auto_follows_weights_a_teacher_and_a_resume(rng, has_transforms):
    sections = table(rng)
    expected = load(train(**sections if has_transforms else {})[0]).spec.fitted
    command("export run a.safetensors")
    for change in (
        {"model": {"name": "mlp", "hidden": [8], "weights": "a.safetensors"}},
        {"model": {"name": "mlp", "hidden": [8], "weights": BEST}},
        {
            "model": {"name": "mlp", "hidden": [8], "weights": BEST},
            "privacy": {"clip": 1, "noise": 1, "public_names": True},
        },
        {"task": {"distill": {"run": "run"}}},
    ):
        assert train_automatic(**change, train={"output": "next"})[0] == expected
    assert load(train(**AUTO, resume=True, train={"epochs": 2})[0]).spec.fitted == expected


@pytest.mark.slow
def test_an_export_with_transforms_does_not_start_a_run_on_other_data(rng):
    x = rng.normal(size=(90, 3))
    shard_arrays({"x": x, "y": x.argmax(axis=1)}, 70)
    train_automatic()
    command("export run a.safetensors")
    shard_arrays({"x": x + 1, "y": x.argmax(axis=1)}, 70, "--overwrite")
    model = {"name": "mlp", "hidden": [8], "weights": "a.safetensors"}
    with raises(ConfigError, setting="model.weights"):
        train_automatic(model=model, train={"output": "next"})


def test_auto_drops_the_linear_path_of_other_classes(rng):
    x = rng.normal(size=(90, 3))
    shard_arrays({"x": x, "y": x.argmax(axis=1)}, 70)
    before, _ = train_automatic()
    shard_arrays({"x": x + 1, "y": x[:, :2].argmax(axis=1)}, 70, "--overwrite")
    model = {"name": "mlp", "hidden": [8], "weights": BEST}
    after, messages = train_automatic(
        model=model, data={"trust_held_out": True}, train={"output": "next"}
    )
    assert (after.table, after.skip) == (before.table, None) and "task.linear_path" in messages


@pytest.mark.slow
@pytest.mark.parametrize("linear_path", [False, True])
def test_a_student_learns_the_whole_teacher(rng, linear_path):
    x = rng.normal(3, 2, (200, 2))
    shard_arrays({"x": x, "y": 40 * x[:, 0] + rng.normal(size=200)}, 160)
    train(task={"linear_path": True})  # its network stays near 0
    task = {"linear_path": linear_path, "distill": {"run": "run", "weight": 1.0}}
    result, _ = train(task=task, optim={"lr": 0.02}, train={"output": "student", "epochs": 6})
    assert result.quality.metrics["r2"] > 0.98
