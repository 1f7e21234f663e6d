"""New input with other units, time steps, categories or stations stops, and each remedy works."""

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import xarray

import mpidl
from mpidl.cli.main import main
from mpidl.errors import ConfigError, DataError
from tests.support.raising import raises

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_tmp_path")]


@pytest.fixture
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(line):
    assert main(shlex.split(line)) == 0


def refuse(line, capfd):
    capfd.readouterr()
    assert main(shlex.split(line)) == 1
    assert not list(Path().glob("wrong*"))
    return capfd.readouterr().err


def train(line):
    run(f"shard {line} --out data")
    Path("run.toml").write_text(
        'data.train = "data"\nmodel.name = "mlp"\n'
        'train = { epochs = 1, global_batch = 10, output = "run" }\n'
    )
    run("train run.toml")


def predict(arguments):
    run(f"predict run {arguments} --out p.npz --overwrite")
    return np.load("p.npz")["value"]


def write_series(name, unit="hPa", hours=1, cell="{}"):
    times = pd.date_range("2024", periods=40, freq=f"{hours}h")
    rows = [f"{time},{cell.format(n % 7 + 0.5)},{n % 5}.5\n" for n, time in enumerate(times)]
    Path(name).write_text("".join(["time,p,load\n", f"UTC,{unit},N\n" if unit else "", *rows]))


def make_soils():
    random = np.random.default_rng(0)
    table = pd.DataFrame({"depth": random.uniform(5, 20, 40).round(2), "load": random.random(40)})
    return table.assign(soil=random.choice(["clay", "loam", "sand"], 40))


def test_units_and_steps_of_a_table(capfd):
    write_series("a.csv")
    train("a.csv --label load --frames 3 --ahead 1")
    expected = predict("a.csv")
    write_series("equal.csv", "mbar")
    np.testing.assert_array_equal(predict("equal.csv"), expected)
    write_series("spelled.csv", "mb")
    write_series("cells.csv", "", cell="{} psi")
    write_series("steps.csv", hours=6)
    for name, cause in {"spelled": "'mb'", "cells": "'psi'", "steps": "time step"}.items():
        run(f"shard {name}.csv --label load --frames 3 --ahead 1 --out {name}")
        assert cause in refuse(f"evaluate run --data {name}", capfd)
        assert cause in refuse(f"shard {name}.csv --like data --out wrong", capfd)
        error = refuse(f"predict run {name}.csv --out wrong.npz", capfd)
        option = re.search(r"--same-unit \S+|--by-position", error)[0]
        np.testing.assert_array_equal(predict(f"{name}.csv {option}"), expected)
    run("shard spelled.csv --like data --same-unit mb=hPa --out confirmed")
    run("evaluate run --data confirmed")


def test_units_of_the_files_of_one_command(capfd):
    write_series("a.csv", "")
    write_series("b.csv", "hPa")
    write_series("c.csv", "mb")
    line = "shard a.csv b.csv c.csv --label load"
    assert "--same-unit mb=hPa" in refuse(f"{line} --out wrong", capfd)
    run(f"{line} --same-unit mb=hPa --out data")


