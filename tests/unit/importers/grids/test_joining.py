"""`index` and `shard` compare the coordinates and the names of the files that they join."""

from pathlib import Path

import numpy as np
import pytest

xarray = pytest.importorskip("xarray")

from mpidl.data import Reader  # noqa: E402
from mpidl.data.schema.manifest import load_manifest  # noqa: E402
from mpidl.data.storage.hdf5 import h5py  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    assert_same,
    command,
    flipped,
    in_temporary_folder,  # noqa: F401
    list_warnings,
    load,
    read_labeled,
    save,
    weather,
)

pytestmark = pytest.mark.ci

FORECAST = "--feature t --label t --frames 2 --ahead 1"
both = pytest.mark.parametrize("name", ["index", "shard"])


def read(folder):
    with Reader(folder) as reader:
        return reader.read([(0, len(reader))])


@both
def test_reversed_levels_are_aligned_unless_by_position(name, capfd):
    array = weather()
    save("a.nc", t=array[:4], q=array[:4])
    save("b.nc", t=flipped(array[4:], "level"), q=flipped(array[4:], "level"))
    command(f"{name} a.nc b.nc --feature t --label q --sel level=500 --out data")
    (warning,) = list_warnings(capfd)
    assert all(word in warning for word in ("'level'", "850, 700, 500", "--by-position"))
    assert_same(read_labeled("data", "t"), array.sel(level=500))
    assert len(load_manifest("data").grids.coordinates) == 3  # for both fields
    command(f"{name} a.nc b.nc --feature t --isel level=0 --by-position --out stored")
    np.testing.assert_array_equal(read("stored")["t"][4:], array[4:, -1])
    assert not list_warnings(capfd)


def test_map_tiles_keep_their_positions(capfd):
    array = weather()
    for number in range(3):
        save(f"{number}.nc", t=array.assign_coords(lat=array.lat + number))
    command("index 0.nc 1.nc 2.nc --feature t --out data")
    (warning,) = list_warnings(capfd)
    assert "61.1" in warning and "60.1" in warning
    assert "lat" not in load_manifest("data").grids.fields["t"].coordinates
    command("shard 0.nc 1.nc 2.nc --feature t --out copy", 1)
    assert "--by-position" in capfd.readouterr().err
    command("shard 0.nc 1.nc 2.nc --feature t --by-position --channels-last --out copy")
    np.testing.assert_array_equal(read("copy")["t"], read("data")["t"])


def curvilinear(array):
    positions = np.random.default_rng(1).uniform(0, 80, (2, *array.shape[-2:]))
    return array.drop_vars(["lat", "lon"]).assign_coords(
        nav_lat=(("lat", "lon"), positions[0], {"units": "degrees_north"}),
        nav_lon=(("lat", "lon"), positions[1], {"units": "degrees_east"}),
    )


@pytest.mark.ci("*-index")
@both
@pytest.mark.parametrize("kind", ["names", "curvilinear", "meridian"])
def test_other_kinds_of_coordinates_are_aligned(name, kind):
    array = weather(levels=("u10", "t2m", "msl"))
    other = flipped(array, "level")
    if kind == "curvilinear":
        array = curvilinear(array)
        other = flipped(array, "lat").roll(lon=2, roll_coords=True)
    elif kind == "meridian":
        other = array.assign_coords(lon=(array.lon + 180) % 360 - 180).sortby("lon")
    save("a.nc", t=array[:4])
    save("b.nc", t=other[4:])
    command(f"{name} a.nc b.nc --feature t --channels-last --out data")
    np.testing.assert_array_equal(read("data")["t"], array)


@pytest.mark.ci("nc3")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("suffix", ["zarr", "nc3"])
def test_zarr_and_netcdf_3_are_aligned(suffix):
    pytest.importorskip("zarr")
    array = weather()
    for name, part in {"a": array[:4], "b": flipped(array[4:], "lat").T}.items():
        if suffix == "zarr":
            part.to_dataset(name="t").to_zarr(f"{name}.zarr")
        else:
            part.to_dataset(name="t").to_netcdf(f"{name}.nc3", engine="scipy")
    command(f"shard a.{suffix} b.{suffix} --feature t --out data")
    assert_same(read_labeled("data", "t"), array)


@both
def test_files_that_are_samples_are_aligned(name):
    array = weather(steps=3)
    Path("maps").mkdir()
    for number, part in enumerate([array[0], flipped(array[1], "lat"), array[2].T]):
        save(f"maps/{number}.nc", t=part)
    command(f"{name} maps --sample-per file --feature t --out data")
    assert_same(read_labeled("data", "t"), array)


