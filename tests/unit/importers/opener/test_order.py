"""Doubtful orders and pairings are resolved or refused, with a remedy."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import h5py
from tests.support.commands import configure
from tests.support.data.opened import read_all

xarray = pytest.importorskip("xarray")
NOTATIONS = {
    "underscore": lambda step: f"{step * 0.05:.17g}".replace(".", "_"),
    "letter": lambda step: f"t{step / 4}".replace(".", "p"),
    "exponent": lambda step: f"{step / 8:.3E}",
    "shortest": lambda step: f"t={step * 1e-5:g}",
    "sign": lambda step: f"t{step - 5}",
}


def write_steps(name, unit="group"):
    for step in range(1, 25):
        is_group = unit == "group"
        with h5py.File("a.h5" if is_group else f"a_{name(step)}.h5", "a") as file:
            file[f"u/{name(step)}" if is_group else "u"] = np.full((5, 1), step + 0.5)
    array = "u/*" if unit == "group" else "u"
    return (
        f"shard a*.h5 --feature {array} --label {array} --frames 1 --ahead 1 --overwrite --out data"
    )


@pytest.mark.parametrize("unit", ["group", pytest.param("file", marks=pytest.mark.ci)])
@pytest.mark.parametrize("notation", NOTATIONS)
def test_steps_that_are_named_by_their_time(shell, notation, unit):
    command = f"{write_steps(NOTATIONS[notation], unit)} --sample-per {unit}"
    for option in "", "--read name=time":
        assert "warning" not in shell(f"{command} {option}")
        np.testing.assert_array_equal(read_all("data")["u"][:, 0, 0], np.arange(2, 25) + 0.5)


def test_a_model_sorts_new_steps_by_their_names(shell):
    shell(f"{write_steps(NOTATIONS['letter'])} --sample-per group --read name=time")
    shell(f"train {configure(Path.cwd())}")
    shell("predict run a.h5 --out p.npz")
    np.testing.assert_array_equal(sorted(np.load("p.npz")["source_time"]), np.arange(2, 26) / 4)


@pytest.mark.parametrize("pattern", ["step-{}", "run_1_{}", "2024-01-{:02}"])
def test_counted_steps_get_no_warning(shell, pattern):
    assert "warning" not in shell(f"{write_steps(pattern.format)} --sample-per group")


def test_nodes_are_not_taken_for_steps_in_silence(shell):
    command = write_steps(str)
    assert "--sample-per group" in shell(command, fails=True)
    assert "warning" not in shell(f"{command} --axes time,channel")
    assert "warning" not in shell(f"{command} --sample-per group --axes node,channel")


@pytest.mark.parametrize(
    "options",
    [
        "0.h5 --label-files 1.h5 --feature data/*/position/x --label data/*/position/x",
        "0.h5 --label-files 1.h5 --feature data/0/position/x --label data/1/position/x",
        "all.h5 --feature data/0/position/x --label data/1/position/x",
        "all.h5 --feature data/*/position/x --sample-per group --frames 2",
        "0.npz --label-files 1.npz --feature x --label x",
        "0.csv --label-files 1.csv --feature x --label x",
    ],
)
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_ids_that_differ(shell, rng, options, is_shuffled):
    for step in (0, 1):
        ids = rng.permutation(20) if is_shuffled else np.arange(20)
        np.savez(f"{step}.npz", id=ids, x=ids + 0.5)
        np.savetxt(
            f"{step}.csv", np.c_[ids, ids + 0.5, ids / 3], "%g", ",", header="id,x,v", comments=""
        )
        for name in (step, "all"):
            with h5py.File(f"{name}.h5", "a") as file:
                file[f"data/{step}/ParticleIDs"] = ids
                file[f"data/{step}/position/x"] = ids + 0.5
    has_rows = "--label-files" in options and "*" not in options
    message = shell(f"shard {options} --out data", fails=is_shuffled and not has_rows)
    if has_rows:
        stored = [values.ravel() for values in read_all("data").values()]
        np.testing.assert_array_equal(*(values for values in stored if values[0] % 1))
    elif is_shuffled:
        assert "ids differ" in message
        shell(f"shard {options} --by-position --out intended")


def test_files_that_share_a_variable(shell, rng):
    p, q = ((("case", "level"), array) for array in rng.random((2, 9, 3)))
    xarray.Dataset({"p": p, "q": q}).to_netcdf("in.nc")
    outputs = {"same": {"p": p}, "other": {"p": q}, "all": {"p": p, "q": q}}
    for name, variables in outputs.items():
        xarray.Dataset(variables | {"flux": (q[0], -q[1])}).to_netcdf(f"{name}.nc")
    options = "--feature p --feature q --label flux --out data --overwrite"
    shell(f"shard in.nc same.nc {options}")
    np.testing.assert_equal(read_all("data"), {"p": p[1], "q": q[1], "flux": -q[1]})
    for name in ("other.nc", "other.nc --by-position", "all.nc"):
        assert "--label-files" in shell(f"shard in.nc {name} {options}", fails=True)
        shell(f"shard in.nc --label-files {name} {options}")


def test_several_sample_dimensions_lead_to_a_function(shell, rng):
    xarray.Dataset({"u": (("time", "y", "x"), rng.random((3, 4, 5)))}).to_netcdf("a.nc")
    remedy = "stack the dimensions in a function for --open"
    assert remedy in shell("shard a.nc --dim time,y --out data", fails=True)
    assert remedy in shell("shard a.nc --axes sample,sample,x --out data", fails=True)


@pytest.mark.parametrize(
    "files", ["a.vtk", "fort", "a.tgz", "a.dat", "a.npz", "b.npz b.npz", "a.h5"]
)
def test_a_refused_layout_names_the_function(shell, files):
    for name in ("a.vtk", "fort", "a.tgz", "a.dat"):
        Path(name).write_text("x y\n" + "1 2\n" * 300 + "1 2 3 4\n1 2\n")
    np.savez("a.npz", x=np.ones((4, 2)), y=np.ones(3))
    np.savez("b.npz", x=np.ones((4, 2)))
    with h5py.File("a.h5", "w") as file:
        file.update(np.load("a.npz"))
    assert "--open readers.py" in shell(f"shard {files} --out data", fails=True)


def test_predictions_have_the_times_and_positions_of_a_moving_grid(shell, rng):
    u, v, lat = ((("Time", "south_north", "west_east"), a) for a in rng.random((3, 20, 4, 5)))
    times = ("Time", np.arange(20) * 7.5, {"units": "minutes since 2005-08-28"})
    variables = {"T2": u, "Q2": v, "ZS": ("soil", [0.1, 0.4])}
    xarray.Dataset(variables, {"XLAT": lat, "XTIME": times}).to_netcdf("wrfout", engine="scipy")
    shell("shard wrfout --feature T2 --label Q2 --out data")
    shell(f"train {configure(Path.cwd())}")
    assert "ZS" not in shell("predict run wrfout --out p.nc")
    actual, expected = xarray.load_dataset("p.nc").value_Q2, xarray.load_dataset("wrfout")
    np.testing.assert_array_equal(actual.XLAT, expected.XLAT)
    np.testing.assert_array_equal(actual.XTIME, expected.XTIME)
    shell("predict run wrfout --ids source --out p.jsonl")
    assert "XTIME" in Path("p.jsonl").read_text()
