"""Sentinels, leading channels, units and gaps are judged alike, whichever way the data arrive."""

import ctypes
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.data import ShardWriter
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import DataError, ShapeError
from tests.support.data.planned import make_runner, write_arrays
from tests.unit.serving.served import serve

pytestmark = pytest.mark.ci

BRIEF = {"model": {"name": "mlp", "hidden": [4]}, "epochs": 1, "verbose": False}


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    return make_runner(tmp_path, monkeypatch, capsys)


def draw_table(rows=200):
    """Return a fraction, a pressure and a velocity, whose range includes -999."""
    x = np.random.default_rng(0).uniform([0, 9e4, -5000], [1, 1e5, 5000], (rows, 3))
    return x, x[:, 0] + x[:, 2] / 5000


def write(folder, x, y, **options):
    with ShardWriter(folder, labels=["y"], **options) as writer:
        writer.append(x=x, y=y)


def follow(run, error, **paths):
    """Run the command of a remedy, with real paths in the place of its capitalized words."""
    command = re.search(r"mpidl (\w+ DATASET.*?--out NEW)", str(error))[1]
    run(re.sub("DATASET|NEW", lambda match: paths[match[0]], command))


@pytest.mark.parametrize(("name", "value"), [("x", -999), ("x", 9999), ("y", -999)])
def test_every_entrance_stops_at_a_sentinel(run, name, value):
    x, y = draw_table()
    (x[:, 0] if name == "x" else y)[::50] = value
    write_arrays("a.h5", {"x": x, "y": y})
    for command in ("shard", "index"):
        assert f"has {value}" in run(f"{command} a.h5 --out bad", fails=True)
        run(f"{command} a.h5 --read {name}=number --out {command}")
    mpidl.fit("index", **BRIEF).predict(x)
    write("data", x, y)
    for samples in ((x, y), (pd.DataFrame(x).add_prefix("c"), y), ("a.h5", "y"), ("data",)):
        with pytest.raises(DataError, match=str(value)):
            mpidl.fit(*samples, **BRIEF)
    mpidl.fit("data", data={"trust_fields": [name]}, **BRIEF).evaluate(x, y)
    run("init data")
    follow(run, run("train run.toml", fails=True), DATASET="data", NEW="repaired")
    assert load_manifest("repaired").fields[name].extent[0] > -5000
    mpidl.fit("repaired", **BRIEF)


@pytest.mark.parametrize("levels", [(0, -10, -20, -50, -200), (1, 5, 10, 99), (1e18, 1e19, 1e20)])
def test_the_end_of_a_sweep_is_data(run, levels):
    x = np.c_[np.resize(levels, 60), np.linspace(0, 1, 60)]
    mpidl.fit(x, x[:, 1], **BRIEF).predict(x)


def test_added_rows_are_compared_with_the_earlier_ones(run):
    x, y = draw_table(400)
    table = pd.DataFrame(x, columns=["a", "p", "v"]).assign(y=y)
    table.loc[300, "a"] = -999
    table[:200].to_csv("old.csv", index=False)
    table[200:].to_csv("new.csv", index=False)
    run("shard old.csv --out old")
    run("shard new.csv --like old --out new")
    trained = mpidl.fit("old", **BRIEF)
    with pytest.raises(DataError, match="'a' = -999"):
        mpidl.fit("old", validation="new", **BRIEF)
    with pytest.raises(DataError, match="'a' = -999"):
        trained.fit("new.csv", "y", epochs=1, verbose=False)
    trained.fit("new", data={"trust_fields": ["features"]}, epochs=1, verbose=False)
    run("shard new --missing-value features=-999 --missing mean --out repaired")
    mpidl.fit("repaired", **BRIEF)


def test_a_sentinel_stops_neither_a_writer_nor_a_resumed_run(run):
    x, y = draw_table()
    write("clean", x, y)
    with ShardWriter("data", labels=["y"], append=True) as writer:
        writer.append(x=x, y=y)
        writer.commit(step=1)
    x[7, 0] = -999
    write("data", x, y, append=True)
    with pytest.raises(DataError, match="column 0 of 'x' has -999"):
        mpidl.fit("clean", validation="data", **BRIEF)
    mpidl.fit("data", data={"trust_fields": ["x"]}, output="runs/a", **BRIEF)
    Path("run.toml").write_text(
        'data = {train = "data"}\nmodel = {name = "mlp", hidden = [4]}\n'
        'train = {epochs = 2, output = "runs/b"}'
    )
    run("train run.toml --set 'data.trust_fields=[\"x\"]' --set train.max_steps=1")
    run("train run.toml --resume")
    model = mpidl.nn.Model([mpidl.nn.Dense(1)], (3,), mpidl.create_ops("numpy"))
    with pytest.raises(DataError, match="-999") as stop:
        mpidl.Normalization.from_dataset(model, "data")
    follow(run, str(stop.value).partition("confirm")[2], DATASET="data", NEW="confirmed")
    mpidl.fit("confirmed", **BRIEF)


