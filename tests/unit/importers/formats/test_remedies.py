"""Messages about unusual files name the cause, and their remedies work."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py

pytestmark = pytest.mark.ci


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run_command(command, *, fails=False):
        assert bool(main([*command.split(), "--out", "set"])) == fails
        return " ".join(capsys.readouterr().err.split())

    return run_command


@pytest.mark.parametrize("command", ["shard", "index"])
def test_a_file_that_its_writer_has_not_closed(run, command):
    with h5py.File("open.h5", "w", libver="latest") as file:
        file["x"] = np.ones((4, 2))
        file.swmr_mode = True
        shutil.copy("open.h5", "a.h5")
    assert "h5clear -s" in run(f"{command} a.h5", fails=True)


@pytest.mark.parametrize("command", ["shard", "index"])
def test_samples_with_nested_groups(run, command):
    with h5py.File("a.h5", "w") as file:
        for index in range(4):
            file.update({f"s{index}/in/x": np.ones(3) * index, f"s{index}/out/y": index % 2})
    command += " a.h5 --sample-per group"
    assert "--feature in/x" in run(command, fails=True)
    run(f"{command} --feature in/x")
    with Reader("set") as reader:
        assert reader.read([(0, 4)])["y"].tolist() == [0, 1, 0, 1]


def test_data_beside_a_table_are_named(run):
    jets = np.zeros(8, [("pt", "f4"), ("label", "i4"), ("cells", "f4", 5)])
    jets["pt"] = np.sin(np.arange(8))
    jets["label"] = np.arange(8) % 2
    with h5py.File("a.h5", "w") as file:
        file.update({"jets": jets, "tracks": np.zeros((8, 3), [("d0", "f4")])})
    assert "tracks, jets.cells" in run("shard a.h5")


@pytest.mark.parametrize("sites", ["a", "ab"])
def test_a_period_within_the_day_is_not_taken_for_a_series(run, sites):
    rows = [f"2024-03-{1 + i // 8:02},{s},{1 + i % 8},{i + 0.5}" for s in sites for i in range(80)]
    Path("a.csv").write_text("\n".join(["date,site,period,level", *rows]))
    command = "shard a.csv --label level --frames 4 --ahead 1"
    remedy = "--read date=time --read period=time"
    assert remedy in run(command, fails=True)
    run(f"{command} {remedy}")
    with Reader("set") as reader:
        assert reader.read([(6, 7)])["features"][0, :, -1].tolist() == [6.5, 7.5, 8.5, 9.5]
