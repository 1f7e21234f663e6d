"""Messages name the cause of a likely mistake, and a remedy that works."""

import re
import shlex
from pathlib import Path

import numpy as np
import pytest

from mpidl import distributed, fleet
from mpidl.cli.main import main
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.models.pretrained import hub
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

VALUES = np.random.default_rng(0).normal(size=(6, 3)).astype("f4")


@pytest.mark.ci
def test_a_variable_with_several_strings_per_profile_is_skipped():
    xarray = pytest.importorskip("xarray")
    variables = {
        "TEMP": (("N_PROF", "N_LEVELS"), VALUES),
        "STATION_PARAMETERS": (("N_PROF", "N_PARAM"), np.full((6, 2), b"TEMP")),
    }
    xarray.Dataset(variables).to_netcdf("a.nc")
    source = open_source([Path("a.nc")])
    np.testing.assert_equal(source.read(0, 6), {"TEMP": VALUES})
    assert "several strings per sample: STATION_PARAMETERS" in " ".join(source.notes)


def test_a_mistyped_run_is_not_looked_up_on_the_hub(monkeypatch):
    monkeypatch.setattr(hub, "_find_cached", lambda *_: "cache/config.json")
    assert hub.find_file("owner/model", "config.json").parts[0] == "cache"
    assert hub.find_file("runs/typo", "config.json") == Path("runs/typo")


def test_missing_names_of_paddle_state_what_to_use():
    for name in ("init_server", "run_server", "init_worker", "stop_worker"):
        with pytest.raises(AttributeError, match="parameter_server"):
            getattr(fleet, name)
    with pytest.raises(AttributeError, match="mpirun"):
        distributed.spawn(print)


def test_an_advised_command_quotes_its_path():
    path = Path("my data; $1.npz")
    np.savez(path, x=VALUES)
    with pytest.raises(DataError) as raised:
        load_manifest(path)
    advised = re.search(r"'mpidl (.*)' creates", raised.value.remedy)[1]
    assert shlex.split(advised) == ["shard", str(path), "--out", "FOLDER"]


@pytest.mark.ci
@pytest.mark.parametrize("option", ["", "--label y", "--read y=feature"])
def test_a_label_between_x_and_z_needs_an_option(option, capfd):
    np.savez("a.npz", **dict(zip("xyz", VALUES.T, strict=True)))
    assert bool(main(f"shard a.npz {option} --out data".split())) == (not option)
    assert ("the label or a component" in capfd.readouterr().err) == (not option)


@pytest.mark.parametrize("verb", ["shard", "index"])
def test_an_exotic_type_is_refused_with_a_remedy(verb, capfd):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", (6,), np.dtype(("f4", 3)))[...] = VALUES
    assert main([verb, "a.h5", "--feature", "x", "--out", "data"])
    message = capfd.readouterr().err
    assert "Python dataset" in message and "damaged" not in message