@pytest.mark.parametrize("shape", [(2, 8, 8), (3, 8, 8), (5, 2, 8, 8)])
def test_leading_channels_stop_a_run_until_they_are_named(run, shape):
    x = np.random.default_rng(0).normal(size=(20, *shape)).astype("f4")
    y = x.reshape(20, -1)[:, 0]
    write("data", x, y)
    with pytest.raises(DataError, match="channels"):
        mpidl.fit("data", **BRIEF)
    mpidl.fit("data", data={"trust_fields": ["x"]}, **BRIEF)
    run("init data")
    follow(run, run("train run.toml", fails=True), DATASET="data", NEW="named")
    assert load_manifest("named").fields["x"].shape[-1] == shape[-3]
    mpidl.fit("named", **BRIEF)
    mpidl.fit(np.moveaxis(x, -3, -1), y, **BRIEF)


def test_an_index_does_not_settle_ambiguous_axes(run):
    x = np.random.default_rng(0).normal(size=(20, 2, 8, 8))
    write_arrays("a.h5", {"x": x, "y": x[:, 0, 0, 0]})
    run("index a.h5 --out open")
    with pytest.raises(DataError, match="channels"):
        mpidl.fit("open", **BRIEF)
    run("index a.h5 --channels-last --out last")
    mpidl.fit("last", **BRIEF)


def test_a_model_compares_its_input_with_the_training_data(run):
    x, y = draw_table()
    trained = mpidl.fit(x, y, **BRIEF)
    predictor, model = mpidl.Predictor(trained.path), mpidl.load_model(trained.path)
    # Beside the other values of its request, this velocity would look like a sentinel.
    new = np.array([[0.5, 9.5e4, 1], [0.5, 9.5e4, 2], [0.5, 9.5e4, -999]])
    expected = trained.predict(new)
    np.testing.assert_allclose(model.predict(new).ravel(), expected.ravel(), rtol=1e-5)
    new[0, 0] = -999
    np.save("new.npy", new[:1])
    write_arrays("new.h5", {"features": new[:1]})
    run("shard new.h5 --read features=number --out stored")
    for predict in (trained.predict, predictor.predict):
        with pytest.raises(DataError, match="-999"):
            predict({"features": new[:1]})
    for data in ("new.npy", "stored"):
        assert "-999" in run(f"predict {trained.path} {data} --out out.csv", fails=True)
    with pytest.raises(DataError, match="-999"):
        trained.evaluate(x, np.r_[-999, y[1:]])
    for given in (new, new.astype("f4"), new.tolist()):  # a solver continues
        values = model.predict(given).ravel()
        assert np.isnan(values[0])
        np.testing.assert_allclose(values[1:], expected.ravel()[1:], rtol=1e-4)


@pytest.mark.parametrize("is_file", [False, True])
def test_a_table_is_judged_by_the_training_data_and_not_by_its_other_rows(run, context, is_file):
    x, y = draw_table()
    table = pd.DataFrame(x, columns=["a", "p", "v"]).assign(y=y)
    table.loc[::9, "y"] = table.loc[::7, "v"] = np.nan
    table.to_csv("a.csv", index=False)
    trained = mpidl.fit("a.csv" if is_file else table, "y", missing="mean", **BRIEF)
    new = table[:30].assign(v=np.r_[-999, np.arange(29.0)])
    new.to_csv("new.csv", index=False)
    np.testing.assert_allclose(trained.predict(new), trained.predict("new.csv"), rtol=1e-5)
    with pytest.raises(DataError, match="'a' = -999"):
        trained.predict(new[:1].assign(a=-999.0))
    Path("models.toml").write_text(f'[models.m]\npath = "{trained.path}"')

    async def test(served):
        for row, status in (
            ((0.5, -999), 200),
            ((0.5, None), 200),
            ((None, 1), 400),
            ((-999, 1), 400),
        ):
            values = dict(zip("avp", (*row, 9.5e4), strict=True))
            inputs = [
                {"name": name, "datatype": "FP32", "shape": [1], "data": [value]}
                for name, value in values.items()
            ]
            assert (await served.call("m/infer", {"inputs": inputs}))[0] == status
        described = (await served.call("m"))[1]
        assert str(described).count("'nullable': True") == 1

    serve(Path("models.toml"), context, test)


