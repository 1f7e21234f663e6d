"""HDF5 files with one sample per file, per group, or per row of variable length."""

import json
import tracemalloc

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.schema.plan import TrainingData
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.data.hdf5_groups import assert_stored, molecule, write_files, write_groups
from tests.support.raising import raises

COMMANDS = pytest.mark.parametrize("command", ["shard", "index"])


def field_map(index):
    rng = np.random.default_rng(index)
    return {
        "climate/data": rng.random((6, 7, 2), "f4"),
        "climate/label": rng.integers(3, size=(6, 7)),
    }


def run(capsys, *words):
    status = main([*map(str, words), "--json"])
    out, err = capsys.readouterr()
    return err if status else json.loads(out)


@pytest.mark.ci("file-field_map-shard", "group-molecule-index")
@pytest.mark.slow
@COMMANDS
@pytest.mark.parametrize("make", [field_map, molecule])
@pytest.mark.parametrize("per", ["file", "group"])
def test_samples_are_exact_and_in_natural_order(tmp_path, capsys, command, make, per):
    write_files(tmp_path / "raw", make, 12) if per == "file" else write_groups(
        tmp_path / "raw", make, 6
    )
    rows = ["--rows", "1:11"] if command == "index" else []
    run(capsys, command, tmp_path / "raw", "--sample-per", per, "--out", tmp_path / "set", *rows)
    assert_stored(tmp_path / "set", make, range(1, 11) if rows else range(12))
    assert not run(capsys, "look", tmp_path / "set")["notes"]


@pytest.mark.ci
def test_named_axes_or_a_trained_model_mean_one_sample_per_file(tmp_path, capsys):
    paths = write_files(tmp_path, field_map, 3)
    names = ["--feature", "climate/data", "--label", "climate/label"]
    axes = ["--axes", "data=y,x,channel", "--axes", "label=y,x"]
    run(capsys, "shard", *paths, *names, *axes, "--out", tmp_path / "set")
    assert_stored(tmp_path / "set", field_map, range(3))
    training = TrainingData({"data": (6, 7, 2)}, {"label": (6, 7)})
    assert open_source(paths, known={"data": {}}, training=training).samples == 3


@pytest.mark.ci("write_files-*", "*-index")
@pytest.mark.slow
@COMMANDS
@pytest.mark.parametrize(("write", "option"), [(write_files, "file"), (write_groups, "group")])
def test_doubtful_rows_name_the_option(tmp_path, capsys, command, write, option):
    paths = write(tmp_path, field_map, 3)[: 1 if option == "group" else None]
    notes = run(capsys, command, *paths, "--out", tmp_path / "a")["notes"]
    assert any(f"--sample-per {option}" in note for note in notes)
    notes = run(capsys, command, *paths, "--out", tmp_path / "b", "--sample-per", "row")["notes"]
    assert not any("--sample-per" in note for note in notes)


@pytest.mark.ci("shard")
@pytest.mark.slow
@COMMANDS
def test_errors_are_short(tmp_path, capsys, command):
    paths = write_files(
        tmp_path, lambda i: {f"{n}/x": np.ones(1 + n) for n in range(40 * (i < 1))}, 30
    )
    for options in ([], ["--feature", "x"]):
        message = run(capsys, command, *paths, *options, "--out", tmp_path / "set")
        assert "--sample-per group" in message and len(message) < 600


@pytest.mark.ci
@pytest.mark.parametrize(
    "odd", [{"x": np.ones(2, "f4")}, {"x": np.ones((2, 2))}, {"y": 1}, {"x": np.ones(2), "y": 1}]
)
def test_a_different_file_is_named(tmp_path, odd):
    paths = write_files(tmp_path, lambda index: odd if index == 2 else {"x": np.ones(2)}, 4)
    with raises(DataError) as caught:
        open_source(paths, sample_per="file")
    assert "2.h5" in str(caught.value)


@pytest.mark.ci
def test_each_file_is_unpacked_by_its_own_attributes(tmp_path):
    paths = write_files(tmp_path, lambda index: {"x": np.int16([2, 4])}, 2)
    for path, scale in zip(paths, (0.5, 2.0), strict=True):
        with h5py.File(path, "r+") as file:
            file["x"].attrs["scale_factor"] = scale
    assert open_source(paths, sample_per="file").read(0, 2)["x"].tolist() == [[1, 2], [4, 8]]


@pytest.mark.ci
def test_datasets_of_variable_length(tmp_path, capsys):
    tokens, names = [[1, 2], [], [3]], ["MK", "", "ÅV"]
    with h5py.File(tmp_path / "a.h5", "w") as file:
        rows = file.create_dataset("tokens", (3,), h5py.vlen_dtype("i2"))
        for index, row in enumerate(tokens):
            rows[index] = np.int16(row)
        file.update({"name": names, "label": [0, 1, 0]})
    run(capsys, "shard", tmp_path / "a.h5", "--out", tmp_path / "set")
    with Reader(tmp_path / "set") as reader:
        arrays = reader.read([(0, 3)])
    assert [row.tolist() for row in arrays["tokens"]] == tokens
    assert reader.fields["name"].decode(arrays["name"]) == names
    assert reader.fields["label"].classes == 2


@pytest.mark.slow
def test_memory_does_not_grow_with_the_files(tmp_path, capsys):
    peaks = []
    for count in (6, 60):
        write_files(
            tmp_path / f"raw{count}", lambda i: {"x": np.full((256, 512, 2), i, "f4")}, count
        )
        tracemalloc.start()
        run(
            capsys,
            "shard",
            tmp_path / f"raw{count}",
            "--sample-per",
            "file",
            "--out",
            tmp_path / f"set{count}",
        )
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < peaks[0] + (2 << 20)  # of 54 more files of 1 MiB, two may be in flight
