"""Ordinary files are read as pandas reads them; doubtful files and ignored options are errors."""

import gzip
import re
import zipfile
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.data.schema.missing import find_mark
from tests.support.commands import configure
from tests.support.data.opened import read_all

pandas = pytest.importorskip("pandas")
xarray = pytest.importorskip("xarray")
X = np.random.default_rng(0).normal(size=(24, 2)).astype("f4")
TABLE = pandas.DataFrame({"a": X[:, 0], "y": X[:, 1]})


def write_words(name, words):
    table = pandas.DataFrame(
        {"a": X[:, 0], "kind": np.resize(words, 24), "y": np.resize(words, 24)}
    )
    table.to_csv(name, index=False) if name.endswith("csv") else table.to_parquet(name)


def train(shell):
    shell(f"train {configure(Path.cwd())} --set train.global_batch=4 --set train.epochs=1")


@pytest.mark.parametrize(
    ("name", "words", "count"),
    [
        ("t.csv", ["none", "mild", "severe"], 3),
        ("t.csv", ["Na", "K", "Ca"], 3),
        ("t.csv", ["Yes", "no", "yes", "No"], 2),
        ("t.csv", ["2seater", "van", "compact"], 3),
        ("t.csv", ["A", "A-", "B"], 3),
        ("t.parquet", ["NA", "None", "EU"], 3),
    ],
)
def test_ordinary_words_are_categories(shell, name, words, count):
    write_words(name, words)
    shell(f"shard {name} --label y --out data")
    stored = read_all("data")
    np.testing.assert_array_equal(stored["features"][:, 1:], np.eye(count)[stored["label"]])


def test_a_model_takes_a_file_whose_only_category_is_none(shell):
    write_words("t.csv", ["none", "mild", "severe"])
    write_words("new.csv", ["none"])
    shell("shard t.csv --label y --out data")
    train(shell)
    shell("predict run new.csv --metrics --out p.csv")


@pytest.mark.parametrize(("rule", "count"), [("anycase", 2), ("exactcase", 3)])
def test_other_separators_need_a_decision(shell, rule, count):
    write_words("t.csv", ["site A", "site_A", "site B"])
    command = "shard t.csv --feature a --label y --out data"
    shell(f"{command} {re.search(f'--read y={rule}', shell(command, fails=True))[0]}")
    assert len(set(read_all("data")["label"])) == count


@pytest.mark.parametrize(
    ("others", "mark", "is_data"),
    [
        ([1e17, 1e18, 1e19], 1e20, True),
        ([0, -10, -20, -50], -200, True),
        ([1, 5, 10], 99, True),
        (range(1, 11), 99, False),
        ([1, 2], 999, False),
        ([280, 290, 300], 1e20, False),
        ([-25, -10, 5], -99, False),
    ],
)
def test_the_end_of_a_sweep_is_no_sentinel(others, mark, is_data):
    assert (find_mark([mark], min(others), max(others), others) is None) == is_data


def write_titled(name):
    Path(name).write_text("Results of the second try\n" + TABLE.to_csv(index=False))


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("t.json", lambda name: TABLE.to_json(name, orient="records", indent=2)),
        ("table", lambda name: TABLE.to_csv(name, index=False, sep=" ")),
        ("t.txt", write_titled),
    ],
)
def test_tables_in_other_forms(shell, name, write):
    write(name)
    shell(f"look {name}")
    shell(f"shard {name} --out data")
    stored = read_all("data")
    np.testing.assert_allclose(np.c_[stored["features"], stored["label"]], X, rtol=1e-6)


def test_a_deeply_nested_json_array_is_rejected(shell):
    Path("t.json").write_text("[" * 100_000 + "]" * 100_000)
    shell("look t.json", fails=True)


def test_a_structured_array_has_a_field_for_each_member(shell):
    np.savez("t.npz", table=TABLE.to_records(index=False))
    shell("shard t.npz --out data")
    np.testing.assert_equal(read_all("data"), {"a": X[:, 0], "y": X[:, 1]})


def test_names_in_single_quotes_and_an_empty_label(shell):
    TABLE.set_axis(["'a'", "'b'"], axis=1).assign(Class="").to_csv("t.csv", index=False)
    shell("look t.csv")
    shell("shard t.csv --label b --out data")
    assert "no values" in shell("shard t.csv --label Class --out other", fails=True)


