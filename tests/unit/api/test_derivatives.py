"""Input gradients, float64 and empty batches for the runs of `fit`."""

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.data import ShardWriter
from tests.support.models.derivatives import assert_gradient

pytestmark = pytest.mark.ci

MLP = {"name": "mlp", "hidden": [8]}
FNO = {"name": "fno", "width": 3, "modes": 2, "depth": 1}
ROLLOUT = {"name": "rollout", "history": 2, "dimensions": 1}
FORCED = ROLLOUT | {"static": ["s"], "forcings": ["f"], "predict_change": True}
# The shapes of the inputs, the shape and type of the label, and the settings
CASES = {
    "vector": ({"a": (3,)}, (2,), float, {}),
    "classes": ({"a": (3,)}, (), int, {"task": {"linear_path": True}}),
    "multilabel": ({"a": (3,)}, (3,), int, {"task": "multilabel"}),
    "table": ({"a": (3,), "b": ()}, (), float, {"data": {"robust": True, "ramps": 4}}),
    "segmentation": ({"a": (6, 5)}, (6, 5), int, {"model": FNO}),
    "tiles": (
        {"a": (9, 8, 2)},
        (9, 8, 1),
        float,
        {"model": {**FNO, "coordinates": False}, "data": {"tile": [6, 6], "tile_margin": 1}},
    ),
    "rollout": ({"a": (5, 6, 2)}, None, float, {"model": FNO, "task": ROLLOUT}),
    "forced": (
        {"a": (5, 6), "b": (5, 6, 2), "s": (6,), "f": (5,)},
        None,
        float,
        {"model": FNO, "task": FORCED},
    ),
}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(*data, precision="float64", **settings):
    settings = {
        "model": MLP,
        "epochs": 1,
        "batch_size": 8,
        "validation": None,
        "test": None,
    } | settings
    return mpidl.fit(*data, train={"precision": precision}, verbose=False, **settings)


@pytest.mark.parametrize("case", CASES)
def test_the_gradient_equals_finite_differences(case, rng):
    shapes, label_shape, kind, settings = CASES[case]
    x = {name: rng.normal(5, 3, (34, *shape)) for name, shape in shapes.items()}
    y = {} if label_shape is None else {"y": rng.uniform(0, 2, (32, *label_shape)).astype(kind)}
    with ShardWriter("data", labels=list(y)) as writer:
        writer.append(**{name: values[2:] for name, values in x.items()}, **y)
    run = fit("data", **settings | {"data": {"feature": list(x), **settings.get("data", {})}})
    x, empty = ({name: values[:count] for name, values in x.items()} for count in (2, 0))
    loaded = mpidl.load_model(run.path)
    predict = run.predict_proba if kind is int else run.predict
    if case != "forced":  # `predict` returns only its first variable
        np.testing.assert_allclose(loaded(x), predict(x), atol=1e-12, strict=True)
    assert_gradient(loaded, run.gradient, x, rng)
    for method in (run.predict, predict, loaded, run.predictor.outputs):
        np.testing.assert_array_equal(method(empty), method(x)[:0], strict=True)
    assert run.predictor.predict_records([]).keys() == run.predictor.predict(empty).keys()


def test_the_gradient_of_a_series_with_gaps(rng):
    rows = rng.normal(size=(200, 2)).cumsum(axis=0)
    rows[::7, 1] = np.nan
    np.savetxt("series.csv", rows, "%.4f", ",", header="level,rain", comments="")
    options = "--label level --frames 4 --ahead 1 --missing mean --out data"
    assert main(["shard", "series.csv", *options.split()]) == 0
    task = {"predict_change": True, "linear_path": True}
    run = fit("data", task=task, data={"forward_fill": True})
    (field,) = run.predictor.spec.features
    x = rng.normal(size=(2, *field.shape))
    x[0, 2] = np.nan
    assert_gradient(run.predict, run.gradient, {field.name: x}, rng)


@pytest.mark.parametrize(("offset", "scale"), [(-1e6, 0.03), (0, 1e-50), (0, 1e42)])
def test_float64_resolves_any_labels(offset, scale, rng, capsys):
    x = rng.normal(size=(32, 2))
    expected = fit(x, x[:, 0]).predict(x)
    y = offset + scale * x[:, 0]
    np.testing.assert_allclose((fit(x, y).predict(x) - offset) / scale, expected, atol=1e-4)
    assert "cannot resolve" not in capsys.readouterr().err
    with pytest.raises(mpidl.errors.ConfigError, match="cannot resolve") as raised:
        fit(x, y, precision="float32")
    assert raised.value.setting == "train.precision"


def test_labels_that_float32_rounds_slightly_get_a_warning(rng, capsys):
    x = rng.normal(size=(32, 2))
    fit(x, 10 * x[:, 0] - 1e6, precision="float32")
    assert "cannot resolve" in capsys.readouterr().err
