"""Files are read as the libraries that wrote them read them, or with a warning."""

import fcntl
import pickle
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data.formats import open_source
from mpidl.data.sources.layout.cf_times import to_seconds
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.tables.hdf5_table import Hdf5Table
from mpidl.data.tables.pandas_names import read_pickled_names
from mpidl.errors import DataError
from mpidl.log import logger
from tests.support.training.outcome import command, in_temporary_folder, train  # noqa: F401


@pytest.mark.parametrize("protocol", [0, 2, 5])
def test_pickled_column_names(protocol):
    names = [(part, axis) for part in ("snout", "tail") for axis in "xy"] + [7, ("a", 1.5, "")]
    expected = ["snout.x", "snout.y", "tail.x", "tail.y", "7", "a.1.5"]
    assert read_pickled_names(pickle.dumps(names, protocol)) == expected
    assert read_pickled_names(pickle.dumps([Path("a")], protocol)) == []


def test_each_file_has_its_own_categories():
    paths = [Path("a.h5"), Path("b.h5")]
    for path, words in zip(paths, ("uv", "vw"), strict=True):
        with h5py.File(path, "w") as file:
            file["df/table"] = np.array([(1,), (-1,), (0,)], [("soil", "i1")])
            file["df/table"].attrs["soil_meta"] = "category"
            file["df"].attrs["pandas_type"] = "frame_table"
            file["df/meta/soil/meta/table"] = np.array([*zip(words)], [("values", "S1")])
    batches = Hdf5Table(paths, None).read(["soil"], 0, 6)
    assert [batch[0].to_pylist() for batch in batches] == [["v", None, "u"], ["w", None, "v"]]


def test_months_of_a_360_day_calendar():
    cftime = pytest.importorskip("cftime")
    months, units = np.array([0.5, 732]), "months since 1960-01-01"
    dates = cftime.num2date(months, units, "360_day")
    expected = cftime.date2num(dates, "seconds since 1970-01-01", "360_day")
    np.testing.assert_array_equal(to_seconds(months, units, "360_day"), expected)


def test_a_file_with_any_suffix_and_a_writer():
    with h5py.File("a.nwb", "w") as file:
        file["x"] = np.ones((4, 2))
    assert not open_source([Path("a.nwb")]).notes
    with open("a.nwb", "r+b") as writer:
        fcntl.flock(writer, fcntl.LOCK_EX)
        with pytest.raises(DataError, match="still open for writing"):
            open_source([Path("a.nwb")])


def test_bfloat16_is_not_called_damaged():
    kind = h5py.h5t.IEEE_F32LE.copy()
    kind.set_fields(15, 7, 8, 0, 7)
    kind.set_precision(16)
    kind.set_size(2)
    values = np.arange(8000, dtype="f4").reshape(-1, 8) % 64
    with h5py.File("a.h5", "w") as file:
        h5py.h5d.create(file.id, b"x", kind, h5py.h5s.create_simple(values.shape))
        file["x"][...] = values
    np.testing.assert_array_equal(open_source([Path("a.h5")]).read(0, 1000)["x"], values)


@pytest.mark.ci
def test_control_characters_stay_text(capfd):
    figure = pytest.importorskip("matplotlib.figure").Figure()
    from mpidl.observe.plot import finish

    finish(figure, Path("a.svg"), "a\x1b[2Jb")
    assert ElementTree.parse("a.svg").getroot().tag.endswith("svg")
    logger.notice("a\x1b[2Jb")
    assert "a?[2Jb" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["shard", "index"])
def test_predictions_have_the_projection_of_their_input(verb, capfd):
    xr = pytest.importorskip("xarray")
    values = np.random.default_rng(0).normal(size=(20, 4, 5)).astype("f4")
    variable = ("time", "y", "x"), values, {"grid_mapping": "lambert"}
    for name, parallels in (("a.nc", [30.0, 60.0]), (f"{verb}.nc", [33.3, 45.0])):
        crs = {"grid_mapping_name": "lambert_conformal_conic", "standard_parallel": parallels}
        arrays = {"u": variable, "v": variable, "lambert": ((), 0, crs)}
        grid = {"y": np.arange(4.0), "x": np.arange(5.0)}
        xr.Dataset(arrays, grid).to_netcdf(name, engine="h5netcdf")
    splits = "--split 0.8,0.2 --split-names train,validation"
    command(f"{verb} a.nc --feature u --label v {splits} --out data")
    train()
    for data, parallels in (("data/train", [30, 60]), (f"{verb}.nc", [33.3, 45])):
        is_other = data.endswith(".nc")
        assert main(["predict", "run", data, "--out", "p.nc", "--overwrite"]) == is_other
        assert ("another map projection" in capfd.readouterr().err) == is_other
        command(f"predict run {data} --out p.nc --overwrite --by-position")
        with h5py.File("p.nc") as file:
            mapping = file[file["value"].attrs["grid_mapping"]].attrs
            assert mapping["standard_parallel"].tolist() == parallels
            assert file["/"].id.get_create_plist().get_link_creation_order()
            assert all(array.dtype.kind != "S" for array in file.values())
