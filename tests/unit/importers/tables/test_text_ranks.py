"""Text files are read in pieces by several ranks: as if one read them at once."""

from __future__ import annotations

import csv
import gzip
import io
import os
import random
import threading
import tracemalloc
from pathlib import Path
from typing import Any

import pyarrow as arrow
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.errors import DataError
from mpidl.importers.tables.text import blocks as text_blocks
from mpidl.importers.tables.text import table as text_scan
from mpidl.importers.tables.text.dialect import SEPARATORS
from mpidl.importers.tables.text.table import open_text
from tests.support.data.text_tables import rows_of
from tests.support.raising import raises
from tests.support.thread_ranks import on_ranks

pytestmark = pytest.mark.ci

WORDS = ["cat", "a dog", "two\nlines", "two\r\nlines", 'a "quote"', "é", "1,5 m", ";", "a\tb", ""]


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Blocks of some rows, and no file that one rank would read alone."""
    monkeypatch.setattr(text_blocks, "BLOCK", 32)
    monkeypatch.setattr(text_blocks, "BLOCK_COLUMNS", 1)  # as for a wide table
    monkeypatch.setattr(text_scan, "_SMALL", 0)


def write(rows: list[tuple[str, ...]], seed: int) -> bytes:
    """A table as some program might write it."""
    choose = random.Random(seed)
    separator = choose.choice([*SEPARATORS][:4])
    ending = choose.choice(["\n", "\r\n"])
    text = io.StringIO(newline="")
    quoting = choose.choice([csv.QUOTE_ALL, csv.QUOTE_MINIMAL, csv.QUOTE_NONNUMERIC])
    writer = csv.writer(text, delimiter=separator, lineterminator=ending, quoting=quoting)
    titles, repeated = choose.random() < 0.3, choose.random() < 0.3
    if titles:
        text.write(f"Some pets{ending}{ending}")
    for number, row in enumerate([("number", "pet", "weight"), *rows]):
        writer.writerow(row)
        if choose.random() < 0.1:
            text.write(choose.choice([ending, f"# a remark{ending}"]))
        if repeated and number % 20 == 10:
            writer.writerow(("number", "pet", "weight"))
    content = text.getvalue()
    if choose.random() < 0.2:
        content = content.removesuffix(ending)
    encoded = content.encode(choose.choice(["utf-8", "utf-8-sig", "utf-16"]))
    return gzip.compress(encoded, 1) if choose.random() < 0.3 else encoded


@given(st.lists(st.sampled_from(WORDS), min_size=3, max_size=60), st.integers(0, 10**6), st.data())
@settings(
    max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@pytest.mark.usefixtures("small")
def test_what_was_written_is_read_on_any_number_of_ranks(
    tmp_path: Path, words: list[str], seed: int, data: st.DataObject
) -> None:
    rows = [(str(n), word, f"{n / 7:.3f}") for n, word in enumerate(words)]
    path = tmp_path / "a.csv"
    path.write_bytes(write(rows, seed))
    ranks = data.draw(st.integers(1, 4))

    def read(context: Any) -> tuple[list[tuple[str, ...]], int | None, tuple[str, ...]]:
        table = open_text([path], context)
        return rows_of(table), table.total, table.names

    found = on_ranks(ranks, read)
    assert [row for part, _, _ in found for row in part] == rows
    assert {(total, names) for _, total, names in found} == {
        (len(rows), ("number", "pet", "weight"))
    }


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("ranks", [1, 3])
def test_lines_are_counted_over_pieces(tmp_path: Path, ranks: int) -> None:
    path = tmp_path / "a.csv"
    good = '1,2,"a\nb"\n\n' * 20  # three lines each
    for last, what in (
        ("1,2\n", "line 62 .*2 column"),
        ('1,2,"c\n', "(?s)line 62 .*quote"),
        ('1,2,"c"d\n', "(?s)line 62 .*quote"),
    ):
        path.write_text("a,b,y\n" + good + last + '1,2,"a\nb"\n' * 20)
        with raises(DataError, match=what, file=path):
            on_ranks(ranks, lambda context: rows_of(open_text([path], context)))
    path.write_text("a,b,y\n" + good + "7,8,9\n" + good)

    def place(context: Any) -> list[str]:
        table = open_text([path], context)
        return [table.place(n) for n, row in enumerate(rows_of(table)) if row[0] == "7"]

    assert [one for part in on_ranks(ranks, place) for one in part] == ["line 62"]


@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz"])
@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
@pytest.mark.parametrize("wrong", [b"\xff", b"\xe2\x82,", b'"x"y\n\xff'])
def test_bytes_that_are_no_text_are_found_where_they_are(
    tmp_path: Path, name: str, mark: bytes, wrong: bytes
) -> None:
    content = mark + b"a,b\n" + b"1,2\n" * 50_000 + wrong + b"\n1,2\n" * 50_000
    (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith("gz") else content)
    with pytest.raises(UnicodeDecodeError) as expected:
        content.decode("utf-8-sig")
    with raises(DataError, file=tmp_path / name) as caught:
        open_text([tmp_path / name])
    assert f"in position {expected.value.start}" in str(caught.value)


def test_memory_is_that_of_a_piece(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_blocks, "BLOCK", 1 << 14)
    path = tmp_path / "a.csv"
    path.write_text("a,b,c,d,e,f,y\n" + "0.125,1.25,12.5,125,-0.5,-1e-3,dog\n" * 40_000)
    open_text([path])  # imports stay
    tracemalloc.start()
    before = arrow.total_allocated_bytes()
    try:
        table = open_text([path])
        for _, batch in table.pieces(table.names):
            assert arrow.total_allocated_bytes() - before < 1 << 20
            del batch
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 2 << 20, f"{peak:,} bytes for a file of {path.stat().st_size:,}"


def test_a_pipe_is_read_once(tmp_path: Path) -> None:
    path = tmp_path / "pipe.csv"
    os.mkfifo(path)
    writer = threading.Thread(target=path.write_bytes, args=(b"a;y\n1,5;0\n",))
    writer.start()
    assert rows_of(open_text([path])) == [("1,5", "0")]
    writer.join()


@pytest.mark.parametrize("change", ["a,b\n1,2\n", "a,b\n1,2\n3,4\n5,6\n", "a\n1\n2\n"])
def test_a_file_that_changes_is_refused(tmp_path: Path, change: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text("a,b\n1,2\n3,4\n")
    table = open_text([path])
    path.write_text(change)
    with raises(DataError, match="changed", file=path):
        rows_of(table)


@pytest.mark.ci("0")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.usefixtures("small")
def test_blocks_do_not_depend_on_the_number_of_ranks(tmp_path, seed):
    """The blocks determine which rows are sampled to choose the column types."""
    words = random.Random(seed).choices(WORDS, k=40)
    path = tmp_path / "a.csv"
    path.write_bytes(write([(str(n), word, f"{n / 7:.3f}") for n, word in enumerate(words)], seed))

    def blocks(context):
        return [(slot.block.start, slot.block.size) for slot in open_text([path], context).every]

    for ranks in (2, 3, 5):
        assert on_ranks(ranks, blocks) == [blocks(None)] * ranks
