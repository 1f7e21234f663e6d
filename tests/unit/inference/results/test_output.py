"""Predictions as files."""

from __future__ import annotations

import csv
import errno
import io
import os
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.data.storage.hdf5 import open_file
from mpidl.errors import ConfigError, DataError
from mpidl.inference.inputs.ids import encode_key
from mpidl.inference.results.output import (
    SUFFIXES,
    WRITERS,
    check_size,
    check_target,
    export_predictions,
    write_csv,
)
from tests.support.raising import raises

P = np.array([[0.1, 0.7, 0.2], [0.6, 0.3, 0.1], [0.0, 1.0, 0.0]], np.float32)


def load(path: Path) -> tuple[np.ndarray, np.ndarray]:
    """Labels and probabilities as another program would read them."""
    if path.suffix == ".npz":
        with np.load(path) as found:
            return found["label"], found["probability"]
    assert path.read_text().startswith(
        "label,probability_0,probability_1,probability_2\n1,0.1,0.7,0.2\n"
    )
    rows = np.loadtxt(path, delimiter=",", skiprows=1)
    return rows[:, 0].astype(np.int64), rows[:, 1:].astype(np.float32)


def source(folder: Path) -> Path:
    path = folder / "source.h5"
    with open_file(path, "w") as file:
        file["label"], file["probability"] = P.argmax(axis=1), P
        file["done"] = np.ones(1, np.uint8)
    return path


