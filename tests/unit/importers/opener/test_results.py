"""What the function of --open may return, and the errors for everything else."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.opener.conversion import convert_array, convert_dataset
from mpidl.importers.opener.spool import CHUNK_BYTES, open_spool
from tests.support.commands import configure
from tests.support.data.opened import read_all
from tests.support.raising import raises

xarray = pytest.importorskip("xarray")
HEAD = """import numpy as np, pandas as pd, xarray as xr
def read(path):
    n = int(path.name); x = np.arange(4.0) + 10 * n; d = {"x": x, "y": -x}
    grid = xr.Dataset({k: (("j", "i"), v.reshape(2, 2)) for k, v in d.items()})
"""
X = np.add.outer([0, 10, 20], np.arange(4.0)).ravel()


def shard(shell, line, options="", fails=False):
    Path("readers.py").write_text(f"{HEAD}    {line}\n")
    for name in "012":
        Path(name).touch()
    return shell(f"shard 0 1 2 --open readers.py:read --out data {options}", fails)


@pytest.mark.parametrize(
    "line",
    [
        "return grid.stack(column=('j', 'i'))",
        "return grid.stack(sample=('j', 'i'), create_index=False)",
        "return grid.expand_dims(time=1).stack(sample=('j', 'i'))",
        "yield from (grid.isel(j=j).rename(i='sample') for j in (0, 1))",
        "return {'x': x.astype('>f4' if n else 'i2'), 'y': list(-x)}",
        "return pd.DataFrame({'x': x.astype('>f4' if n else 'i2'), 'y': 0.5 - x})",
    ],
)
def test_results_are_concatenated(shell, line):
    shard(shell, line, "--feature x --label y --split 0.7,0.3 --group file")
    train, test = (read_all(f"data/{split}") for split in ("train", "test"))
    name = "x" if "x" in train else "features"
    assert len(test[name]) == 4 and np.ptp(test[name]) == 3
    np.testing.assert_array_equal(np.sort(np.r_[train[name].ravel(), test[name].ravel()]), X)


@pytest.mark.parametrize("result", ["d", "xr.Dataset({k: ('n', v) for k, v in d.items()})"])
def test_masked_values_are_missing(shell, result):
    line = f"d['x'] = np.ma.masked_equal(x.astype(int), 10 * n + 1); return {result}"
    assert "--missing mean" in shard(shell, line, "--feature x", fails=True)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("return {'x': x + 1 // (n - 1)}", "ZeroDivisionError"),
        ("yield d; n == 1 and __import__('sys').exit(0)", "SystemExit"),
        ("return None if n == 1 else d", "got None"),
        ("yield d; yield grid.x if n == 1 else d", "line 5) must give"),
        ("yield from [d] * (n != 1)", "no result"),
        ("return {} if n == 1 else d", "no variables"),
        ("return grid if n == 1 else d", "is a Dataset"),
        ("return {'x': [print] * 4} if n == 1 else d", "numbers or strings"),
        ("return d | {'x': np.ones((4, 1 + n % 2))}", "shape (2,)"),
        ("yield d; yield {'x': x} if n == 1 else d", "lacks y"),
        ("return {'x': x, 'z': x} if n == 1 else d", "lacks y and adds z"),
        ("return {'a': x, 'z': x} if n == 1 else d", "lacks x, y"),
        ("return grid.assign(z=grid.x) if n == 1 else grid", "adds z"),
        ("return pd.DataFrame({'y': x} if n == 1 else d)", "lacks x"),
    ],
)
def test_an_error_names_the_file_and_the_line(shell, line, expected):
    message = shard(shell, line, "--feature x --label y --missing mean", fails=True)
    assert expected in message and " 1: " in message and "readers.py, line" in message
    assert not list(Path().glob("data*"))


@pytest.mark.parametrize("option", ["--arg level=1", "--format csv", "--separator tab", "--open x"])
def test_an_option_that_cannot_apply(shell, option):
    assert option.split()[0] in shard(shell, "return d", option, fails=True)


def test_an_existing_output_is_reported_before_the_function_runs(shell):
    Path("data/earlier").mkdir(parents=True)
    assert "exists already" in shard(shell, "raise ValueError", fails=True)


def test_files_with_different_variables_are_merged(shell):
    shard(shell, "return {'abc'[n]: x}", "--label c")
    np.testing.assert_equal(read_all("data"), dict(zip("abc", X.reshape(3, 4), strict=True)))


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("return grid.assign_coords(time=-n)", "--read time=time"),
        ("return {'x': x[:1], 'time': [-n]}", "--read time=time"),
        (
            "return grid.expand_dims(Time=[-n]).stack(sample=('Time', 'j', 'i'))",
            "--read Time=time --read j=series --read i=series",
        ),
    ],
)
def test_a_time_that_does_not_order_the_steps(shell, line, options):
    windows = "--feature x --label x --frames 1 --ahead 1 --overwrite"
    assert options.split()[1] in shard(shell, line, windows, fails=True)
    shard(shell, line, f"{windows} {options}")
    stored = read_all("data")
    np.testing.assert_array_equal(stored["x_past"].ravel() - 10, stored["x"].ravel())
    shell(f"train {configure(Path.cwd())} --set train.global_batch=2")
    assert "does not increase" not in shell("predict run 0 1 2 --out p.npz")
    assert set(np.load("p.npz")["source_time"]) == {-1, 0, 1}


def test_an_outdated_encoding_does_not_round_values():
    dataset = xarray.Dataset({"u": ("n", [0.5, 1.0], {"valid_range": np.int16([1, 9])})})
    dataset.u.encoding.update(dtype="int16", scale_factor=0.5)
    assert convert_dataset(dataset).u.values.tolist() == [1, 2]
    dataset.u.values[0] = 0.3
    converted = convert_dataset(dataset).u
    assert converted.values.tolist() == [0.3, 1.0] and not converted.attrs


@pytest.mark.parametrize("calendar", ["standard", "360_day"])
def test_decoded_times_keep_their_dates(calendar):
    times = xarray.date_range("2001-02-27", periods=5, freq="25h", calendar=calendar)
    converted = convert_dataset(xarray.Dataset(coords={"time": times}))
    np.testing.assert_array_equal(xarray.decode_cf(converted).time, times)


@pytest.mark.parametrize("encrypts", [False, True])
def test_the_spool_returns_its_arrays(tmp_path, rng, encrypts):
    arrays = [rng.random(shape) for shape in ((3,), (), (0, 2), (CHUNK_BYTES // 16 + 1, 3))]
    with open_spool(tmp_path / "out", None, encrypts=encrypts) as spool:
        places = [spool.write("u", array.T) for array in arrays]
        for place, array in zip(places, arrays, strict=True):
            np.testing.assert_array_equal(spool.read(place), array.T, strict=True)
        (file,) = spool.folder.iterdir()
        assert (arrays[0].tobytes() in file.read_bytes()) != encrypts
        if encrypts:
            file.write_bytes(bytes(100))
            with raises(DataError, match="damaged"):
                spool.read(places[0])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("pd.array([1, None, 3, 4], 'Int64')", [1, np.nan, 3, 4]),
        ("pd.array([1.5, None, 3, 4], 'double[pyarrow]')", [1.5, np.nan, 3, 4]),
        ("pd.array([True, None, False, True], 'boolean')", [1, np.nan, 0, 1]),
        ("pd.DataFrame({'a': [1, None, 3, 4]}, dtype='Int8')", [1, np.nan, 3, 4]),
    ],
)
@pytest.mark.parametrize("wrap", ["", "pd.Series"])
def test_nullable_values_in_a_dict(shell, column, expected, wrap):
    wrap = "" if "DataFrame" in column else wrap
    shard(shell, f"return d | {{'x': {wrap}({column})}}", "--feature x --missing mean")
    np.testing.assert_array_equal(read_all("data")["x"].ravel(), expected * 3)


def test_other_pandas_values_become_plain_arrays():
    pandas = pytest.importorskip("pandas")
    times = pandas.Series(["2024-01-01 01:00", None], dtype="datetime64[ns, Europe/Berlin]")
    np.testing.assert_array_equal(convert_array(times, "t"), np.array(["2024", "NaT"], "M8[D]"))
    assert convert_array(pandas.array(["a", None], "string"), "s").tolist() == ["a", ""]
    assert convert_array(pandas.cut([1, 9], [0, 5]), "bins").tolist() == ["0 to 5", ""]


def test_large_unsigned_integers_stay_positive(shell):
    line = "return pd.DataFrame(d | {'x': x.astype('u8') + np.uint64(2**63) if n else %s})"
    shard(shell, line % "x.astype(int)")
    assert read_all("data")["features"].min() == 0
    shard(shell, line % "-x.astype(int)", "--overwrite")
    assert read_all("data")["features"].min() == -3


def test_periods_are_dates(shell):
    line = "return pd.DataFrame(d | {'date': pd.period_range(str(2000 + n), periods=4, freq='Q')})"
    shard(shell, line, "--label y --frames 1 --split 2002")
    np.testing.assert_array_equal(read_all("data/test")["features"].ravel(), X[8:])


def test_an_empty_folder_is_filled_and_keeps_its_mode(shell):
    Path("data").mkdir(0o700)
    shard(shell, "return d", "--feature x --label y")
    assert Path("data").stat().st_mode & 0o777 == 0o700
    np.testing.assert_array_equal(np.sort(read_all("data")["x"].ravel()), X)
