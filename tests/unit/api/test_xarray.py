"""`fit` and `Run` read an xarray Dataset by its axes and names."""

import numpy as np
import pytest

import mpidl
from tests.support.data.opened import read_all

xarray = pytest.importorskip("xarray")


@pytest.fixture
def fit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fixed = {"epochs": 1, "verbose": False, "validation": None, "test": None}
    return lambda x, y, **options: mpidl.fit(x, y, **fixed | options)


@pytest.fixture
def columns(rng):
    """As many levels as samples, so that only the names identify the axes."""
    u = xarray.DataArray(rng.random((12, 3, 4)), {"level": np.arange(12.0)}, ("level", "y", "x"))
    return xarray.Dataset({"u": u, "v": -u}).stack(column=("y", "x"))


def stored(run):
    return read_all(run.settings["data"]["train"])


def test_a_label_may_be_named(fit, columns):
    run = fit(columns, "v", validation=columns.transpose())
    np.testing.assert_equal(stored(run), {"u": columns.u.values.T, "v": columns.v.values.T})
    expected = run.predict(columns.u.values.T)
    np.testing.assert_array_equal(run.predict(columns[["u"]]), expected)
    np.testing.assert_array_equal(run.predict(columns.transpose()), expected)
    flipped = columns[["u"]].isel(level=slice(None, None, -1))
    np.testing.assert_array_equal(run.predict(flipped)[:, ::-1], expected)
    error = np.abs(expected - columns.v.values.T).mean()
    assert run.evaluate(columns, "v")["mae"] == pytest.approx(error, rel=1e-5)
    run.fit(columns, "v", epochs=1, verbose=False)


def test_a_dataset_that_fits_as_a_dict_is_read_by_its_axes(fit, columns):
    run = fit(columns[["u"]], columns.v)
    expected = columns.u.values.T
    np.testing.assert_array_equal(stored(run)["u"], expected)
    np.testing.assert_allclose(stored(run)["label"], -expected, rtol=1e-6)
    np.testing.assert_array_equal(run.predict(columns[["u"]]), run.predict(expected))


@pytest.mark.parametrize("form", ["name", "list", "reversed"])
def test_classes_keep_their_values_and_their_samples(fit, columns, form):
    x = columns[["u"]].isel(level=slice(5)).assign(top=columns.u.max("level"))
    classes = xarray.where(x.u.sum("level") > 2.5, 7, 3)
    y = {"name": "kind", "list": classes.values.tolist(), "reversed": classes[::-1]}[form]
    x = x.assign(kind=classes) if form == "name" else x
    run = fit(x, y)
    assert stored(run).keys() == {"u", "top", "label"}
    np.testing.assert_array_equal(run.classes[stored(run)["label"]], classes)
    assert run.evaluate(x, y)["accuracy"] == pytest.approx(
        (run.predict(x) == classes.values).mean()
    )


def test_a_model_of_a_file_reads_a_dataset_by_its_axes(fit, rng):
    u = xarray.DataArray(rng.random((9, 4)), {"level": np.arange(4.0)}, ("time", "level"))
    xarray.Dataset({"u": u, "v": -u}).to_netcdf("a.nc")
    run = fit("a.nc", "v")
    np.testing.assert_array_equal(run.predict(u.T.to_dataset(name="u")), run.predict("a.nc"))
    square = u[:4].T
    np.testing.assert_array_equal(
        run.predict(square.to_dataset(name="u")), run.predict(square.values.T)
    )
