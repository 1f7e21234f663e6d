"""Tables that pyarrow writes: columns, groups of rows, words, lists; and bad ones."""

from __future__ import annotations

import decimal
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import NO_ROLES, Roles
from mpidl.errors import DataError
from mpidl.importers import formats
from mpidl.importers.tables.arrow_file import ArrowTable
from tests.support.raising import raises

pytestmark = pytest.mark.ci

arrow = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")
feather = pytest.importorskip("pyarrow.feather")


def open_source(paths: list[Path], roles: Roles = NO_ROLES) -> Any:
    return formats.open_source(paths, roles.labels, features=roles.features)


def columns(rows: int = 50) -> dict[str, Any]:
    rng = np.random.default_rng(0)
    return {
        "a": rng.normal(size=rows),
        "kind": [("dog", "cat", "emu")[row % 3] for row in range(rows)],
        "b": np.arange(rows, dtype=np.int16),
        "c": rng.normal(size=rows).astype(np.float32),
    }


def write(path: Path, table: Any, group: int = 7) -> Path:
    if path.suffix == ".parquet":
        parquet.write_table(table, path, row_group_size=group)
    elif path.suffix == ".feather":
        feather.write_feather(table, path, chunksize=group)
    else:
        with arrow.OSFile(str(path), "wb") as file, arrow.ipc.new_file(file, table.schema) as out:
            out.write_table(table, max_chunksize=group)
    return path


@pytest.mark.ci(".arrow")
@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".parquet", ".arrow", ".feather"])
@settings(max_examples=10, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    group=st.integers(1, 60),
    cut=st.tuples(st.integers(0, 50), st.integers(0, 50)),
    border=st.integers(1, 49),
)
def test_any_range_of_any_groups_and_files(
    tmp_path: Path, suffix: str, group: int, cut: tuple[int, int], border: int
) -> None:
    table = arrow.table(columns())
    paths = [
        write(tmp_path / f"1{suffix}", table[:border], group),
        write(tmp_path / f"2{suffix}", table[border:], group),
    ]
    source = open_source(paths, Roles(labels=("kind",)))
    start, stop = sorted(cut)
    found = source.read(start, stop)
    expected = np.column_stack([columns()[name] for name in "abc"]).astype(np.float32)
    np.testing.assert_array_equal(found["features"], expected[start:stop])
    assert source.samples == 50 and source.class_names == ("cat", "dog", "emu")
    assert found["label"].tolist() == [(1, 0, 2)[row % 3] for row in range(start, stop)]
    assert source.fields["features"].role == "feature" and source.label == "label"


def test_kinds_of_labels(tmp_path: Path) -> None:
    table = arrow.table(
        {
            "x": [1, 2, 3],
            "categories": arrow.array(["b", "a", "b"]).dictionary_encode(),
            "real": [0.5, 1.5, 2.5],
            "flag": [True, False, True],
            "price": arrow.array([decimal.Decimal(n) for n in (1, 2, 3)]),
        }
    )
    path = write(tmp_path / "a.parquet", table)

    def label(*names: str) -> Any:
        return open_source([path], Roles(("x",), names)).read(0, 3)["label"]

    assert label("categories").tolist() == [1, 0, 1]
    assert label("real").dtype == np.float32 and label("flag").tolist() == [1, 0, 1]
    assert label("price").tolist() == [1, 2, 3] and label("price").dtype == np.float32
    assert label("real", "price").tolist() == [[0.5, 1], [1.5, 2], [2.5, 3]]
    with raises(DataError, column="categories", option="--label"):
        label("real", "categories")


@pytest.mark.parametrize("kind", ["string_view", "large_string", "string"])
def test_words_as_other_programs_write_them(tmp_path: Path, kind: str) -> None:
    words = arrow.array(columns()["kind"], getattr(arrow, kind)())
    path = write(tmp_path / "1.arrow", arrow.table(columns() | {"kind": words}))
    source = open_source([path], Roles(labels=("kind",)))
    assert source.class_names == ("cat", "dog", "emu")
    assert source.read(5, 8)["label"].tolist() == [2, 1, 0]


