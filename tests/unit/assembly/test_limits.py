"""`task.limits`: which limits a run gets, and that every route to its model keeps them."""

import json
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.assembly.fields import survey
from mpidl.assembly.limits import setting
from mpidl.assembly.limits.candidates import find_natural_bounds, find_sums
from mpidl.errors import CheckpointError, ConfigError, DataError
from tests.support.raising import raises
from tests.support.requirements import needs_torch
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

LABELS = ["T", "fuel", "product", "trace", "albedo"]
GIVEN = {
    "fuel + product + trace": {"min": 0, "sum": 1},
    "albedo": {"min": 0.1, "max": 1},
    "T": {"max": 2500},
}


def draw_table(count=400, seed=0):
    a, b = np.random.default_rng(seed).uniform(0, 1, (2, count))
    fuel, trace = np.maximum(0.7 - a, 0), 10 ** (-2 - 6 * b)
    columns = {"a": a, "b": b, "T": 300 + 2000 * a * b, "fuel": fuel, "trace": trace}
    return pd.DataFrame(columns | {"product": 1 - fuel - trace, "albedo": np.minimum(0.2 + b, 1)})


def fit(table, labels=LABELS, limits=None, steps=20, **arguments):
    arguments = {"model": {"name": "mlp", "hidden": [8], "activation": "silu"}} | arguments
    arguments = {"output": "run", "overwrite": not arguments.get("resume")} | arguments
    task = {} if limits is None else {"limits": limits}
    train = {"steps": steps, **arguments.pop("train", {})}
    return mpidl.fit(table, labels, task=task, train=train, verbose=False, **arguments)


def describe_limits():
    limits = mpidl.load("run").predictor.spec.target.limits
    return limits.describe() if limits else []


def far_inputs(rng):
    return rng.normal(size=(300, 2)) * 10.0 ** rng.integers(-1, 5, (300, 1))


def assert_within(values, tolerance):
    values = np.asarray(values, float)
    assert values[:, 0].max() <= 2500 and values[:, 1:4].min() >= 0
    assert values[:, 4].min() >= 0.1 and values[:, 4].max() <= 1
    np.testing.assert_allclose(values[:, 1:4].sum(axis=1), 1, atol=tolerance)


@pytest.mark.parametrize("log", [False, ["trace"]])
def test_predictions_derivatives_and_metrics(log, rng):
    table = draw_table()
    run = fit(table, limits=GIVEN, data={"log": log}, train={"precision": "float64"})
    model, far = mpidl.load_model("run"), far_inputs(rng)
    assert_within(model(far), 1e-14)
    np.testing.assert_allclose(run.predict(far), model(far), atol=1e-9)
    x = rng.uniform(-1, 2, (40, 2))
    differences = [(model(x + step) - model(x - step)) / 2e-6 for step in 1e-6 * np.eye(2)]
    for jacobian in model.jacobian(x), model.jacobian({"features": x}, by_name=False)["features"]:
        np.testing.assert_allclose(jacobian, np.stack(differences, -1), rtol=1e-5, atol=1e-6)
    by_name = model.jacobian({"a": x[:, 0], "b": x[:, 1]}, by_name=True)
    np.testing.assert_allclose(by_name["fuel"]["a"], differences[0][:, 1], rtol=1e-5, atol=1e-6)
    errors = run.predict(table)[:, 1] - table.fuel
    assert run.evaluate(table, LABELS)["rmse[fuel]"] == pytest.approx(np.sqrt(np.mean(errors**2)))


@pytest.mark.parametrize("log", [False, ["trace"]])
def test_onnx_and_predict(log, rng):
    onnxruntime = pytest.importorskip("onnxruntime")
    fit(draw_table(), limits=GIVEN, data={"log": log})
    x = np.r_[rng.uniform(-1, 2, (50, 2)), far_inputs(rng)].astype("f4")
    command("export run net.onnx")
    (exported,) = onnxruntime.InferenceSession("net.onnx").run(["value"], {"features": x})
    pd.DataFrame(x, columns=["a", "b"]).to_csv("new.csv", index=False)
    command("predict run new.csv --out new.npz")
    for values in exported, np.load("new.npz")["value"]:
        assert_within(values, 2e-7)
        np.testing.assert_allclose(values[:50], mpidl.load_model("run")(x[:50]), 1e-4, 1e-5)


