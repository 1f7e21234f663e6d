"""The rules of `open_new` and `read_arrays` that the matrix of entrances has no cell for."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.data import Reader, ShardWriter
from mpidl.data.schema.missing import fill_masked
from mpidl.importers.opener.conversion import convert_array, convert_frame

MASKED = np.ma.masked_equal([[1, 0, 3], [0, 5, 6]], 0)
FILLED = [[1, np.nan, 3], [np.nan, 5, 6]]
READER = """
import pandas

def flip(path):
    frame = pandas.read_csv(path).rename(columns={"minus_a": "a"})
    return frame.assign(a=-frame.a)
"""


@pytest.mark.parametrize(
    "value", [MASKED, list(MASKED), tuple(MASKED), [list(row) for row in MASKED]]
)
def test_no_wrapper_hides_a_mask(value, tmp_path):
    np.testing.assert_array_equal(fill_masked(value), FILLED)
    np.testing.assert_array_equal(convert_array([value], "x"), [FILLED])
    with ShardWriter(tmp_path / "set", labels="y", missing=True) as writer:
        writer.append(x=value, y=[0.0, 1.0])
    with Reader(tmp_path / "set") as reader:
        np.testing.assert_array_equal(reader.read([(0, 2)])["x"], FILLED)


def test_a_lazy_array_keeps_its_mask():
    class Lazy:
        __module__ = "dask.array.core"

        def compute(self):
            return MASKED

    np.testing.assert_array_equal(convert_array([Lazy()], "x"), [FILLED])


@pytest.mark.parametrize(
    ("dtype", "attributes", "is_masked"),
    [("u1", {}, False), ("u1", {"_FillValue": 0}, True), ("i2", {}, True)],
)
def test_netcdf_has_no_default_fill_value_for_bytes(dtype, attributes, is_masked):
    members = {"__module__": "netCDF4._netCDF4", "__array__": lambda *_, **__: MASKED.astype(dtype)}
    variable = type("Variable", (), members | attributes)()
    np.testing.assert_array_equal(fill_masked(variable), FILLED if is_masked else MASKED.data)


def test_a_cell_keeps_its_mask():
    pandas = pytest.importorskip("pandas")
    table = convert_frame(pandas.DataFrame({"x": list(MASKED)}))
    np.testing.assert_array_equal(np.array(table["x"].to_pylist(), float), FILLED)


def test_values_without_a_mask_stay_as_they_are():
    labels, rows = np.ma.array([1, 2]), [[1, 2], [3, 4]]
    assert fill_masked(labels) is labels
    assert fill_masked(rows) is rows
    dates = np.ma.array(np.array(["2020-01-01", "2020-01-02"], "M8[D]"), mask=[0, 1])
    assert np.isnat(fill_masked(dates)).tolist() == [False, True]


def train(options):
    a, b = np.random.default_rng(0).normal(size=(2, 60))
    np.savetxt("raw.csv", np.c_[a, b, a + b], delimiter=",", header="a,b,y", comments="")
    assert main(f"shard raw.csv --label y --out data {options}".split()) == 0
    return mpidl.fit("data", model="mlp", epochs=1, output="run", verbose=False)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_code_is_missing_only_in_its_column(dtype, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = train("--missing mean --missing-value b=-99.9")
    model = mpidl.load_model("run")
    coded, gaps = (np.array([[-99.9, 1], [1, gap]], dtype) for gap in (-99.9, np.nan))
    for function in (run.predict, model.predict, model.gradient, model.jacobian):
        np.testing.assert_array_equal(function(coded), function(gaps))
    assert model(coded)[0] != model(np.array([[np.nan, 1]], dtype))[0]


def test_fine_tuning_applies_the_function(tmp_path, monkeypatch):
    pytest.importorskip("pandas")
    monkeypatch.chdir(tmp_path)
    Path("reader.py").write_text(READER)
    run = train("--open reader.py:flip")
    Path("new.csv").write_text("a,b,y\n" + "".join(f"{n}.5,1.5,0.5\n" for n in range(8)))
    tuned = run.fit("new.csv", "y", epochs=1, test=None, output="tuned", verbose=False)
    with Reader(tuned.predictor.config.data.train) as reader:
        assert (reader.read([(0, 8)])["features"][:, 0] < 0).all()
    assert tuned.predictor.spec.opener


QUIET = {"epochs": 1, "seed": 0, "verbose": False}


def test_a_code_is_a_value_in_a_dataset_that_does_not_declare_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = train("--missing mean --missing-value b=0")
    losses = []
    for name, b in (("zero", 0.0), ("tiny", 1e-9)):
        Path(f"{name}.csv").write_text(f"a,b,y\n0.5,{b},0.5\n1.5,2.5,4.5\n")
        assert main(f"shard {name}.csv --label y --out {name}".split()) == 0
        losses.append(run.evaluate(name)["loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    assert run.evaluate("zero.csv")["loss"] != pytest.approx(losses[0], rel=1e-5)


def test_fine_tuning_reads_the_codes_like_the_training(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = train("--missing mean --missing-value b=-99")
    Path("new.csv").write_text("a,b,y\n0.5,1.5,0.5\n1.5,2.5,4.5\n2.5,-99,1.5\n")
    tuned = run.fit("new.csv", "y", test=None, batch_size=2, **QUIET)
    with Reader(tuned.predictor.config.data.train) as reader:
        assert not (reader.read([(0, 3)])["features"] == -99).any()
        assert reader.manifest.plan.column("b").missing


def test_fine_tuning_on_an_array_keeps_the_columns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(1).normal(size=(20, 2))
    (field,) = train("").fit(x, x.sum(1), **QUIET).predictor.spec.features
    assert tuple(field.columns or ()) == ("a", "b")


def test_the_keys_of_a_dict_need_not_be_strings(tmp_path):
    a, b = np.random.default_rng(0).normal(size=(2, 20, 2))
    run = mpidl.fit({440: a, 870: b}, a[:, 0], output=tmp_path / "run", **QUIET)
    expected = run.predict({"440": a, "870": b})
    np.testing.assert_array_equal(run.predict({870: b, 440: a}), expected)


def test_a_list_that_names_no_columns_of_a_file_is_rejected(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(mpidl.MpidlError, match="cat"):
        train("").evaluate("raw.csv", ["cat", "dog"])


def test_predictions_have_the_axes_of_a_data_array(tmp_path):
    xarray = pytest.importorskip("xarray")
    u = xarray.DataArray(np.random.default_rng(0).normal(size=(12, 4, 6)), dims=("n", "lat", "lon"))
    model = {"name": "fno", "width": 4, "modes": 2}
    options = {"model": model, "output": tmp_path / "run", **QUIET}
    run = mpidl.fit(xarray.Dataset({"u": u, "v": 2 * u}), "v", **options)
    transposed = run.predict(u.transpose("n", "lon", "lat"))
    np.testing.assert_array_equal(transposed, run.predict(u).swapaxes(1, 2))
