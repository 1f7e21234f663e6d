"""--sel, --isel, dates, gaps and paired files in `index` and `shard`, against xarray."""

from pathlib import Path

import numpy as np
import pytest

xarray = pytest.importorskip("xarray")

from mpidl.data import Reader  # noqa: E402
from mpidl.data.schema.manifest import load_manifest  # noqa: E402
from mpidl.data.storage.described.origins_file import load_origins  # noqa: E402
from mpidl.data.storage.hdf5 import h5py  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    command,
    draw_array,
    in_temporary_folder,  # noqa: F401
    load,
    save,
    times,
    train,
)

pytestmark = pytest.mark.ci

COMMANDS = "index", "shard"


def read(folder):
    with Reader(folder) as reader:
        return reader.read([(0, len(reader))])


def draw_selection(rng, array, name):
    """Return an option for one axis, and xarray's result."""
    size, values = array.sizes[name], array[name].values
    low, high = sorted(rng.choice(size, 2, replace=False).tolist())
    some = rng.permutation(size)[:2].tolist()
    if name == "time":
        ends = [str(values[n])[:13] for n in (low, high)]
        return f"--sel time={ends[0]}:{ends[1]}", array.sel(time=slice(*ends))
    choices = [
        (f"--isel {name}={low}:{high}", array.isel({name: slice(low, high)})),
        (f"--isel {name}=::-2", array.isel({name: slice(None, None, -2)})),
        (f"--isel {name}={some[0]},{some[1] - size}", array.isel({name: some})),
        (f"--isel {name}={low}", array.isel({name: low})),
        (f"--sel {name}={values[low]}", array.sel({name: values[low]})),
        (f"--sel {name}={values[low]},", array.sel({name: values[[low]]})),
        (f"--sel {name}={values[some[0]]},{values[some[1]]}", array.sel({name: values[some]})),
        (
            f"--sel {name}={values[low]}:{values[high]}",
            array.sel({name: slice(*values[[low, high]])}),
        ),
        (f"--sel {name}={values[high]}:", array.sel({name: slice(values[high], None)})),
    ]
    return choices[rng.integers(len(choices))]


@pytest.mark.ci("*25", "*50", "*75", "*00")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(300))
def test_selections_equal_xarrays(seed):
    rng = np.random.default_rng(seed)
    array = draw_array(rng)
    suffix = rng.choice(["nc", "h5"]) if array.dims[0] == "time" else "nc"
    save(f"a.{suffix}", u=array)
    options = []
    for name in rng.permutation(array.dims)[: rng.integers(1, 4)].tolist():
        option, array = draw_selection(rng, array, name)
        options.append(option)
    command(f"{COMMANDS[seed % 2]} a.{suffix} --feature u {' '.join(options)} --out data")
    origins = load_origins(Path("data"), load_manifest("data"))
    names = [name for name, _ in origins.dimensions.get("u", ())]
    np.testing.assert_array_equal(read("data")["u"], array.transpose("time", *names))
    for name in names:
        np.testing.assert_array_equal(origins.coordinates[name].values.values, array[name])


def numbered(steps, hours=6, start=0):
    """Return maps that hold the number of their time step."""
    steps = np.asarray(steps)
    grid = {"time": times(steps.max() + 1, hours)[steps], "lat": [0.0, 1.0], "lon": [0.0, 1, 2]}
    return xarray.DataArray(steps[:, None, None] + np.zeros((2, 3)), grid, list(grid))


def windows(folder):
    arrays = read(folder)
    return np.c_[arrays["u_past"][:, :, 0, 0], arrays["u"][:, 0, 0]].astype(int).tolist()


FORECAST = "--feature u --label u --frames 2 --ahead 1"


@pytest.mark.parametrize("name", COMMANDS)
def test_windows_across_missing_steps_are_counted_or_dropped(name, capfd):
    steps = np.delete(np.arange(60), [7, 8, 20])
    save("a.nc", u=numbered(steps))
    command(f"{name} a.nc {FORECAST} --rows-as-steps --out all")
    command(f"{name} a.nc {FORECAST} --out some")
    assert "skipped 4 of 55" in capfd.readouterr().err
    whole = [window for window in windows("all") if window[2] - window[0] == 2]
    assert windows("some") == whole and len(whole) == len(steps) - 6


@pytest.mark.parametrize(("holidays", "lost"), [([], 0), ([12], 2)])
def test_weekdays_keep_their_windows(holidays, lost):
    days = np.delete(np.flatnonzero(np.is_busday(times(70, 24).astype("M8[D]"))), holidays)
    save("a.nc", u=numbered(days, 24))
    command(f"index a.nc {FORECAST} --skip-gaps --out data")
    assert len(windows("data")) == len(days) - 2 - lost


@pytest.mark.parametrize("name", COMMANDS)
def test_empty_dates_are_left_out_with_their_windows(name):
    array = numbered(range(20))
    array[[5, 12]] = np.nan
    save("a.nc", u=array)
    command(f"{name} a.nc {FORECAST} --skip-empty --out data")
    expected = [[n, n + 1, n + 2] for n in range(18) if not {5, 12} & {n, n + 1, n + 2}]
    assert windows("data") == expected
    assert load_manifest("data").fields["u"].gaps is None


