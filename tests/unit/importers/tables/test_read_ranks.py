"""Ranks that read a table together decide as one does, and all have its numbers."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as arrow
import pytest
from pyarrow import csv, parquet

from mpidl.data.schema.plan_options import read_words
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.tables.text import blocks as text_blocks
from mpidl.importers.tables.text import table as text_scan
from tests.support.raising import raises
from tests.support.thread_ranks import on_ranks

pytestmark = pytest.mark.ci

ROWS = [
    f'{row},{row / 4},"{row * 1000:,}",{"clay" if row < 30 else "sand"},day {row},{row % 3}'
    for row in range(60)
]


@pytest.fixture(params=["csv", "parquet"])
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Path:
    """A table whose columns look unlike in the parts of the ranks."""
    monkeypatch.setattr(text_blocks, "BLOCK", 64)
    monkeypatch.setattr(text_scan, "_SMALL", 0)
    path = tmp_path / "a.csv"
    path.write_text("\n".join(["id,size,price,soil,name,y", *ROWS]) + "\n")
    if request.param == "parquet":
        table = csv.read_csv(path)
        path = tmp_path / "a.parquet"
        parquet.write_table(table, path, row_group_size=7)
    return path


@pytest.mark.slow
def test_any_number_of_ranks_reads_the_same(path: Path) -> None:
    alone = open_source([path])
    for source in on_ranks(3, lambda rank: open_source([path], context=rank)):
        assert source.fields == alone.fields
        assert source.fields["features"].columns == ("size", "price", "soil=clay", "soil=sand")
        assert source.plan == alone.plan and source.notes == alone.notes
        for low, high in ((0, 60), (19, 41), (60, 60)):
            found = source.read(low, high)
            for name, array in alone.read(low, high).items():
                np.testing.assert_array_equal(found[name], array)
        np.testing.assert_array_equal(source.values("name"), alone.values("name"))


@pytest.mark.parametrize("path", ["csv"], indirect=True)
def test_all_ranks_refuse_what_one_of_them_has(path: Path) -> None:
    path.write_text("\n".join(["id,size,y", *(f"{row},{row},1" for row in range(50)), "50,four,1"]))
    with raises(DataError, match="line 52 .*'four'", file=path, column="size"):
        on_ranks(3, lambda rank: open_source([path], context=rank))


@pytest.mark.parametrize("repeated", [5, 1498])
def test_many_distinct_strings_are_judged_alike_on_any_number_of_ranks(tmp_path, repeated):
    """A profile keeps only some strings; which ones must not depend on the partition."""
    names = [f"n{row:04d}" for row in range(1500)]
    names[repeated + 1] = names[repeated]
    path = tmp_path / "a.parquet"
    parquet.write_table(arrow.table({"name": names[::-1], "x": np.arange(1500.0)}), path)
    for ranks in (2, 5):
        plans = on_ranks(ranks, lambda rank: open_source([path], context=rank).plan)
        assert plans == [open_source([path]).plan] * ranks


def test_thousands_of_series_keep_distinct_codes(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("station,x\n" + "".join(f"s{row // 2},{row}.5\n" for row in range(3000)))
    plan = read_words(["station=series"])
    for source in on_ranks(2, lambda rank: open_source([path], plan=plan, context=rank)):
        assert len(np.unique(source.values("station"))) == 1500
