"""Inputs that are almost constant in many samples, as a reactant is before its ignition."""

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.cli.main import main
from mpidl.data import ShardWriter
from tests.support.training.outcome import in_temporary_folder  # noqa: F401

pytestmark = pytest.mark.ci


def fit(x, y, **data):
    return mpidl.fit(x, y, model="mlp", data=data, epochs=1, verbose=False)


@pytest.mark.core
@pytest.mark.parametrize("data", [{"ramps": 16}, {"robust": True}])
def test_rounding_an_input_on_its_plateau_keeps_the_prediction(rng, data):
    x = rng.uniform(0, 0.2, (300, 2))
    x[:260, 0] = 0.2263544 - 1e-8 * rng.random(260)
    run = fit(x, x.sum(axis=1), **data)
    change = abs(run.predict(x) - run.predict(x.round(6))).max()
    assert change < 1e-4


def test_small_values_and_large_offsets_keep_their_ramps(rng, monkeypatch):
    z = rng.normal(size=(300, 2))
    x = np.column_stack([10 ** (3 * z[:, 0]), 1e6 + z[:, 1]])
    settings = {"ramps": 8, "robust": True, "log": False}
    actual = fit(x, z.sum(axis=1), **settings).predict(x)
    monkeypatch.setattr("mpidl.assembly.transforms.table._is_plateau", lambda *arguments: False)
    np.testing.assert_array_equal(actual, fit(x, z.sum(axis=1), **settings).predict(x))


@pytest.mark.core("loop")
@pytest.mark.parametrize("route", ["fit", "ramps", "loop"])
def test_an_input_of_rounding_errors_is_constant(rng, route):
    x = rng.normal([0, 0.745124], [1, 1e-15], (300, 2))
    if route == "loop":
        with ShardWriter("data") as writer:
            writer.append(x=x, y=np.sin(x[:, :1]))
        model = nn.Model([nn.Dense(1)], (2,), mpidl.create_ops("numpy"))
        apply = mpidl.Normalization.from_dataset(model, "data").inputs
    else:
        apply = fit(x, np.sin(x[:, 0]), **({"ramps": 8} if route == "ramps" else {})).predict
    assert abs(apply(x) - apply(x * [1, 1 + 1e-14])).max() < 1e-5


@pytest.mark.parametrize(("axes", "columns"), [("y,x", 1), ("y,x", 9), ("x,channel", 1)])
def test_a_calm_boundary_is_not_reported_as_a_rounded_field(rng, capsys, axes, columns):
    u = rng.normal(95, 10, (20, 9, 9)).astype("float32")
    u[..., :columns] = rng.normal(95, 1e-5, (20, 9, columns))
    np.savez("heat.npz", u=u)
    assert main(f"shard heat.npz --axes sample,{axes} --out data".split()) == 0
    text = capsys.readouterr().err
    assert text.count("rounds them") == (columns == 9 or "channel" in axes)
    assert ("channel 0 of 'u'" in text) == ("channel" in axes)