@pytest.mark.parametrize("suffix", ["nc", "h5"])
def test_units_and_stations_of_arrays(suffix, capfd):
    values = np.random.default_rng(0).normal(size=(20, 3))
    axes = {"time": np.arange(20), "station": ["Bern", "Graz", "Ulm"]}
    x = xarray.DataArray(values, axes, attrs={"units": "m/s"})

    def save(name, array):
        data = xarray.Dataset({"x": array, "y": ("time", values[:, 0])})
        data.to_netcdf(path := f"{name}.{suffix}", engine="h5netcdf")
        return path

    equal = save("equal", x.assign_attrs(units="m s-1"))
    train(f"{save('a', x)} {equal} --feature x --label y")
    expected = predict(f"a.{suffix}")
    np.testing.assert_array_equal(predict(equal), expected)
    others = {
        "m/sek": x.assign_attrs(units="m/sek"),
        "Linz": x.assign_coords(station=["Bern", "Linz", "Ulm"]),
    }
    for cause, other in others.items():
        path = save(f"other{len(cause)}", other)
        for line in ("evaluate run --data", "shard --like data --out wrong"):
            assert cause in refuse(f"{line} {path}", capfd)
        assert cause in refuse(f"predict run a.{suffix} {path} --out wrong.npz", capfd)
        error = refuse(f"predict run {path} --out wrong.npz", capfd)
        option = re.search(r"--same-unit \S+|--by-position", error)[0]
        np.testing.assert_array_equal(predict(f"{path} {option}"), expected)
        for model in (mpidl.load("run"), mpidl.load_model("run")):
            with raises(DataError, match=cause):
                model.predict(other)
    with raises(DataError, match="km/h"):
        mpidl.load("run").fit(x.assign_attrs(units="km/h"), values[:, 0], epochs=1)


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_bad_rows_are_listed_and_omitted(suffix, capfd):
    table = make_soils()
    table.to_csv("a.csv", index=False)
    train("a.csv --label load")
    expected = predict("a.csv")
    bad = {0: ("soil", "peat"), 7: ("depth", "deep"), 8: ("depth", None), 39: ("soil", None)}
    for rows in ([0], [7], [8], list(bad)):
        new = table.astype({"depth": str}).astype(object)
        for row in rows:
            new.loc[row, bad[row][0]] = bad[row][1]
        getattr(new, f"to_{suffix}")(path := f"new.{suffix}", index=False)
        assert "--errors FILE" in refuse(f"predict run {path} --out wrong.csv", capfd)
    run(f"predict run {path} --errors bad.jsonl --out good.csv")
    listed = Path("bad.jsonl").read_text().splitlines()
    assert [json.loads(line)["sample"] for line in listed] == list(bad)
    assert "'peat'" in listed[0] and "'deep'" in listed[1]
    good = pd.read_csv("good.csv", index_col="sample").iloc[:, 0]
    assert good.index.tolist() == [row for row in range(40) if row not in bad]
    np.testing.assert_allclose(good, expected.ravel()[good.index], rtol=1e-4)
    run(f"predict run {path} --errors joined.jsonl --join --out joined.csv")
    capfd.readouterr()
    run(f"evaluate run --data {path} --errors scored.jsonl --json")
    assert json.loads(capfd.readouterr().out)["samples"] == 36


def test_a_bad_step_costs_only_its_windows():
    write_series("a.csv")
    train("a.csv --label load --frames 3 --ahead 1")
    Path("new.csv").write_text(Path("a.csv").read_text().replace("10:00:00,3.5", "10:00:00,ERR"))
    run("predict run new.csv --errors bad.jsonl --out good.csv")
    listed = Path("bad.jsonl").read_text().splitlines()
    assert len(listed) == 3 and all("line 13 has 'ERR'" in line for line in listed)


@pytest.mark.parametrize("imputes", [False, True])
def test_unknown_categories_at_each_entrance(imputes, capfd):
    make_soils().to_csv("a.csv", index=False)
    train("a.csv --label load" + " --missing mean" * imputes)
    new = pd.DataFrame({"depth": 10.0, "soil": ["clay", "Clay ", "peat", None], "load": 0.5})
    new[: 3 + imputes].to_csv("new.csv", index=False)
    functions = mpidl.load("run").predict, mpidl.load_model("run")
    for function in functions:
        first, second = function(new[:2])
        np.testing.assert_allclose(first, second)
    if imputes:
        for values in (predict("new.csv"), *(function(new) for function in functions)):
            np.testing.assert_allclose(values[2], values[3])
        return
    assert "line 4 has 'peat'" in refuse("shard new.csv --like data --out wrong", capfd)
    for function in functions:
        with raises(DataError, match="peat"):
            function(new[:3])
    make_soils().replace("loam", "peat").to_csv("other.csv", index=False)
    with raises(DataError, match="peat"):
        mpidl.load("run").fit("other.csv", "load", epochs=1)


def test_an_instance_would_lose_its_gradient_hook():
    torch = pytest.importorskip("torch")
    module = torch.nn.Linear(3, 1)
    x = np.random.default_rng(0).normal(size=(20, 3)).astype(np.float32)
    handle = module.weight.register_hook(torch.zeros_like)
    with raises(ConfigError, match="gradient hook"):
        mpidl.fit(x, x[:, 0], model=module, epochs=1, output="hooked")
    handle.remove()
    for output in ("first", "second"):
        mpidl.fit(x, x[:, 0], model=module, epochs=1, output=output)