@needs_torch
def test_a_module_with_its_limits(rng):
    import torch

    Path("net.py").write_text("import torch\ndef make():\n    return torch.nn.Linear(2, 5)\n")
    run = fit(draw_table(), limits=GIVEN, model="net.py:make")
    x = far_inputs(rng).astype("f4")
    values = run.to_torch()(torch.from_numpy(x)).detach().numpy()
    assert_within(values, 2e-7)
    np.testing.assert_allclose(values, run.predict(x), 1e-3, 1e-3)


def test_limits_apply_at_each_point_of_a_field(rng):
    x = rng.normal(size=(40, 6, 5, 2)).astype("f4")
    y = np.exp(x) / np.exp(x).sum(axis=-1, keepdims=True)
    limits = {"label": {"min": 0, "sum": 1}}
    values = fit(x, y, limits, steps=2, model="fno").predict(100 * x[:, :4])
    assert values.shape == (40, 4, 5, 2) and values.min() >= 0
    np.testing.assert_allclose(values.sum(axis=-1), 1, atol=2e-7)


def test_fit_takes_the_limits_that_the_data_press_against():
    fit(draw_table())
    expected = ["fuel + product + trace = 1", "fuel >= 0", "product <= 1", "trace >= 0"]
    assert describe_limits() == [*expected, "albedo <= 1"]
    fit(draw_table(), limits={"*": "auto", "albedo": {"min": 0}, "fuel": False})
    assert describe_limits() == [*expected[2:], "0 <= albedo <= 1"]


def test_no_limit_comes_from_private_data():
    privacy = {"clip": 1.0, "noise": 1.0}
    fit(draw_table(), limits={"*": "auto", "T": {"max": 0}}, privacy=privacy, steps=1)
    assert describe_limits() == ["T <= 0"]
    fit(draw_table(), privacy=privacy, steps=1)
    assert describe_limits() == []


def test_one_row_beyond_a_bound_rules_it_out(monkeypatch):
    monkeypatch.setattr(survey, "MAX_SAMPLES", 128)
    table = draw_table(4000)
    table.loc[[1234, 2345], ["fuel", "albedo"]] = [[-0.01, 1], [0.5, 1 + 2e-7]]
    fit(table, ["fuel", "product", "trace", "albedo"], test=None, steps=1)
    assert "albedo <= 1" in describe_limits() and "fuel" not in str(describe_limits())


def test_very_many_labels_are_not_read(monkeypatch):
    monkeypatch.setattr(setting, "MAX_CHECKED_VALUES", 10)
    monkeypatch.setattr(setting, "read_all", lambda *_: pytest.fail("all labels are read"))
    fit(draw_table(), steps=1)
    assert describe_limits() == ["fuel >= 0", "trace >= 0"]  # T is in the field of albedo too


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (np.linspace(0, 5, 1000), []),  # only 0.1 % are close to 0
        (np.linspace(0, 1, 1000) ** 3 - 1e-12, [("min", 0)]),
        (np.linspace(0, 1, 1000) ** 3 - 1e-4, []),
        (1e-9 * np.linspace(-1, 1, 1001) ** 3, []),
        (1 + np.linspace(0, 9, 1000) ** 3, [("min", 1)]),
        (-(np.linspace(0, 9, 1000) ** 3), [("max", 0)]),
        (np.zeros(100), [("min", 0), ("max", 0)]),
        (np.zeros(10), []),
    ],
)
def test_pressed_bounds(values, expected):
    assert [(b.side, b.value) for b in find_natural_bounds("y", values) if b.is_pressed] == expected