def test_an_unnamed_array_may_have_any_length(shell):
    np.savez("t.npz", a=X, b=X[:, 0], axis=np.arange(5.0))
    shell("shard t.npz --feature a --label b --out data")
    train(shell)
    shell("predict run t.npz --out p.npz")
    shell("shard t.npz --feature a --label axis --out other", fails=True)


def test_a_lone_variable_is_forecast_from_its_past_and_not_from_time_bounds(shell):
    bounds = np.c_[np.arange(24.0), np.arange(24.0) + 1]
    xarray.Dataset({"u": (("time", "x"), X), "time_bnds": (("time", "nv"), bounds)}).to_netcdf(
        "t.nc"
    )
    assert "--label" in shell("shard t.nc --frames 1 --ahead 2 --out data", fails=True)
    shell("shard t.nc --label u --frames 1 --ahead 2 --out data")
    np.testing.assert_equal(read_all("data"), {"u": X[2:], "u_past": X[:-2, None]})


def test_a_forecast_starts_from_single_states(shell):
    runs = np.random.default_rng(0).random((4, 6, 8), "f4")
    np.savez("runs.npz", u=runs)
    np.savez("start.npz", u=runs[:, :1])
    shell("shard runs.npz --label u --axes sample,time,x --frames 1 --ahead 1 --out data")
    train(shell)
    for name in "runs", "start":
        shell(f"predict run {name}.npz --out {name}.out.npz")
    whole, first = (np.load(f"{name}.out.npz")["value"] for name in ("runs", "start"))
    np.testing.assert_allclose(first, whole[::6], atol=1e-6)


@pytest.mark.parametrize(
    "option",
    [
        *("--skip-gaps", "--rows-as-steps", "--seed 1", "--split-names a,b", "--key a"),
        *("--skip-unmatched", "--read a=date", "--rename a=b", "--read a=time"),
    ],
)
def test_an_option_that_would_be_ignored_is_an_error(shell, option):
    np.savez("t.npz", **TABLE)
    assert "no effect" in shell(f"shard t.npz {option} --out data", fails=True)


@pytest.mark.ci
@pytest.mark.parametrize("command", ["evaluate run", "quantize run --overwrite --out q.h5"])
def test_commands_take_patterns_and_lists(shell, mpidl, command):
    TABLE[:9].to_csv("1.csv", index=False)
    TABLE[9:].to_csv("2.csv", index=False)
    shell("shard '*.csv' --out data")
    train(shell)
    losses = set()
    for data in "data", "*.csv", "1.csv 2.csv", "--data 1.csv 2.csv":
        output = mpidl(*f"{command} {data} --json".split())[1]
        losses.add(round(float(re.search(r"""loss['"]: ([\d.]+)""", str(output))[1]), 4))
    assert len(losses) == 1


def test_maps_in_a_folder_with_one_picture(shell):
    Path("runs").mkdir()
    Path("runs/overview.png").touch()
    for number in range(3):
        with h5py.File(f"runs/{number}.h5", "w") as file:
            file["u"] = np.random.default_rng(number).random((16, 16))
    assert "--sample-per file" in shell("shard runs --out data", fails=True)
    shell("shard runs --sample-per file --out data")
    assert len(Reader("data")) == 3


def test_the_coordinate_y_is_no_label_without_an_option(shell):
    with h5py.File("t.h5", "w") as file:
        file.update(x=np.linspace(0, 1, 24), y=np.linspace(2, 3, 24), u=X)
    assert "--label" in shell("shard t.h5 --out data", fails=True)
    shell("shard t.h5 --label y --out data")


@pytest.mark.parametrize("kind", ["zip", "gzip", "GRIB", "web page"])
def test_a_download_with_the_wrong_suffix_is_named(shell, kind):
    with zipfile.ZipFile("t.nc", "w") as archive:
        archive.writestr("part.nc", "")
    others = {"gzip": gzip.compress(b"a"), "GRIB": b"GRIB\0\0", "web page": b"<!DOCTYPE html>"}
    if kind in others:
        Path("t.nc").write_bytes(others[kind])
    assert kind in shell("shard t.nc --out data", fails=True)