@pytest.mark.parametrize("name", COMMANDS)
def test_no_window_crosses_the_dates_of_a_split(name):
    array = numbered(range(100), 24)
    save("b2.nc", u=array[:45])
    save("b10.nc", u=array[45:])
    command(f"{name} 'b*.nc' {FORECAST} --sel time=2020-01-05: --split 2020-02,2020-03-10 --out d")
    for split, period in {"train": (4, 31), "validation": (31, 69), "test": (69, 100)}.items():
        assert windows(f"d/{split}") == [[n, n + 1, n + 2] for n in range(period[0], period[1] - 2)]


def test_a_table_is_selected_and_split_by_date():
    days = times(90, 24).astype("M8[D]")
    Path("a.csv").write_text(
        "day,x,y\n" + "".join(f"{d},{n}.5,{n}.0\n" for n, d in enumerate(days))
    )
    command("shard a.csv --label y --real-labels --sel day=:2020-02 --split 2020-02 --out data")
    assert read("data/test")["label"].ravel().tolist() == list(range(31, 60))


def test_files_out_of_order_are_sorted(capfd):
    for number in (2, 10):
        with h5py.File(f"out_{number}.h5", "w") as file:
            file["u"] = numbered(range(number, number + 8)).values
    command(f"index out_10.h5 out_2.h5 {FORECAST} --axes time,y,x --out a")
    command(f"index 'out_*.h5' {FORECAST} --axes time,y,x --out b")
    assert "warning" not in capfd.readouterr().err and windows("b")[0] == [2, 3, 4]
    assert windows("a") == windows("b")
    save("early.nc", u=numbered(range(5)))
    save("late.nc", u=numbered(range(5, 9)))
    command(f"index late.nc early.nc {FORECAST} --out c")
    assert "note: late.nc" in capfd.readouterr().err


@pytest.mark.ci("*-index")
@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize("suffix", ["nc", "h5"])
def test_paired_files_may_use_one_name(name, suffix):
    array = numbered(range(8))
    for number, part in enumerate((array[:5], array[5:])):
        save(f"x{number}.{suffix}", u=part)
        save(f"y{number}.{suffix}", u=-part)
    pairs = f"x0.{suffix} x1.{suffix} --label-files 'y*.{suffix}'"
    command(f"{name} {pairs} --feature u --label u --isel u_label:lon=1: --out data")
    np.testing.assert_array_equal(read("data")["u"], array)
    np.testing.assert_array_equal(read("data")["u_label"], -array[:, :, 1:])
    pairs = f"x1.{suffix} x0.{suffix} --label-files 'y*.{suffix}'"
    command(f"{name} {pairs} --feature u --label u --by-position --out other", 1)
    command(f"{name} {pairs} --feature u --label u --out other")
    np.testing.assert_array_equal(read("other")["u_label"], -read("other")["u"])


def test_channels_are_selected_by_name():
    array = numbered(range(4)).expand_dims(channel=["u10", "v10", "t2m"], axis=1) * [
        [[1]],
        [[2]],
        [[3]],
    ]
    save("a.nc", u=array)
    command("index a.nc --feature u --sel channel=t2m,u10 --out data")
    np.testing.assert_array_equal(read("data")["u"], array.sel(channel=["t2m", "u10"]))


@pytest.mark.parametrize(
    ("option", "listed"),
    [
        ("--sel height=2", "lat: 2"),
        ("--sel lon=7", "0, 1, 2"),
        ("--isel lon=3", "0, 1, 2"),
        ("--sel lon=2:0", "0, 1, 2"),
        ("--sel lon=east", "0, 1, 2"),
        ("--sel v:lon=1", "lon: 3"),
        ("--sel time=2021", "2020-01-01T06:00"),
        ("--split 2021", "2020-01-01T06:00"),
    ],
)
def test_a_bad_selection_lists_what_the_file_has(option, listed, capfd):
    save("a.nc", u=numbered(range(4)))
    command(f"index a.nc --feature u {option} --out data", 1)
    assert listed in capfd.readouterr().err


@pytest.mark.slow
def test_predict_remembers_the_selection():
    pytest.importorskip("torch")
    array = numbered(range(8)).expand_dims(level=[850, 500, 50], axis=1)
    array = array + array.level + array.lon
    save("a.nc", u=array)
    options = "--sel level=50,850 --isel lon=1: --sel time=2020-01-01"
    command(f"index a.nc --feature u --label u --frames 1 --ahead 1 {options} --out data")
    train(more='data.layout = "axes"')
    expected = array.sel(level=[50, 850]).isel(lon=slice(1, None))
    save("turned.nc", u=array[:, ::-1])
    save("selected.nc", u=expected)
    for name in ("a", "turned", "selected"):
        command(f"predict run {name}.nc --out out-{name}.nc")
        actual = load(f"out-{name}.nc").value_u
        np.testing.assert_allclose(actual, expected, rtol=1e-6)
        assert actual.level.values.tolist() == [50, 850] and actual.lon.values.tolist() == [1, 2]