@both
def test_labels_are_paired_by_time(name, capfd):
    array = weather()
    save("t.nc", t=array)
    save("q1.nc", q=flipped(array[5:], "time", "lat"))
    save("q2.nc", q=array[:5])
    command(f"{name} t.nc q1.nc q2.nc --feature t --label q --out data")
    np.testing.assert_array_equal(read("data")["q"], read("data")["t"])
    assert "samples by 'time'" in capfd.readouterr().err


def test_lagging_labels_need_confirmation(capfd):
    array = weather()
    save("t.nc", t=array[:-1])
    save("q.nc", q=flipped(array[1:], "lat"))
    line = "index t.nc --label-files q.nc --feature t --label q --isel q:lat=::-1 --out data"
    command(line, 1)
    assert "forecast" in capfd.readouterr().err
    command(f"{line} --by-position")
    np.testing.assert_array_equal(read("data")["q"], array[1:])


def keep_order(line, axis, capfd):
    """Run a command that stops for the order of an axis, and then follow its remedy."""
    command(line, 1)
    assert f"cannot align the order of {axis}" in capfd.readouterr().err
    command(f"{line} --by-position")


def test_a_label_without_names_cannot_follow(capfd):
    for name, array in {"a": weather(), "b": flipped(weather(), "lat")}.items():
        save(f"{name}.h5", t=array)
        with h5py.File(f"{name}.h5", "r+") as file:
            file["q"] = array.values
    keep_order("index a.h5 b.h5 --feature t --label q --out data", "'lat'", capfd)
    command("index a.h5 --feature t --label q --out first")
    command("index b.h5 --like first --out second", 1)
    assert "cannot align the order of 'lat'" in capfd.readouterr().err
    command("index b.h5 --like first --by-position --out second")
    for arrays in map(read, ("data", "second")):
        np.testing.assert_array_equal(arrays["t"], arrays["q"])
    command("index a.h5 b.h5 --feature t --label q --sel t:lat=70:0 --out north", 1)


def write_plain(path, name, value, rows=2):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with h5py.File(path, "w") as file:
        file[name] = np.full((rows, 4), value, "f4")


@both
def test_files_without_coordinates_are_paired_by_name(name, capfd):
    for number in (1, 2, 10, 11):
        write_plain(f"x_{number}.h5", "x", number, min(number, 3))
        write_plain(f"y_{number:03}.h5", "y", number, min(number, 3))
    options = "--feature x --label y --overwrite --out data"
    command(f"{name} 'x_*.h5' --label-files 'y_*.h5' {options}")
    np.testing.assert_array_equal(read("data")["x"], read("data")["y"])
    command(f"{name} x_1.h5 x_10.h5 x_11.h5 x_2.h5 --label-files 'y_*.h5' {options}")
    np.testing.assert_array_equal(read("data")["x"], read("data")["y"])
    assert not list_warnings(capfd)
    command(f"{name} x_1.h5 x_10.h5 y_001.h5 y_011.h5 {options}", 1)
    assert "y_011.h5" in capfd.readouterr().err
    command(f"{name} 'x_*.h5' --label-files 'y_?1?.h5' {options} --skip-unmatched")
    np.testing.assert_array_equal(read("data")["y"][:, 0], [10] * 3 + [11] * 3)
    np.testing.assert_array_equal(read("data")["x"], read("data")["y"])


@both
def test_files_that_label_each_other_keep_their_order(name):
    for number in (1, 2):
        write_plain(f"{number}.h5", "x", number, 1)
    labels = "--label-files 2.h5 --label-files 1.h5"
    command(f"{name} 1.h5 2.h5 {labels} --feature x --label x --out data")
    np.testing.assert_array_equal(read("data")["x_label"], read("data")["x"][::-1])


def test_patterns_skip_hidden_folders(capfd):
    for path in ("a/u_0.5.h5", ".old/u_0.5.h5"):
        write_plain(path, "t", 1)
    for pattern, folder in {"*": "a", "**": "a", ".*": ".old", ".old/../a": "a"}.items():
        command(f"index '{pattern}/u_0.5.h5' --overwrite --out data")
        assert [Path(s.file).parent.name for s in load_manifest("data").shards] == [folder]
    assert not list_warnings(capfd)


