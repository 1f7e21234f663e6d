"""`mpidl shard` asks all questions about a table at once, and every option that it offers works."""

from __future__ import annotations

import csv
import re
import shlex
from random import Random

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.schema.manifest import load_manifest

pytestmark = pytest.mark.ci

ROWS = 60
REALS = [f"{n}.5" for n in range(ROWS)]
# Cells of a feature that need an option
FEATURES = {
    "none": ["None", "good", "poor"],
    "places": ["1st", "2nd", "-"],
    "gap": ["1.5", "", "7"],
    "gap among words": ["clay", "sand", "NA"],
    "sentinel": ["5.5", "61", "-999"],
    "remark": [*REALS[:40], "see note"],
    "limits": [*REALS[:40], "<0.5", "ND"],
    "bound": [*REALS[:40], "<=1"],
    "count": ["0", "1", "2", "3+"],
    "units": [*(f"{n} km" for n in range(40)), "3 mi"],
    "percent": ["8%", "0.08"],
    "west": ["12.5°W", "13.5°W"],
    "two marks": ["1,5", "2.5"],
}
LABELS = (["a", "b"], ["a", "b", ""], ["0", "1", ""], [*REALS[:9], ""], [*REALS[:40], "lost"])
OPTION = re.compile(
    r"--(?:read|missing-value) (?:'[^']*'|[^\s;,]+)|--missing mean|--skip-unlabeled"
)
SHARD = ["shard", "a.csv", "--label", "y", "--out", "data", "--overwrite"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)


def write(columns, rows=ROWS):
    with open("a.csv", "w", newline="", encoding="utf-8") as file:
        cells = ([cells[row % len(cells)] for cells in columns.values()] for row in range(rows))
        csv.writer(file).writerows([columns, *cells])


def shard(capsys, *options):
    """Return the exit status and the messages."""
    return main([*SHARD, *options]), capsys.readouterr().err


@pytest.mark.parametrize("seed", range(10))
def test_one_error_has_all_questions_and_assumes_no_answer(capsys, seed):
    names = Random(seed).sample(sorted(FEATURES), 5)
    write({name: FEATURES[name] for name in names} | {"x": REALS, "y": LABELS[seed % 5]})
    status, message = shard(capsys)
    assert status == 1 and all(f"column {name!r}" in message for name in names)
    assert "run: mpidl" not in message


@pytest.mark.parametrize("labels", LABELS[:4])
def test_the_command_for_empty_cells_succeeds(capsys, labels):
    write({"gap": FEATURES["gap"], "x": REALS, "y": labels})
    assert main(shlex.split(shard(capsys)[1].rpartition("run: mpidl ")[2])) == 0


CASES = [{name: cells, "y": LABELS[0]} for name, cells in FEATURES.items()]
CASES += [{"y": cells} for cells in LABELS[1:]]


@pytest.mark.parametrize("columns", CASES, ids=range(len(CASES)))
def test_every_offered_option_resolves_its_error(capsys, columns):
    write({"x": REALS} | columns)
    message = shard(capsys)[1]
    problem = message.splitlines()[0]
    remedy = message.partition("what to do: ")[2].splitlines()[0]
    offers = [OPTION.findall(choice) for choice in re.split("[,;] ", remedy)]
    assert any(offers)
    for options in filter(None, offers):
        assert problem not in shard(capsys, *shlex.split(" ".join(options)))[1], options


@pytest.mark.parametrize("cells", [["b", "", "a"], ["1", "", "0"], ["1.5", "", "0.5"]])
def test_rows_without_a_label_are_skipped_on_request(capsys, cells):
    write({"x": REALS, "y": cells})
    assert "skipped 20 of 60" in shard(capsys, "--skip-unlabeled")[1]
    assert shard(capsys, "--skip-unlabeled", "--like", "data", "--out", "again")[0] == 0
    for name in ("data", "again"):
        samples = Reader(name).read([(0, 40)])
        assert samples["features"][:, 0].tolist() == [n + 0.5 for n in range(ROWS) if n % 3 != 1]
        assert samples["label"].astype(int).tolist() == [1, 0] * 20