@pytest.mark.parametrize("is_coded", [False, True])
def test_string_views_are_read(is_coded, tmp_path):
    words = ["oak", None, "a name of more than 12 bytes", "oak"]
    views = arrow.array(words, arrow.string_view())
    if is_coded:  # as Polars writes categories
        indices = arrow.array([0, None, 1, 0], arrow.uint32())
        views = arrow.DictionaryArray.from_arrays(indices, arrow.array(words[::2], views.type))
    path = write(tmp_path / "1.arrow", arrow.table({"word": views, "y": [0.5, 1.5, 2.5, 3.5]}))
    (batch,) = ArrowTable([path]).plain((), (0, 1)).read(["word"], 1, 4)
    assert batch["word"].to_pylist() == words[1:]
    with raises(DataError, match="row 1 has no value", column="word"):
        open_source([path], Roles(labels=("y",)))
    complete = arrow.table({"x": [0.5, 1.5], "word": views.slice(2)})
    source = open_source([write(tmp_path / "2.arrow", complete)], Roles(labels=("word",)))
    assert [source.class_names[label] for label in source.read(0, 2)["label"]] == words[2:]


def test_labels_do_not_wrap_around(tmp_path: Path) -> None:
    table = arrow.table({"a": [1.5, 2], "y": arrow.array([0, 1 << 63], arrow.uint64())})
    with raises(DataError, match="too large", column="y"):
        open_source([write(tmp_path / "1.parquet", table)])


def test_columns_of_lists_are_arrays(tmp_path: Path) -> None:
    x = np.arange(24, dtype=np.uint8).reshape(4, 3, 2)
    fixed = arrow.FixedSizeListArray.from_arrays(
        arrow.FixedSizeListArray.from_arrays(arrow.array(x.reshape(-1)), 2), 3
    )
    tensors = arrow.FixedShapeTensorArray.from_numpy_ndarray(x.astype(np.float32))
    lists = arrow.array(x.reshape(4, 6).tolist(), arrow.list_(arrow.int32()))
    table = arrow.table(
        {"image": fixed, "tensor": tensors, "list": lists, "n": [1, 2, 3, 4], "y": [0, 1, 0, 1]}
    )
    source = open_source([write(tmp_path / "a.parquet", table, 3)])
    found = source.read(1, 4)
    np.testing.assert_array_equal(found["image"], x[1:])
    np.testing.assert_array_equal(found["tensor"], x[1:])
    np.testing.assert_array_equal(found["list"], x.reshape(4, 6)[1:])
    assert found["features"].tolist() == [[2], [3], [4]] and found["label"].tolist() == [1, 0, 1]
    features = [name for name, field in source.fields.items() if field.role == "feature"]
    assert features == ["features", "image", "tensor", "list"]
    assert source.read(0, 0)["image"].shape == source.read(4, 4)["image"].shape == (0, 3, 2)


def test_a_table_without_label_says_what_could_be_one(tmp_path: Path) -> None:
    table = arrow.table({"w": [0.5] * 9, "kind": [0, 1, 2] * 3})
    assert open_source([write(tmp_path / "a.parquet", table)]).candidates == ("kind",)


# Columns, roles, the column concerned, and a term of the message
WRONG: dict[str, tuple[Any, Roles, str, str]] = {
    "a gap": ({"x": [1.0, None, 2.0], "y": [0, 1, 0]}, Roles(), "x", "row 1"),
    "a gap in the label": ({"x": [1.0, 2.0], "y": ["a", None]}, Roles(), "y", "row 1"),
    "ragged lists": ({"x": [[[1]], [[1, 2]]], "y": [0, 1]}, Roles(), "x", "1 to 2"),
    "a gap in a list": ({"x": [[1, None], [1, 2]], "y": [0, 1]}, Roles(), "x", "as floats"),
    "structs": ({"x": [{"a": 1}], "y": [0]}, Roles(), "x", "struct<"),
    "bytes": ({"x": [b"a"], "y": [0]}, Roles(), "x", "binary"),
    "no such column": ({"x": [1], "y": [0]}, Roles(labels=("z",)), "z", "--label"),
    "no such feature": ({"x": [1], "y": [0]}, Roles(features=("z",)), "z", "--feature"),
    "a name taken twice": (
        {"features": [[1, 2]], "a": [1.0], "y": [0]},
        Roles(),
        "features",
        "rename",
    ),
    "a list beside a number": (
        {"x": [1.0], "u": [[1, 2]], "v": [1]},
        Roles(labels=("u", "v")),
        "u",
        "lists",
    ),
    "no rows": ({"x": arrow.array([], arrow.int32())}, Roles(), "", "no rows"),
    "only a label": ({"y": [1]}, Roles(), "", "feature"),
}


