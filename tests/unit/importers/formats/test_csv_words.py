"""Tables with columns of words among the features, and with a column that tells rows apart."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.tables.columns.kinds import MAX_ONE_HOT
from tests.support.raising import raises

pytestmark = pytest.mark.ci

TABLE = "soil,depth,kind\nclay,1,a\n sand,2,b\nclay,3,a\n"
COLUMNS = ("soil=clay", "soil=sand", "depth")


@pytest.fixture
def table(tmp_path: Path) -> Path:
    path = tmp_path / "a.csv"
    path.write_text(TABLE)
    return path


def test_each_word_is_a_feature(table: Path) -> None:
    source = open_source([table], "kind")
    assert source.fields["features"].columns == COLUMNS
    assert source.read(0, 3)["features"].tolist() == [[1, 0, 1], [0, 1, 2], [1, 0, 3]]
    assert any("2 categories" in note for note in source.notes)
    named = open_source([table], "kind", features=["soil"])
    assert named.fields["features"].columns == COLUMNS[:2]


@pytest.mark.core
def test_a_trained_model_finds_its_words_in_another_table(table: Path) -> None:
    table.write_text("depth,name,soil\n5,x,sand\n6,y,peat\n")
    known = {name: {} for name in COLUMNS}
    with raises(DataError, match="line 3 has 'peat'", column="soil"):
        open_source([table], known=known)
    table.write_text("depth,name,soil\n5,x,sand\n6,y,clay\n")
    source = open_source([table], known=known)
    order = [source.fields["features"].columns.index(name) for name in COLUMNS]
    assert source.read(0, 2)["features"][:, order].tolist() == [[0, 1, 5], [1, 0, 6]]


def test_missing_words_are_missing_values(table: Path) -> None:
    table.write_text(TABLE.replace(" sand", "NA"))
    with raises(DataError, match="line 3", file=table, column="soil"):
        open_source([table], "kind")
    found = open_source([table], "kind", missing=True).read(0, 3)["features"]
    assert np.isnan(found[1, 0]) and found[:, 0].tolist()[::2] == [1, 1]


def test_a_column_of_very_many_words_is_left_out(table: Path) -> None:
    rows = [f"name {row},{row},{'ab'[row % 2]}" for row in range(MAX_ONE_HOT + 1)]
    table.write_text("\n".join(["who,size,kind", *rows]))
    source = open_source([table], "kind")
    assert source.fields["features"].columns == ("size",)
    assert any("'who'" in note for note in source.notes)
    with raises(DataError, match=str(MAX_ONE_HOT), column="who"):
        open_source([table], "kind", features=["who", "size"])


def test_dates_are_left_out(table: Path) -> None:
    table.write_text("day,x,kind\n2020-01-31,1,a\n2020-02-01 12:30,2,b\n")
    assert open_source([table], "kind").fields["features"].columns == ("x",)


def test_without_a_label_words_may_be_the_label(table: Path) -> None:
    source = open_source([table])
    assert source.candidates == ("soil", "kind") and source.label is None


@pytest.mark.parametrize("first", ["7", "r7"])
def test_ids_are_kept_and_no_features(table: Path, first: str) -> None:
    table.write_text(f"id,x,kind\n{first},1,a\n8,2,b\n")
    source = open_source([table], "kind")
    assert source.fields["features"].columns == ("x",)
    if first == "7":
        assert source.read(0, 2)["id"].tolist() == [7, 8]
    else:
        assert tuple(open_source([table], known={"x": {}}).keys) == (first, "8")
    named = open_source([table], "kind", features=["id"] if first == "7" else ["x"])
    assert named.read(0, 2)["features"].shape == (2, 1)