@pytest.mark.parametrize("labels", [["b", "", "a"], [1, -1, 0], [1.5, np.nan, 0.5]])
def test_arrays_without_a_label_are_skipped_on_request(labels):
    np.savez("a.npz", x=np.arange(6.0).reshape(3, 2), y=labels)
    assert main(["shard", "a.npz", "--skip-unlabeled", "--out", "data"]) == 0
    samples = Reader("data").read([(0, 2)])
    assert samples["x"][:, 0].tolist() == [0, 4] and samples["y"].astype(int).tolist() == [1, 0]


SORTED, MIXED = ["a"] * 30 + ["b"] * 30, ["a", "b"]
SHUFFLED = Random(0).sample(range(1, ROWS + 1), ROWS)


@pytest.mark.parametrize(
    ("name", "cells", "labels", "is_feature", "note"),
    [
        ("rownames", range(1, 61), MIXED, False, "--read rownames=number"),
        ("rownames", REALS, MIXED, False, "--read rownames=number"),
        ("Obs", SHUFFLED, MIXED, False, "--read Obs=number"),
        ("lfd", range(60), SORTED, False, "--read lfd=number"),
        ("day", range(1, 61), MIXED, True, "--read day=drop"),
        ("animal", [n // 4 + 1 for n in range(60)], MIXED, True, "--read animal=drop"),
        ("row", range(1, 21), MIXED, True, "--read row=drop"),
        ("index", [100, 104, 97, 104], MIXED, True, ""),
        ("month", [202401, 202402, 202403], MIXED, True, "--read month=date"),
    ],
)
def test_counters_are_decided_by_their_values(capsys, name, cells, labels, is_feature, note):
    write({name: cells, "x": REALS, "y": labels})
    status, message = shard(capsys)
    assert status == 0 and (note in message if note else name not in message)
    assert (name in load_manifest("data").fields["features"].columns) == is_feature


@pytest.mark.parametrize(
    ("cells", "classes", "note"),
    [
        (range(150), 150, "--real-labels"),
        ([*range(150), *[70] * 750], None, "--read kind=class"),
        (range(10, 95, 5), None, "--read kind=class"),
        (range(301, 333, 2), 332, "--real-labels"),
        ([10, 20, 30], 31, "--real-labels"),
        ([11, 12, 21, 22, 23, 24, 31, 41, 42, 43, 52, 71, 81, 95], 96, "--real-labels"),
    ],
)
def test_integer_labels_are_decided_by_their_values(capsys, cells, classes, note):
    write({"x": REALS, "kind": cells}, rows=900)
    assert main(["shard", "a.csv", "--label", "kind", "--out", "data"]) == 0
    assert note in capsys.readouterr().err
    assert load_manifest("data").fields["label"].classes == classes


@pytest.mark.parametrize(("parts", "window"), [([31, 28, 31], [0, 1, 2]), ([5] * 3, [0, 5, 10])])
def test_a_finer_date_part_is_no_series_key(capsys, parts, window):
    days = [(month, day + 1) for month, count in enumerate(parts, 1) for day in range(count)]
    months, numbers = zip(*days, strict=True)
    levels = [n + 0.5 for n in range(len(days))]
    write({"y": levels, "year": [2010], "month": months, "n": numbers}, len(days))
    options = ["--frames", "2", "--ahead", "1"]
    if parts[0] == 5:  # weeks of a month, or stations
        assert shard(capsys, *options)[0] == 1
        options += ["--read", "n=series"]
    assert shard(capsys, *options)[0] == 0
    first = Reader("data").read([(0, 1)])
    assert [*first["features"][0, :, -1], first["label"][0]] == [n + 0.5 for n in window]


def test_notes_name_the_columns(capsys):
    write({"x": REALS, "soil": ["clay", "sand", ""], "y": REALS})
    message = shard(capsys, "--missing", "mean")[1]
    assert "'soil' lacks 20 value(s)" in message


@pytest.mark.parametrize("name", ["station", "store_nbr", "Item"])
def test_a_named_series_key_needs_no_option(capsys, name):
    years = [2000 + row // 3 for row in range(30)]
    write({"y": [row + 0.5 for row in range(30)], "year": years, name: [1, 2, 3] * 10}, 30)
    assert shard(capsys, "--frames", "2", "--ahead", "1")[0] == 0
    assert Reader("data").read([(0, 1)])["label"][0] == 6.5