@pytest.mark.parametrize("suffix", WRITERS)
def test_what_is_written_is_read(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"p{suffix}"
    path.write_text("an older file")
    check_target(path)
    with raises(DataError, match=r"source\.h5", file=path):
        export_predictions(source(tmp_path), path, ["label", "probability"], overwrite=False)
    assert path.read_text() == "an older file"
    export_predictions(tmp_path / "source.h5", path, ["label", "probability"], overwrite=True)
    label, probability = load(path)
    assert label.tolist() == [1, 0, 1] and label.dtype == np.int64
    np.testing.assert_allclose(probability, P, atol=1e-6)
    assert sorted(tmp_path.iterdir()) == [path, tmp_path / "source.h5"]


def test_archives_hold_keys_without_a_warning(tmp_path: Path) -> None:
    given, path = source(tmp_path), tmp_path / "p.npz"
    with open_file(given, "a") as file:
        file["key"] = encode_key(np.array(["a.png", "ü.png", ""]))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        export_predictions(given, path, ["key"], overwrite=False)
    with np.load(path) as found:
        assert [key.decode() for key in found["key"]] == ["a.png", "ü.png", ""]


def test_tables_name_the_predicted_classes(tmp_path: Path) -> None:
    given, path = source(tmp_path), tmp_path / "p.csv"
    with open_file(given, "a") as file:
        file["top_label"] = np.array([[1, 2], [0, 1], [1, 0]])
    names = ["oak", 'elm, "wych"', "füzfa"]
    export_predictions(given, path, ["label", "top_label"], overwrite=False, class_names=names)
    with path.open(newline="", encoding="utf-8") as text:
        rows = list(csv.DictReader(text))
    assert [row["label"] for row in rows] == ["1", "0", "1"]
    assert [row["class"] for row in rows] == [names[1], names[0], names[1]]
    assert [row["top_class_1"] for row in rows] == [names[2], names[1], names[0]]


PLAIN = ["label", "probability_0", "probability_1", "probability_2"]


@pytest.mark.parametrize(
    ("ids", "header"),
    [
        ("", [*PLAIN, "class", "sample"]),
        ("none", PLAIN),
        ("first", ["sample", "label", "class", *PLAIN[1:]]),
        ("last", [*PLAIN, "class", "sample"]),
    ],
)
def test_ids_selects_the_order_of_the_columns(tmp_path: Path, ids: str, header: list[str]) -> None:
    given = source(tmp_path)
    with open_file(given, "a") as file:
        file["sample"] = np.arange(3)
        names = ["sample", "label", "probability"]
    export_predictions(
        given, tmp_path / "p.csv", names, overwrite=False, class_names="abc", ids=ids
    )
    assert (tmp_path / "p.csv").read_text().splitlines()[0].split(",") == header
    export_predictions(
        given, tmp_path / "p.npz", names, overwrite=False, class_names="abc", ids=ids
    )
    with np.load(tmp_path / "p.npz") as found:
        expected = [name for name in header if name in names]
        expected.insert(expected.index("label") + 1, "probability")
        assert found.files == expected


@pytest.mark.parametrize("suffix", WRITERS)
def test_a_failed_write_leaves_the_older_file(
    tmp_path: Path, suffix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(handle: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    path = tmp_path / f"p{suffix}"
    path.write_text("an older file")
    given = source(tmp_path)
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(DataError, match=os.strerror(errno.ENOSPC)) as caught:
        export_predictions(given, path, ["label", "probability"], overwrite=True)
    assert caught.value.file == str(path) and "train.output" not in caught.value.remedy
    assert path.read_text() == "an older file" and sorted(tmp_path.iterdir()) == [path, given]


TEXTS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0\r"), max_size=9)


@pytest.mark.ci
@given(st.lists(st.tuples(st.integers(-(2**63), 2**63 - 1), TEXTS), min_size=1, max_size=20))
def test_tables_hold_large_numbers_and_any_key(rows: list[tuple[int, str]]) -> None:
    numbers = np.array([number for number, _ in rows], np.int64)
    keys = encode_key(np.array([key for _, key in rows]))
    file = io.BytesIO()
    write_csv(file, {"sample": numbers, "key": keys, "p": np.zeros((len(rows), 2), np.float32)})
    text = io.StringIO(file.getvalue().decode(), newline="")
    header, *found = list(csv.reader(text))
    assert header == ["sample", "key", "p_0", "p_1"]
    for cells, (number, key) in zip(found, rows, strict=True):
        assert cells[0] == str(number) and cells[2:] == ["0.0", "0.0"]
        assert cells[1] == key or (cells[1] == f"'{key}" and key[0] in "=+-@\t\r")


def test_keys_and_classes_are_not_formulas(capsys: pytest.CaptureFixture[str]) -> None:
    buffer = io.BytesIO()
    write_csv(buffer, {"key": np.array([b"=high", b"-ve", b"@a", b"-5", b"007", b""])})
    cells = [row[0] for row in csv.reader(buffer.getvalue().decode().splitlines()[1:])]
    assert cells == ["'=high", "'-ve", "'@a", "-5", "007", ""]
    note = capsys.readouterr().err
    assert "3 cell(s) such as '=high'" in note and ".jsonl" in note


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_tables_hold_exact_numbers(dtype: type) -> None:
    numbers = np.array([1013563.56, 1 / 3, 1e-30, -0.1], dtype)
    file = io.BytesIO()
    write_csv(file, {"x": numbers})
    assert np.array(file.getvalue().split()[1:], dtype).tolist() == numbers.tolist()


def test_large_tables_are_refused(tmp_path: Path) -> None:
    for suffix in {*SUFFIXES} - {".npz"}:
        check_size(tmp_path / f"p{suffix}", 1 << 40)
    check_size(path := tmp_path / "p.npz", 1 << 20)
    with raises(ConfigError, match="1,024 MiB", file=path) as caught:
        check_size(path, 1 << 30)
    assert "p.h5" in caught.value.remedy


@pytest.mark.parametrize("name", ["p.txt", "p", "none/p.csv", "."])
def test_targets_that_cannot_be_written(tmp_path: Path, name: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_target(tmp_path / name)
    assert caught.value.remedy


def test_a_folder_with_the_name_of_a_file(tmp_path: Path) -> None:
    (tmp_path / "p.csv").mkdir()
    with raises(ConfigError, match=r"\bfolder\b", file=tmp_path / "p.csv"):
        check_target(tmp_path / "p.csv")


@pytest.mark.parametrize("threads", [1, 3])
def test_csv_cells_do_not_depend_on_the_threads(monkeypatch, rng, threads: int) -> None:
    monkeypatch.setattr("mpidl.inference.results.tables.count_read_threads", lambda _: threads)
    values = rng.choice([-2.0, 0.0, 0.25, 17.0, -1.5], (300, 5))
    names = rng.choice(["oak", "a,b"], 300)
    file = io.BytesIO()
    write_csv(file, {"value": values, "class": names, "sample": np.arange(300)})
    rows = list(csv.reader(file.getvalue().decode().splitlines()))[1:]
    assert rows == [[*map(str, values[n].tolist()), names[n], str(n)] for n in range(300)]
