"""Windows and unpacked values of `mpidl index` equal those of xarray and of `mpidl shard`."""

import json

import numpy as np
import pytest
from msgspec.structs import replace

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.prepare import written_source
from mpidl.data.schema import views
from mpidl.data.schema.field import Part
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError

pytestmark = pytest.mark.ci

xarray = pytest.importorskip("xarray")
FORECAST = "--feature t --feature u --label t --frames 2 --ahead 3"


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, days, scale=1e-3, *, gaps=False):
    """Write a packed file, and return its contents as xarray decodes them."""
    rng = np.random.default_rng(days[0])
    t = 280 + scale * rng.integers(1000, size=(len(days), 4, 6))
    t[::3, 0, 0] = np.nan if gaps else 280
    axes = ("time", "lat", "lon")
    variables = {"t": (axes, t), "u": (axes, rng.random(t.shape, "f4"))}
    times = np.array(days, "M8[D]").astype("M8[ns]")
    packing = {"dtype": "i2", "scale_factor": scale, "add_offset": 280.0, "_FillValue": -9}
    data = xarray.Dataset(variables, {"time": times})
    data.to_netcdf(name, engine="h5netcdf", encoding={"t": packing | {"zlib": gaps}})
    return xarray.load_dataset(name, engine="h5netcdf")


def read_all(command):
    assert main([*command.split(), "--out", "set", "--overwrite"]) == 0
    with Reader("set") as reader:
        return reader.read([(0, len(reader))])


@pytest.mark.ci("0")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_windows_match_xarray(seed, monkeypatch):
    rng = np.random.default_rng(seed)
    monkeypatch.setattr(views, "BLOCK", int(rng.choice([7, 100, 1 << 16])))
    frames, ahead, stride = rng.integers(1, 5, 3)
    files = [
        write("b.nc", range(20), gaps=True),
        write("c.nc", range(20, 40), 0.5),
        write("a.nc", range(90, 110), 0.02),
    ]
    data = xarray.concat(files, "time")
    options = f"--frames {frames} --ahead {ahead} --stride {stride} --rows 3: --missing mean"
    read_all(f"index a.nc b.nc c.nc --feature t --feature u --label t {options}")
    span = frames + ahead
    firsts = np.r_[3 : 41 - span : stride, 40 : 61 - span : stride]
    chosen = np.unique(rng.integers(len(firsts), size=9))
    place = rng.permutation(len(chosen))
    with Reader("set") as reader:
        assert len(reader) == len(firsts)
        assert reader.read([])["t_past"].shape == (0, frames, 4, 6)
        reader.divide(["t"], Part(1, 2))
        arrays = reader.read([(row, row + 1) for row in chosen], place=place)
    t = data.t.values.astype("f4")
    steps = firsts[chosen, None] + np.arange(frames)
    np.testing.assert_array_equal(arrays["t_past"][place], t[steps], strict=True)
    np.testing.assert_array_equal(arrays["u"][place], data.u.values[steps])
    np.testing.assert_array_equal(arrays["t"][place], t[steps[:, -1] + ahead, 2:])


@pytest.mark.parametrize("command", ["index", "shard"])
def test_large_steps_give_the_same_windows(command, monkeypatch):
    write("a.nc", range(14))
    expected = read_all(f"{command} a.nc {FORECAST}")
    monkeypatch.setattr(views, "LARGE_STEP", 0)
    with Reader("set") as reader:
        assert not len(reader.read([])["t"])
        for place in (None, np.array([4, 0, 3, 1, 2])):
            for name, array in reader.read([(0, 4), (7, 8)], place=place).items():
                rows = array if place is None else array[place]
                np.testing.assert_array_equal(rows, expected[name][[0, 1, 2, 3, 7]])


def test_index_and_shard_agree_on_two_series(monkeypatch):
    write("a.nc", range(12), gaps=True)
    write("b.nc", range(1, 13), 0.25)
    options = f"a.nc b.nc {FORECAST} --missing mean"
    expanded = read_all(f"shard {options}")
    expected = load_manifest("set")
    monkeypatch.setattr(written_source, "WHOLE_BYTES", 0)
    for command in ("index", "shard"):
        np.testing.assert_equal(read_all(f"{command} {options}"), expanded)
        manifest = load_manifest("set")
        assert replace(manifest.plan.series, gaps="insert") == expected.plan.series
        for name, field in manifest.fields.items():
            for key in ("dtype", "shape", "role", "reference"):
                assert getattr(field, key) == getattr(expected.fields[name], key)
        assert manifest.fields["t_past"].missing and manifest.fields["t"].present < 1
    with h5py.File("set/shard-00000.h5") as file:
        assert "t_past" not in file and file["t"].dtype == "f4"


@pytest.mark.parametrize("command", ["index", "shard"])
def test_values_finer_than_float32_stay_float64(command):
    expected = write("a.nc", range(5), 1e-6).t.values
    np.testing.assert_array_equal(read_all(f"{command} a.nc")["t"], expected, strict=True)


@pytest.mark.parametrize("command", ["index", "shard"])
def test_descending_times_are_sorted_unless_they_are_dropped(command):
    u = write("a.nc", range(9, 0, -1)).u.values
    np.testing.assert_array_equal(read_all(f"{command} a.nc {FORECAST}")["u"][0], u[:-3:-1])
    unsorted = read_all(f"{command} a.nc {FORECAST} --read time=drop")
    np.testing.assert_array_equal(unsorted["u"][0], u[:2])


def test_whole_files_are_unpacked():
    with h5py.File("a.h5", "w") as file:
        file["x"] = np.array([[2, -2]], ">i2")
        file["x"].attrs.update(scale_factor=0.5, _Unsigned="true")
    assert read_all("index a.h5")["x"].tolist() == [[1, 32767]]
    assert read_all("index a.h5 --sample-per file")["x"].tolist() == [[[1, 32767]]]


@pytest.mark.parametrize(
    ("days", "options", "message"),
    [
        ([0, 1, 2, 2, 3, 4], FORECAST, "same 'time'"),
        (range(4), FORECAST, "consecutive steps"),
        (range(9), "--feature t --label t --frames 2", "both"),
        (range(9), "--ahead 1", "require --frames"),
        (range(9), f"{FORECAST} --no-unpack", "integer label"),
    ],
)
def test_impossible_windows_are_rejected(days, options, message, capsys):
    write("a.nc", days)
    assert main(f"index a.nc {options} --out set".split())
    assert message in " ".join(capsys.readouterr().err.split())


def test_invalid_views_in_a_manifest_are_rejected(tmp_path):
    write("a.nc", range(9))
    read_all(f"index a.nc {FORECAST}")
    path = tmp_path / "set/manifest.json"
    valid = json.dumps(json.loads(path.read_text()))
    for edit in [('"int16"', '"O"'), ('_past": "t"', '_past": "u"'), ('ing": {"t"', 'ing": {"v"')]:
        path.write_text(valid.replace(*edit))
        with pytest.raises(DataError):
            load_manifest("set")