@pytest.mark.parametrize("name", WRONG)
def test_wrong_tables(tmp_path: Path, name: str) -> None:
    content, roles, column, words = WRONG[name]
    path = write(tmp_path / "a.parquet", arrow.table(content))
    with raises(DataError, match=words, file=path, column=column) as caught:
        open_source([path], roles)
    assert caught.value.remedy


def test_numbers_that_are_none(tmp_path: Path, context: Any) -> None:
    path = write(tmp_path / "a.parquet", arrow.table({"x": [1.0, np.nan], "y": [0, 1]}))
    with raises(DataError, match="row 1", file=path, column="x"):
        open_source([path])
    path = write(tmp_path / "a.parquet", arrow.table({"x": [1.0, 1e300], "y": [0, 1]}))
    source = open_source([path])  # 1e300 is infinity as float32
    with raises(DataError, match="row 1 .* column 'x'", column="features"):
        write_dataset(source, tmp_path / "set", WriteOptions(1), context, lambda count: None)


def test_files_that_differ(tmp_path: Path) -> None:
    first = write(tmp_path / "1.parquet", arrow.table({"x": [1.0], "y": [1]}))
    other = write(tmp_path / "2.parquet", arrow.table({"x": [1], "y": [1]}))
    third = write(tmp_path / "3.parquet", arrow.table({"z": [1.0], "y": [1]}))
    assert open_source([first, other]).samples == 2
    with raises(DataError, match=r"1\.parquet", file=third, column="x"):
        open_source([first, third])
    ragged = write(tmp_path / "4.parquet", arrow.table({"x": [[[1, 2]], [[1, 2, 3]]]}), 1)
    with raises(DataError, match="length", file=ragged, column="x"):
        open_source([ragged]).read(0, 2)


@pytest.mark.parametrize("suffix", [".parquet", ".arrow"])
def test_damaged_files(tmp_path: Path, suffix: str) -> None:
    whole = write(tmp_path / f"a{suffix}", arrow.table(columns())).read_bytes()
    bad = tmp_path / f"b{suffix}"
    for content in (b"", b"PAR1", whole[:-50], whole[: len(whole) // 2], b"x" * 1000):
        bad.write_bytes(content)
        with pytest.raises(DataError) as caught:
            open_source([bad], Roles(labels=("kind",)))
        assert caught.value.file == str(bad) and caught.value.remedy
    rng = np.random.default_rng(0)
    for _ in range(60):  # either an error of ours or some numbers, never a crash
        spoiled = bytearray(whole)
        for position in rng.integers(0, len(whole), 8):
            spoiled[position] = rng.integers(0, 256)
        bad.write_bytes(spoiled)
        try:
            source = open_source([bad], Roles(labels=("kind",)))
            source.read(0, source.samples)
        except DataError:
            pass


def test_each_word_of_a_feature_column_is_a_feature(tmp_path: Path) -> None:
    soil = arrow.array(["clay", "sand", None, "clay"]).dictionary_encode()
    days = [datetime(2020, 1, day) for day in range(1, 5)]
    columns = {"soil": soil, "day": days, "depth": [1.0, 2, 3, 4], "kind": ["a", "b", "a", "b"]}
    parquet.write_table(arrow.table(columns), tmp_path / "a.parquet", row_group_size=2)
    with raises(DataError, match="row 2", column="soil"):
        formats.open_source([tmp_path / "a.parquet"], "kind").read(0, 4)
    source = formats.open_source([tmp_path / "a.parquet"], "kind", missing=True)
    assert source.fields["features"].columns == ("soil=clay", "soil=sand", "depth")
    found = source.read(0, 4)["features"]
    np.testing.assert_array_equal(found[:, 0], [1, 0, np.nan, 1])
    known: dict[str, Any] = {name: {} for name in ("soil=sand", "depth")}
    trained = formats.open_source([tmp_path / "a.parquet"], known=known, missing=True)
    assert trained.fields["features"].columns == ("soil=sand", "depth")
    assert any("such as 'clay'" in note for note in trained.notes)