@pytest.mark.ci("a-*", "*-index", "*-h5-*")
@pytest.mark.slow
@both
@pytest.mark.parametrize("layout", ["nc", "h5", "turned.nc"])
@pytest.mark.parametrize("packed", ["a", "b"])
def test_packed_and_plain_files_are_joined(name, layout, packed):
    array = weather().T if "turned" in layout else weather()
    parts = {"a": array.isel(time=slice(4)), "b": array.isel(time=slice(4, 8))}
    parts[packed].encoding = {
        "dtype": "i2",
        "scale_factor": 0.01,
        "add_offset": 9.0,
        "_FillValue": -32767,
    }
    for file, part in parts.items():
        save(f"{file}.{layout}", t=part)
    command(f"{name} a.{layout} b.{layout} --feature t --out data")
    expected = xarray.concat([load(f"{file}.{layout}").t for file in parts], "time")
    assert_same(read_labeled("data", "t"), expected, 1e-5)


@pytest.mark.ci("index")
@both
def test_longitudes_cross_the_meridian(name, capfd):
    array = weather(sizes=(2, 12))
    save("a.nc", t=array)
    command(f"{name} a.nc --feature t --sel lon=300:60 --out data")
    assert read_labeled("data", "t").lon.values.tolist() == [300, 330, 0, 30, 60]
    assert_same(read_labeled("data", "t"), array.sel(lon=[300, 330, 0, 30, 60]))
    assert not list_warnings(capfd)
    command(f"{name} a.nc --feature t --sel lon=-60:60 --out half")
    assert read_labeled("half", "t").lon.values.tolist() == [300, 330, 0, 30, 60]


@pytest.mark.parametrize("text", ["-992.5560951,", "-992.5560951:-992.5560951"])
def test_a_level_is_selected_as_printed(text):
    save("a.nc", t=weather(levels=(-992.556095123291, -976.325407391414)))
    command(f"index a.nc --feature t --sel level={text} --out data")
    assert read_labeled("data", "t").level.values.tolist() == [-992.556095123291]


@both
def test_every_sixth_hour_forms_a_series(name, capfd):
    array = weather(steps=72, hours=1)
    save("a.nc", t=array[:20])
    save("b.nc", t=array[20:])
    command(f"{name} a.nc b.nc {FORECAST} --isel time=9::6 --split 2020-01-03 --out data")
    assert_same(read_labeled("data/train", "t"), array[21:48:6])
    assert_same(read_labeled("data/test", "t"), array[63::6])
    assert load_manifest("data/train").grids.step == 6 * 3600
    assert not list_warnings(capfd)


@pytest.mark.core
def test_windows_skip_short_steps(capfd):
    save("a.nc", t=weather(steps=48, hours=1)[[0, 6, 12, 18, 23, 24, 30, 36, 42]])
    command(f"index a.nc {FORECAST} --out data")
    assert "skipped 2 of 7" in capfd.readouterr().err


def test_an_order_given_with_like_stays(capfd):
    save("a.nc", t=weather())
    command(f"index a.nc {FORECAST} --out data")
    command("index a.nc --like data --isel t:level=::-1 --out other")
    np.testing.assert_array_equal(read("other")["t_past"], read("data")["t_past"][:, :, ::-1])
    assert "'level'" in list_warnings(capfd)[0]


@both
def test_trajectories_are_aligned_within_their_steps(name, capfd):
    array = xarray.concat([weather(seed=seed) for seed in range(2)], "member")
    save("a.nc", t=array)
    save("b.nc", t=flipped(array, "lat").transpose("member", "lon", "time", ...))
    save("c.nc", t=flipped(array, "time"))
    command(f"{name} a.nc b.nc {FORECAST} --out data")
    command(f"{name} b.nc --like data --split 0.5,0.5 --out other")
    first, second = np.split(read("data")["t_past"], 2)
    np.testing.assert_array_equal(first, second)
    assert any(np.array_equal(read("other/train")["t_past"], part) for part in np.split(first, 2))
    capfd.readouterr()
    command("index a.nc c.nc --feature t --out backward")
    assert "'time'" in list_warnings(capfd)[0]


