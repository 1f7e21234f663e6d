"""Errors about samples name their file, and their remedies work as printed."""

import re
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl import load_model
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import ShapeError
from tests.support.commands import configure
from tests.support.data.opened import read_all
from tests.support.raising import raises


def write_runs(change, names=("x", "y"), prefix="run"):
    """Write three files; `change` edits the arrays of the last."""
    rng = np.random.default_rng(0)
    for number in range(3):
        arrays = {name: rng.uniform(8, 12, (10, 4)) for name in names}
        if number == 2:
            change(arrays)
        with h5py.File(f"{prefix}{number}.h5", "w") as file:
            file.update(arrays)


@pytest.mark.parametrize(("name", "effect"), [("x", "imputed"), ("y", "loss ignores")])
def test_a_sentinel_is_declared_in_one_step(shell, name, effect):
    write_runs(lambda arrays: arrays[name][4].put(1, 1e30))
    command = "shard run0.h5 run1.h5 run2.h5 --feature x --label y --overwrite --out data"
    options = re.search(r"add (--missing-value .*? mean)", shell(command, fails=True))[1]
    shell(f"{command} {options}")
    assert np.argwhere(np.isnan(read_all("data")[name])).tolist() == [[24, 1]]
    message = shell(f"{command} {options.partition(' --missing ')[0]}", fails=True)
    assert f"run2.h5: field '{name}' of sample 4 " in message and effect in message


@pytest.mark.parametrize(
    "files",
    [
        "x0.h5 x1.h5 x2.h5 --label-files y?.h5",
        "x0.h5 x1.h5 x2.h5 y0.h5 y1.h5 y2.h5 --shuffle",
        "x0.h5 x1.h5 x2.h5 --label-files y?.h5 --split 0.5,0.5",
    ],
)
def test_an_error_names_the_file_of_its_field(shell, files):
    write_runs(lambda arrays: None, ["x"], "x")
    write_runs(lambda arrays: arrays["y"][7].put(0, np.nan), ["y"], "y")
    command = f"shard {files} --feature x --label y --out data"
    message = shell(command, fails=True)
    assert "y2.h5: field 'y' of sample 7 " in message
    shell(f"{command} " + re.search(r"add (--[a-z ]+),", message)[1])


def test_a_label_that_is_no_class_names_its_file(shell):
    for number, labels in enumerate(([0.0, 1.0, 1.0], [0.0, 0.5, 1.0])):
        with h5py.File(f"{number}.h5", "w") as file:
            file.update(x=np.eye(3), y=labels)
    message = shell("shard 0.h5 1.h5 --label y --read y=class --out data", fails=True)
    assert ", 1.h5: 'y' of sample 1 " in message


@pytest.mark.parametrize("report", ["report {row} of the station", "{weather}"])
@pytest.mark.parametrize("stations", [1, 2])
def test_repeated_times_are_dropped_as_advised(shell, report, stations):
    pytest.importorskip("pandas")
    lines = ["time,station,volume,report"]
    for time in range(120):
        for station in range(stations):
            for weather in ["rain", "mist"][: 1 + (time % 10 == 3)]:
                text = report.format(row=len(lines), weather=weather)
                lines.append(f"{time},{station},{time + station}.5,{text}")
    Path("a.csv").write_text("\n".join(lines))
    command = "shard a.csv --feature time --label volume --frames 3 --ahead 1 --overwrite --out d"
    command += " --read station=series" * (stations > 1)
    call = re.search(r"call (\S+\(.*?\)) in a function", shell(command, fails=True))[1]
    function = f"import pandas\ndef read(path):\n    return pandas.read_csv(path).{call}\n"
    Path("readers.py").write_text(function)
    assert "warning" not in shell(f"{command} --open readers.py:read")
    assert len(read_all("d")["label"]) == 117 * stations


def test_a_measurement_that_is_named_like_an_id(shell):
    values = np.random.default_rng(0).normal(size=(30, 3))
    np.savetxt("a.csv", values, "%.4f", ",", header="a,glcm_Id,y", comments="")
    shell("shard a.csv --out data")
    np.testing.assert_allclose(read_all("data")["features"], values[:, :2], atol=1e-4)


def test_levels_before_the_grid(shell):
    xarray = pytest.importorskip("xarray")
    values = np.random.default_rng(0).random((8, 3, 4, 6), "f4")
    variable = ("time", "lev", "y", "x"), values
    xarray.Dataset(dict.fromkeys(["q", "p", "unused"], variable)).to_netcdf("a.nc")
    shell("shard a.nc --feature q --label p --out data")
    config = configure(Path.cwd(), "unet")
    shell(f"train {config} --set train.global_batch=4")
    assert "unused" not in shell("predict run a.nc --out p.npz")
    model = load_model("run")
    with raises(ShapeError, column="q", match=re.escape("x.transpose(0, 2, 3, 1)")):
        model(values)
    actual = model(values.transpose(0, 2, 3, 1))
    np.testing.assert_allclose(actual, np.load("p.npz")["value"], atol=1e-5)


def write_series(name, suffix, restarts=True):
    """Write four runs of 30 steps, whose winds differ by 100. Return the files."""
    steps = np.arange(30)
    for run in range(4):
        times = (steps + 30 * run * (not restarts)) / 10
        columns = {name: times, "wind": 100 * run + 0.5 + np.cos(steps), "load": np.sin(steps)}
        if suffix == "h5":
            with h5py.File(f"{run}.h5", "w") as file:
                file.update(columns)
        else:
            rows = np.column_stack([*columns.values()])
            np.savetxt(f"{run}.csv", rows, "%.4f", ",", header=",".join(columns), comments="")
    return " ".join(f"{run}.{suffix}" for run in range(4))


def count_joined(folder):
    windows = next(array for array in read_all(folder).values() if array.ndim > 1)
    return np.count_nonzero(np.ptp(windows.reshape(len(windows), -1), axis=1) > 50)


WINDOWS = "--feature wind --label load --frames 5 --overwrite --out data"


@pytest.mark.parametrize(
    ("name", "suffix"),
    [
        *[(name, "csv") for name in ("Time_[s]", "t/ms", "simTime", "time_fs", "Step No.")],
        ("Time_s", "h5"),
    ],
)
def test_a_time_that_restarts_in_each_file(shell, name, suffix):
    command = f"shard {write_series(name, suffix)} {WINDOWS}"
    assert "warning" not in shell(command)
    assert count_joined("data") == 0 and load_manifest("data").samples == 4 * 26
    write_series(name, suffix, restarts=False)
    shell(command)
    assert count_joined("data") == 12


def test_the_hour_of_consecutive_days_is_no_restart(shell):
    for day in (1, 2, 3):
        rows = (f"2020-01-0{day} {h:02}:00,{h},{h}.5,{day}.5\n" for h in range(24))
        Path(f"{day}.csv").write_text("date,hour,wind,load\n" + "".join(rows))
    assert "starts again" not in shell(f"shard 1.csv 2.csv 3.csv {WINDOWS}")


def test_a_prediction_joins_no_runs(shell):
    files = write_series("Time_[s]", "csv")
    shell(f"shard {files} {WINDOWS}")
    shell(f"train {configure(Path.cwd())} --set train.global_batch=4")
    shell(f"predict run {files} --out p.npz")
    assert len(np.load("p.npz")["value"]) == 4 * 26


@pytest.mark.parametrize("option", ["", "--rows-as-steps"])
def test_no_window_crosses_a_group(shell, option):
    shell(f"shard {write_series('angle', 'csv')} {WINDOWS} --split 0.75,0.25 --group file {option}")
    assert count_joined("data/train") == 0
