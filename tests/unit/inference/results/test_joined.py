"""Tables with predictions as further columns."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.schema.plan import ColumnPlan, ReadingPlan
from mpidl.data.storage import hdf5
from mpidl.errors import DataError
from mpidl.importers.formats import open_tables
from mpidl.inference.results.joined import join_predictions
from mpidl.task import FieldSpec, InputSpec, TargetSpec


def spec(*targets: str, classes: tuple[str, ...] = ()) -> InputSpec:
    """A model of a table that was trained for these columns."""
    columns = targets if len(targets) > 1 else ()
    field = FieldSpec("label", (len(targets),) if columns else (), columns=columns)
    plan = ReadingPlan({name: ColumnPlan("number", role="label") for name in targets})
    target = TargetSpec((field,), len(classes) or None, classes or None)
    return InputSpec("regression", (FieldSpec("features", (2,)),), target, plan=plan)


def join(folder: Path, files: dict[str, bytes], model: InputSpec, **arrays: Any) -> bytes:
    """The text of a table with predictions."""
    for name, text in files.items():
        (folder / name).write_bytes(text)
    source, out = folder / "p.h5", folder / "out.csv"
    count = len(next(iter(arrays.values())))
    with hdf5.open_file(source, "w") as file:
        for name, array in {"sample": np.arange(count), **arrays}.items():
            file[name] = array
    tables = open_tables([folder / name for name in files], known={})
    join_predictions(source, out, [*arrays, "sample"], tables, model, overwrite=True)
    return out.read_bytes()


def test_cells_stay_as_they_were_typed(tmp_path: Path) -> None:
    table = (
        'id,when,note,t\n007,2024-01-02T03:04,"a, ""b""",1.50\n1e5,03.01.24,"two\nlines",-2\n'
        "12345678901234567890,, ,3.\n"
    )
    value = np.array([0.1, -2, 1e-7], np.float32)
    found = join(tmp_path, {"a.csv": table.encode()}, spec("flow"), value=value).decode()
    rows = list(csv.reader(found.splitlines(keepends=True)))
    assert rows[0] == ["id", "when", "note", "t", "flow_predicted"]
    assert rows[1] == ["007", "2024-01-02T03:04", 'a, "b"', "1.50", "0.1"]
    assert rows[2] == ["1e5", "03.01.24", "two\nlines", "-2", "-2"]
    assert rows[3][:4] == ["12345678901234567890", "", "", "3."] and float(rows[3][4]) == 1e-7
    assert found.splitlines()[1].startswith("007,2024-01-02T03:04,")


def test_texts_are_no_formulas_of_spreadsheets(tmp_path: Path) -> None:
    cells = ["=1+1", "@SUM(A1)", "-x", "-5", "+49 170 12", "-", "-inf", "-1,5"]
    table = "t;word\n" + "".join(f"{n};{cell}\n" for n, cell in enumerate(cells))
    classes = ("=a", "b")
    label = np.arange(8) % 2
    found = join(tmp_path, {"a.csv": table.encode()}, spec("kind", classes=classes), label=label)
    rows = [line.split(";") for line in found.decode().splitlines()[1:]]
    assert [row[1] for row in rows] == ["'=1+1", "'@SUM(A1)", "'-x", *cells[3:]]
    assert [row[2] for row in rows] == ["'=a", "b"] * 4


def test_decimal_commas_do_not_change_class_names(tmp_path: Path) -> None:
    model = spec("kind", classes=("E. coli", "1.5"))
    text = join(tmp_path, {"a.csv": b"x;t\n1,5;2\n2,5;3\n"}, model, label=np.arange(2)).decode()
    assert text.splitlines()[1:] == ["1,5;2;E. coli", "2,5;3;1.5"]


def test_a_table_of_excel_stays_one(tmp_path: Path) -> None:
    """With its separator, decimal commas, and a mark by which Excel knows UTF-8."""
    table = "Ort;T °C\nKöln;1,5\nBonn;2,25\n".encode("utf-8-sig")
    found = join(tmp_path, {"a.csv": table}, spec("flow"), value=np.array([0.5, 1.25]))
    text = "Ort;T °C;flow_predicted\nKöln;1,5;0,5\nBonn;2,25;1,25\n"
    assert found == text.encode("utf-8-sig")


def test_files_are_one_table_whatever_the_order_of_their_columns(tmp_path: Path) -> None:
    files = {"a.csv": b"t,u,flow\n1,2,3\n4,5,6\n", "b.csv": b"flow,t,u,more\n9,7,8,x\n"}
    value = np.arange(6.0).reshape(3, 2)
    found = join(tmp_path, files, spec("flow", "height"), value=value).decode().splitlines()
    assert found == [
        "t,u,flow,more,flow_predicted,height_predicted",
        *("1,2,3,,0,1", "4,5,6,,2,3", "7,8,9,x,4,5"),
    ]


@pytest.mark.parametrize("numbers", [[1, 3], [3, 1]])
def test_rows_without_a_prediction_have_an_empty_cell(tmp_path: Path, numbers: list[int]) -> None:
    """The first steps of a series; with --metrics series come one after the other."""
    value = np.array(numbers) * 10.0
    table = {"a.csv": b"t,flow_predicted\n0,a\n1,b\n2,c\n3,d\n"}
    found = join(tmp_path, table, spec("flow"), value=value, sample=np.array(numbers))
    assert found.decode().splitlines() == [
        "t,flow_predicted,flow_predicted_2",
        *("0,a,", "1,b,10", "2,c,", "3,d,30"),
    ]


def test_classes_are_named(tmp_path: Path) -> None:
    model = spec("kind", classes=("ant", "bee"))
    arrays = {"label": np.array([1, 0]), "probability": np.array([[0.25, 0.75], [1, 0]])}
    found = join(tmp_path, {"a.tsv": b"x\ty\n1\t2\n3\t4\n"}, model, **arrays).decode()
    assert found.splitlines() == [
        "x\ty\tkind_predicted\tkind_probability_ant\tkind_probability_bee",
        *("1\t2\tbee\t0.25\t0.75", "3\t4\tant\t1\t0"),
    ]


def test_a_table_that_has_lost_rows_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="fewer rows"):
        join(tmp_path, {"a.csv": b"t,u\n1,2\n"}, spec("flow"), value=np.arange(3.0))
    assert not (tmp_path / "out.csv").exists() and not list(tmp_path.glob("*.partial"))


def test_a_file_without_predictions_gets_empty_cells(tmp_path: Path) -> None:
    files = {"a.csv": b"x,t\n1,2\n", "b.csv": b"x,t\n3,4\n"}
    text = join(tmp_path, files, spec("flow"), value=np.float32([0.5]), sample=np.array([1]))
    assert text.decode().splitlines()[1:] == ["1,2,", "3,4,0.5"]