@pytest.mark.parametrize(("run", "seed"), [("run", "seed"), ("", "")])
def test_names_may_have_their_numbers_in_another_order(run, seed):
    inputs = labels = ""
    for value, (r, s) in enumerate(np.ndindex(2, 2)):
        write_plain(x := f"x_{run}{r}_{seed}{s}.h5", "x", value)
        write_plain(y := f"y_{seed}{s}_{run}{r}.h5", "y", value)
        inputs += f" {x}"
        labels += f" --label-files {y}"
    line = f"index {inputs} --feature x --label y --overwrite --out data"
    if not run:
        command(f"{line} {labels}", 1)
    for given in [labels, "--label-files 'y_*.h5'"] if run else [f"{labels} --by-position"]:
        command(f"{line} {given}")
        np.testing.assert_array_equal(read("data")["x"], read("data")["y"])


@pytest.mark.parametrize("name", ["case", "index"])
def test_ids_are_not_paired_with_a_row_counter(name, capfd):
    values = np.arange(8.0).reshape(4, 2)
    save("x.nc", x=xarray.DataArray(values, {name: [2, 0, 3, 1]}, [name, "k"]))
    save("y.nc", y=xarray.DataArray(values, {"index": range(4)}, ["index", "k"]))
    line = "index x.nc --label-files y.nc --feature x --label y --overwrite --out data"
    if name == "index":
        command(line, 1)
        assert "--key index" in capfd.readouterr().err
        command(f"{line} --key index")
        np.testing.assert_array_equal(read("data")["y"], values[[2, 0, 3, 1]])
    command(f"{line} --by-position")
    np.testing.assert_array_equal(read("data")["y"], values)


def test_unsorted_seconds_are_paired_by_time():
    array = weather().assign_coords(time=np.datetime64("2024-05-01", "ns") + np.arange(8) * 10**9)
    save("a.nc", t=array[4:])
    save("b.nc", t=array[:4])
    save("q.nc", q=array)
    command("index a.nc b.nc --label-files q.nc --feature t --label q --out data")
    np.testing.assert_array_equal(read("data")["q"], read("data")["t"])


@pytest.mark.parametrize("kind", ["named", "profile"])
def test_a_label_without_coordinates_cannot_follow(kind, capfd):
    for number, array in enumerate([weather(), flipped(weather(), "lat")]):
        save(f"x{number}.h5", t=array)
        if kind == "named":
            save(f"y{number}.h5", q=array.drop_vars(array.coords))
        else:
            write_plain(f"y{number}.h5", "q", array[:, 0, :, 0], len(array))
    line = "index x0.h5 x1.h5 --label-files 'y?.h5' --feature t --label q --out data"
    keep_order(line, "'lat'", capfd)
    t, q = (read("data")[name] for name in "tq")
    np.testing.assert_array_equal(q, t if kind == "named" else t[:, 0, :, 0])


def test_swapped_axes_of_a_label_are_reported(capfd):
    array = xarray.DataArray(np.ones((3, 6, 6)), dims=["time", "r", "theta"])
    save("x.nc", x=array)
    save("y.nc", y=array.transpose("time", "theta", "r"))
    line = "index x.nc --label-files y.nc --feature x --label y --out data"
    keep_order(line, "the dimensions: (theta, r)", capfd)


@both
def test_the_nodes_of_a_sample_keep_their_positions(name, capfd):
    orders = np.float32([[0, 1, 2], [2, 0, 1]])
    for number, order in enumerate(orders):
        save(f"{number}.h5", u=xarray.DataArray(order, {"place": ("node", order)}, "node"))
    keep_order(f"{name} 0.h5 1.h5 --sample-per file --feature u --out data", "'place'", capfd)
    np.testing.assert_array_equal(read("data")["u"], orders)


def test_labels_may_have_another_kind_of_level():
    save("a.nc", t=weather())
    save("b.nc", q=weather(levels=(1, 5, 10)).rename(level="depth"))
    command("shard a.nc --label-files b.nc --feature t --label q --out data")
    assert read_labeled("data", "q").depth.values.tolist() == [1, 5, 10]


@both
@pytest.mark.parametrize("dtype", [int, float])
def test_nodes_that_edges_refer_to_keep_their_positions(name, dtype, capfd):
    edges = ("time", "edge"), np.array([[0, 1]], dtype)
    orders = np.float32([[0, 1, 2], [2, 0, 1]])
    for number, order in enumerate(orders):
        u = xarray.DataArray(order[None], {"place": ("node", order)}, ("time", "node"))
        save(f"{number}.h5", u=u, edges=edges)
    keep_order(f"{name} 0.h5 1.h5 --feature u --feature edges --out data", "'place'", capfd)
    np.testing.assert_array_equal(read("data")["u"], orders)
    command(f"{name} 0.h5 --feature u --feature edges --out first")
    command(f"{name} 1.h5 --like first --out second", 1)
    command(f"{name} 1.h5 --like first --by-position --out second")
    np.testing.assert_array_equal(read("second")["u"], orders[1:])