def test_a_predictor_does_not_reshape_samples(run):
    x = np.random.default_rng(0).normal(size=(20, 12, 3))
    predictor = mpidl.Predictor(mpidl.fit(x, x[:, 0, 0], **BRIEF).path)
    for shape in ((3, 12), (6, 6)):
        with pytest.raises(ShapeError, match="12, 3"):
            predictor.predict({"features": x.reshape(20, *shape)})


def test_fit_and_the_writer_compare_units_by_their_meaning(run):
    xarray = pytest.importorskip("xarray")
    x, y = draw_table()
    given = {unit: xarray.DataArray(x, attrs={"units": unit}) for unit in ("kg/kg", "g/g", "m/m")}
    trained = mpidl.fit(given["kg/kg"], y, **BRIEF)
    trained.predict(given["g/g"])
    with pytest.raises(DataError, match="m/m"):
        trained.predict(given["m/m"])
    with pytest.raises(DataError, match="m/m"):
        mpidl.fit(given["kg/kg"][:99], y[:99], validation=(given["m/m"][99:], y[99:]), **BRIEF)

    def append(unit):
        with ShardWriter("data", append=True) as writer:
            writer.describe(units={"x": unit})
            writer.append(x=x, y=y)

    append("kg/kg")
    append("kg kg-1")
    with pytest.raises(DataError, match="mol/mol"):
        append("mol/mol")


@pytest.mark.parametrize("settings", [{}, {"ramps": 4, "robust": True, "flag_missing": True}])
def test_a_gap_in_a_label_hides_no_nan_of_an_input(run, settings):
    x, y = draw_table()
    table = pd.DataFrame(x, columns=["a", "p", "v"]).assign(y=y)
    table.loc[::9, "y"] = table.loc[::7, "v"] = np.nan
    trained = mpidl.fit(table, "y", missing="mean", data=settings, **BRIEF)
    new = x[:3].copy()
    new[0, 0] = new[1, 2] = np.nan
    results = [
        mpidl.load_model(trained.path).predict(new),
        mpidl.Predictor(trained.path).predict({"features": new})["value"],
    ]
    if shutil.which("cc"):
        run(f"export {trained.path} net.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "net.c", "-o", "n.so", "-lm"], check=True)
        results.append(np.zeros(3))
        pointers = (ctypes.c_void_p(array.ctypes.data) for array in (new, results[-1]))
        ctypes.CDLL(str(Path("n.so").absolute())).net_predict(3, *pointers)
    run(f"export {trained.path} net.onnx")
    for values in results:
        assert np.isnan(values.ravel()).tolist() == [True, False, False]
    assert np.isfinite(trained.predict(new[1:])).all()
    table[:3].assign(a=[1, np.nan, 1]).to_csv("new.csv", index=False)
    assert "'a' = nan" in run(f"predict {trained.path} new.csv --out out.csv", fails=True)
    # Without gaps in a label, the option can only be meant for the inputs.
    assert np.isfinite(mpidl.fit(x, y, missing="mean", **BRIEF).predict(new)).all()


@pytest.mark.parametrize("kind", ["real", "words", "integers", "several"])
def test_scores_omit_the_rows_without_a_label(run, kind):
    x, y = draw_table(300)
    labels = {
        "real": {"y": y},
        "words": {"y": np.where(y > 0.5, "high", "low")},
        "integers": {"y": (y > 0.5).astype(int)},
        "several": {"y": (y > 0.5).astype(int), "z": (x[:, 0] > 0.5).astype(int)},
    }[kind]
    table = pd.DataFrame(x, columns=["a", "p", "v"]).assign(**labels).astype(object)
    table.loc[::3, [*labels]] = None
    table.to_csv("all.csv", index=False)
    table.dropna().to_csv("known.csv", index=False)
    table[::3].to_csv("none.csv", index=False)
    path = mpidl.fit("known.csv", [*labels], **BRIEF).path
    output = run(f"predict {path} all.csv --metrics --out out.csv")
    assert "100 of 300 samples have no label" in output
    assert len(pd.read_csv("out.csv").dropna()) == 300
    expected = mpidl.load(path).evaluate("known.csv")
    assert mpidl.load(path).evaluate("all.csv") == pytest.approx(expected, rel=1e-5)
    assert "on 200 samples" in run(f"evaluate {path} all.csv")
    assert "label" in run(f"evaluate {path} none.csv", fails=True)


def test_only_the_validation_set_lacks_one_of_several_labels(run):
    x, _ = draw_table()
    y = (x[:, [0, 2]] > 0.5).astype("f4")
    held_out = y[150:].copy()
    held_out[0, 0] = np.nan
    options = {"missing": "mean", "task": "multilabel", "validation": (x[150:], held_out)}
    trained = mpidl.fit(x[:150], y[:150], **options, **BRIEF)
    assert np.isfinite(trained.metrics["loss"]).all()