@pytest.mark.parametrize("seed", range(8))
def test_sums_are_found_among_other_targets(seed):
    rng = np.random.default_rng(seed)
    fractions = rng.dirichlet([5, 3, 1, 2], 300) * [1, 1, 1, 10.0 ** -rng.integers(0, 6)]
    fractions /= fractions.sum(axis=1, keepdims=True)
    sources = rng.normal(size=(300, 3)) * 1e3
    sources -= sources.mean(axis=1, keepdims=True)
    others = rng.normal([1500, 2e-5, 1e5], [300, 1e-6, 0], (300, 3))
    order = rng.permutation(10)
    rows = np.c_[100 * fractions, sources, others][:, order].astype("f4").astype(float)
    sums = find_sums([f"c{n}" for n in range(10)], rows)
    assert {tuple(sorted(order[list(s.channels)])): s.total for s in sums} == {
        (0, 1, 2, 3): 100,
        (4, 5, 6): 0,
    }
    noisy = rows * rng.normal(1, 1e-3, rows.shape)
    assert find_sums([f"Y_{n}" for n in range(10)], noisy) == []


def test_init_writes_auto_and_the_other_candidates():
    draw_table().rename(columns={"T": "T (K)"}).to_csv("a.csv", index=False)
    command("shard a.csv --label 'T (K)' --label fuel --out data")
    command("init data --model mlp")
    text = Path("run.toml").read_text()
    assert tomllib.loads(text)["task"]["limits"] == {"*": "auto"} and "fuel >= 0" in text
    Path("run.toml").write_text(text.replace("# limits.", "limits."))
    command("train run.toml --set train.steps=1 --set train.output=run")
    assert describe_limits() == ["T (K) >= 0", "0 <= fuel <= 1"]


def test_evaluate_counts_the_labels_beyond_a_limit(capsys):
    table = draw_table()
    run = fit(table, limits=GIVEN)
    table.loc[:19, "albedo"] = 1.01
    assert run.evaluate(table, LABELS)["labels_beyond_limits"] == 20
    table.to_csv("noisy.csv", index=False)
    capsys.readouterr()
    command("evaluate run noisy.csv")
    assert "0.1 <= albedo <= 1: 20 of 400 (5 %)" in capsys.readouterr().out
    command("evaluate run noisy.csv --json")
    counts = json.loads(capsys.readouterr().out)["labels_beyond_limits"]
    assert counts == {"0.1 <= albedo <= 1": {"beyond": 20, "labels": 400}}
    table.loc[:49, "product"] += 0.5
    with raises(DataError, setting="task.limits", match="50 of 400"):
        run.evaluate(table, LABELS)
    with raises(DataError, setting="task.limits", match="training labels"):
        fit(table, limits=GIVEN, test=None)


@pytest.mark.parametrize(
    ("limits", "match"),
    [
        ({"feul": {"min": 0}}, "fuel"),
        ({"fuel": {"min": 2, "max": 1}}, "exceeds"),
        ({"fuel": {"sum": 1}}, "two targets"),
        ({"fuel + trace": {"sum": 1}, "fuel + product": {"sum": 1}}, "one sum"),
        ({"fuel + trace": {"min": 0.6, "sum": 1}}, "contradicts"),
        ({"fuel": {"minimum": 0}}, "minimum"),
    ],
)
def test_invalid_limits(limits, match):
    with pytest.raises(ConfigError, match=match):
        fit(draw_table(), limits=limits)


def test_a_resumed_run_keeps_its_limits():
    table = draw_table()
    expected = fit(table, limits=GIVEN).predict(table)
    fit(table, limits=GIVEN, train={"max_steps": 9})
    with pytest.raises(CheckpointError, match=r"task\.limits"):
        fit(table, limits={"T": {"min": 0}}, resume=True)
    np.testing.assert_array_equal(fit(table, resume=True).predict(table), expected)


def test_a_gpu_applies_the_same_limits(gpu_ops, rng):
    fit(draw_table(), limits=GIVEN, steps=1)
    projection = mpidl.load("run").predictor.spec.target.limits.make_projection(np.dtype("f8"))
    values = rng.normal(size=(50, 5)) * [3000, 1, 1, 1, 1]
    limited = gpu_ops.to_host(projection.apply(gpu_ops.to_device(values)))
    assert_within(limited, 1e-14)
    np.testing.assert_allclose(limited, projection.apply(values), atol=1e-14)