@both
def test_stations_are_aligned_although_their_vectors_have_no_coordinate(name):
    values = weather().values[:, 0, :, :2]
    wind = xarray.DataArray(values, {"station": [1, 2, 3, 4]}, ("time", "station", "uv"))
    save("a.nc", wind=wind[:4])
    save("b.nc", wind=flipped(wind[4:], "station"))
    command(f"{name} a.nc b.nc --feature wind --out data")
    np.testing.assert_array_equal(read("data")["wind"], values)


def test_masked_integers_may_index_their_nodes():
    links = np.int32([[1, 2, 0], [2, 0, 1]])
    for number, order in enumerate(links):
        array = xarray.DataArray(order[None], {"place": ("node", order)}, ("time", "node"))
        save(f"{number}.nc", link=array.assign_attrs(missing_value=-1))
    command("shard 0.nc --feature link --out first")
    command("shard 1.nc --like first --out second", 1)
    command("shard 1.nc --like first --by-position --out second")
    np.testing.assert_array_equal(read("second")["link"], links[1:])


@both
@pytest.mark.parametrize(("option", "dtype"), [("--label", "i8"), ("--feature", "u1")])
def test_a_scalar_may_name_a_node(name, option, dtype, capfd):
    leaks = np.arange(3, dtype=dtype)
    for number, order in enumerate(([0, 1, 2], [2, 0, 1])):
        flow = xarray.DataArray(np.eye(3), {"place": ("node", order)}, ("time", "node"))
        save(f"{number}.nc", flow=flow, leak=("time", leaks))
    keep_order(f"{name} 0.nc 1.nc --feature flow {option} leak --out data", "'place'", capfd)
    arrays = read("data")
    np.testing.assert_array_equal(arrays["flow"].argmax(axis=1), arrays["leak"].ravel())


def test_windows_within_the_trajectories_of_a_classic_file():
    pytest.importorskip("scipy")
    values = np.arange(60, dtype="f4").reshape(2, 6, 5)
    array = xarray.DataArray(values, {"sample": [1, 2], "time": range(6), "x": range(5)})
    xarray.Dataset({"t": array}).to_netcdf("a.nc", engine="scipy")
    command(f"shard a.nc {FORECAST} --out data")
    np.testing.assert_array_equal(np.sort(read("data")["t"], axis=0), values[:, 2:].reshape(8, 5))


@pytest.mark.parametrize("engine", ["scipy", "h5netcdf"])
def test_a_named_time_variable_decides_its_selection(engine):
    pytest.importorskip(engine)
    array = weather(hours=24)
    array = array.assign_coords(valid=array.time + np.timedelta64(3, "D"))
    xarray.Dataset({"t": array}).to_netcdf("a.nc", engine=engine)
    command(f"shard a.nc {FORECAST} --read valid=time --sel valid=2020-01-06: --out data")
    assert len(read("data")["t"]) == (array.valid >= np.datetime64("2020-01-06")).sum() - 2


@both
def test_trajectories_of_different_lengths_give_their_own_past(name):
    arrays = [weather(steps)[:, 0] for steps in (4, 5)]
    for number, array in enumerate(arrays):
        save(f"{number}.h5", t=array)
    command(f"{name} 0.h5 1.h5 --sample-per file {FORECAST} --out data")
    samples = read("data")
    for actual, steps in (samples["t"], slice(2, None)), (samples["t_past"][:, 0], slice(-2)):
        expected = np.concatenate([array[steps] for array in arrays])
        np.testing.assert_array_equal(np.sort(actual, axis=0), np.sort(expected, axis=0))


@both
def test_one_scale_may_serve_both_axes_of_an_image(name):
    values = np.arange(32, dtype="f4").reshape(2, 4, 4)
    with h5py.File("a.h5", "w") as file:
        file.update(u=values, position=np.arange(4) / 2)
        file["position"].make_scale("position")
        for axis in (1, 2):
            file["u"].dims[axis].attach_scale(file["position"])
    command(f"{name} a.h5 --feature u --axes u=sample,y,x --sel y=0:0.5 --sel x=0.5:1.5 --out data")
    np.testing.assert_array_equal(read("data")["u"], values[:, :2, 1:])
