"""Named columns in any order give the results of arrays in the model's order."""

import json
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.errors import DataError, ShapeError
from mpidl.models.weights.safetensors import read_preprocessing
from tests.support.raising import raises
from tests.support.training.outcome import command, in_temporary_folder, train  # noqa: F401
from tests.support.training.transformed import SPLIT, maps, read, series, write_csv
from tests.unit.serving.served import serve

pandas = pytest.importorskip("pandas")
assert_equal = np.testing.assert_array_equal


@pytest.mark.parametrize("targets", [["lift"], ["lift", "drag"]])
def test_a_table_matches_scalar_fields(rng, targets):
    mach, angle, chord = rng.uniform(1, 2, (3, 20))
    x = {"mach": mach, "y": 1e9 + angle, "chord": chord}
    y = {"lift": mach * angle, "drag": chord}
    with mpidl.data.ShardWriter("data", labels=list(y)) as writer:
        writer.append(**x, **y)
    model = nn.Model([nn.Dense(len(targets))], (3,), mpidl.create_ops("numpy"), dtype=np.float64)
    model.parameters.initialize(0)
    mpidl.save_model("m.h5", model, mpidl.Normalization.from_dataset(model, "data", [*x], targets))
    loaded = mpidl.load_model("m.h5")
    expected = loaded(x)
    frame = pandas.DataFrame(x | y | {"note": "new"}).iloc[:, ::-1]
    frame.to_csv("a.csv", index=False)
    command("predict m.h5 a.csv --out p.npz")
    run = mpidl.load("m.h5")
    predicted = np.load("p.npz")["value"]
    for actual in (predicted, run.predict(frame), loaded(frame), loaded(frame.to_records())):
        np.testing.assert_allclose(actual, expected, atol=1e-6)
    assert run.evaluate("a.csv") == pytest.approx(run.evaluate("data"))
    assert_equal(loaded.gradient(frame).T[::-1], [*loaded.gradient(x).values(), *np.zeros((3, 20))])
    with raises(DataError, column="chord"):
        loaded(frame.drop(columns="chord"))


def test_columns_and_results_by_name(rng):
    a, b = rng.normal(size=(2, 40)).astype("f4")
    soil = rng.choice(["clay", "sand"], 40)
    write_csv(b=b, soil=soil, a=a, up=a + b, down=a - b)
    command(f"shard a.csv --label up --label down {SPLIT}")
    train()
    model = mpidl.load_model("run")
    rows = np.c_[b, soil == "clay", soil == "sand", a]
    x = {"a": a, "soil": soil, "b": b}
    assert_equal(model(x, by_name=True)["down"], model(rows)[:, 1])
    assert_equal(model.jacobian(rows, by_name=True)["down"]["a"], model.jacobian(rows)[:, 1, 3])
    expected = model.gradient(rows, np.c_[0 * a, a])
    assert_equal(model.gradient(x, {"down": a})["b"], expected[:, 0])
    assert_equal(model.gradient(rows, {"down": a}, by_name=True)["soil=sand"], expected[:, 2])
    assert model.jacobian(rows[:0], by_name=True)["up"]["a"].shape == (0,)
    np.savez("x.npz", a=a, b=b, **{"soil=clay": rows[:, 1], "soil=sand": rows[:, 2]})
    for samples in (x, "x.npz"):
        np.testing.assert_allclose(mpidl.load("run").predict(samples), model(rows), atol=1e-5)
    with raises(DataError, column="soil", match="peat"):
        model(x | {"soil": ["peat"] * 40})
    with raises(ShapeError, column="a"):
        model(x | {"a": a[1:]})
    with raises(DataError, option="dy"):
        model.gradient(rows, {"left": 1})


@pytest.mark.ci
def test_joined_fields_get_their_stored_axes(rng):
    train(**maps(rng))
    command("predict run data/validation --out p.npz --output variables")
    for name, values in mpidl.load_model("run")(read("validation"), by_name=True).items():
        expected = np.load("p.npz")[f"value_{name}"]
        np.testing.assert_allclose(values + 0 * expected, expected, rtol=1e-6)  # NaN on land


def test_the_columns_of_windows_are_published_and_accepted(rng, context):
    onnx = pytest.importorskip("onnx")
    train(**series(rng))
    command("export run m.onnx")
    command("export run m.safetensors")
    columns = read_preprocessing("m.safetensors")["input_columns"]
    assert [each["name"] for each in columns] == ["other", "sky=rain", "sky=sun", "level"]
    about = {entry.key: entry.value for entry in onnx.load("m.onnx").metadata_props}
    assert json.loads(about["input_columns"]) == columns
    expected = mpidl.load("run").predict("a.csv")[0]
    inputs = [
        {"name": name, "datatype": "BYTES" if name == "sky" else "FP64", "shape": [1, 6], "data": v}
        for name, v in pandas.read_csv("a.csv")[:6].to_dict("list").items()
    ]

    async def test(served):
        _, metadata = await served.call("run")
        assert metadata["input_columns"] == columns
        assert metadata["output_columns"][0]["name"] == "level"
        _, response = await served.call("run/infer", {"inputs": inputs})
        assert response["outputs"][0]["data"] == pytest.approx([expected], 1e-5)
        for wrong in (inputs[1:], inputs * 2, [each | {"shape": [6]} for each in inputs]):
            assert (await served.call("run/infer", {"inputs": wrong}))[0] == 400

    serve(Path("run"), context, test)
