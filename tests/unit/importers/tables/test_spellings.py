"""Typing does not split a category, and only values are numbers."""

import re
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.data.schema.manifest import load_manifest
from tests.support.commands import configure
from tests.support.data.opened import read_all


def write(cells, name="a.csv", header="x"):
    rows = "".join(f"{cell},{n / 7},{n / 3}\n" for n, cell in enumerate(cells))
    Path(name).write_text(f"{header},z,y\n{rows}")


def list_features():
    return load_manifest(Path("data")).fields["features"].columns


def test_case_does_not_split_a_word_in_training_or_in_new_files(shell):
    write(["clay", " Clay ", "clay", "sandy loam", "sandy loam", "Sandy Loam"] * 4)
    shell("shard a.csv --label y --out data")
    assert list_features() == ("x=clay", "x=sandy loam", "z")
    np.testing.assert_array_equal(read_all("data")["features"][:6, 0], [1, 1, 1, 0, 0, 0])
    shell(f"train {configure(Path.cwd())} --set train.global_batch=4")
    write(["clay", "sandy loam"], "clean.csv")
    write(["CLAY", "Sandy loam"], "typed.csv")
    assert "warning" not in shell("predict run typed.csv --out p.csv")
    run = mpidl.load("run")
    np.testing.assert_array_equal(run.predict("typed.csv"), run.predict("clean.csv"))


def test_case_does_not_split_a_class(shell):
    write(["Oak tree", "oak tree", "oak tree", "pine"] * 4)
    shell("shard a.csv --label x --out data")
    np.testing.assert_array_equal(read_all("data")["label"][:4], [0, 0, 0, 1])


@pytest.mark.parametrize("twins", [("CO", "Co"), ("BRCA1", "Brca1")])
def test_short_names_and_codes_need_a_decision(shell, twins):
    write([*twins, "Clay", "clay"] * 4)
    command = "shard a.csv --label y --out data --overwrite"
    exact, joined = re.findall(r"--read x=\w+", shell(command, fails=True))[:2]
    shell(f"{command} {exact}")
    assert len(list_features()) == 5
    shell(f"{command} {joined}")
    assert len(list_features()) == 3


def test_one_letter_in_all_cells_needs_a_decision(shell):
    command = "shard a.csv --label y --out data --overwrite"
    write(["77K", "300K"])
    unit, multiplier = re.findall(r"--read x=\w+", shell(command, fails=True))[:2]
    for header, option, value in ("x", unit, 77), ("x", multiplier, 77e3), ("T (K)", "", 77):
        write(["77K", "300K"], header=header)
        shell(f"{command} {option}")
        assert read_all("data")["features"][0, 0] == value


@pytest.mark.parametrize("form", ["{}.jpg", "{}_frontal.png"])
def test_names_of_files_are_no_inputs(shell, form):
    write(form.format(n) for n in range(1, 30))
    shell("shard a.csv --label y --out data")
    assert list_features() == ("z",)


def test_a_fraction_is_no_unit(shell):
    write(f"{n}½" for n in range(30))
    assert "½" in shell("shard a.csv --label y --out data", fails=True)


def test_files_may_differ_in_columns_that_are_not_named(shell):
    write(range(9))
    write(range(11), "b.csv", header="residual")
    shell("shard a.csv b.csv --feature z --label y --out data")
    assert read_all("data")["features"].shape == (20, 1)
