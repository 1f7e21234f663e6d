"""Texts that stay in their files, against the values that were written."""

import numpy as np
import pyarrow as arrow
import pytest

from mpidl.errors import DataError
from mpidl.importers.records import streamed
from mpidl.importers.records.files import RecordFiles
from tests.support.data.records import FILES, count_read_bytes, to_jsonl
from tests.support.raising import raises

pytestmark = pytest.mark.ci


def read(table, name, start, stop):
    return [cell for batch in table.read([name], start, stop) for cell in batch[0].to_pylist()]


@pytest.mark.parametrize("name", ["plain.csv", "packed.jsonl.gz"])
def test_memory_is_bounded_in_order_and_reading_in_any_order(tmp_path, monkeypatch, name):
    monkeypatch.setattr(streamed, "BLOCK_BYTES", 20_000)
    monkeypatch.setattr(streamed, "CACHE_BYTES", 50_000)
    random = np.random.default_rng(0)
    rows = [{"text": random.bytes(500).hex(), "site": n // 7} for n in range(1000)]
    size = (path := tmp_path / name).write_bytes(FILES[name](rows))
    table = streamed.StreamedTable(RecordFiles([path]), None, ["text"])
    before = arrow.total_allocated_bytes()
    for low in range(0, 1000, 10):
        assert read(table, "text", low, low + 10) == [row["text"] for row in rows[low : low + 10]]
    assert arrow.total_allocated_bytes() - before < 200_000
    before = count_read_bytes()
    for row in random.permutation(1000).tolist():
        assert read(table, "text", row, row + 1) == [rows[row]["text"]]
    assert count_read_bytes() - before < 2 * size
    assert read(table, "site", 0, 1000) == [row["site"] for row in rows]


def test_late_columns_are_found_and_a_changed_text_is_rejected(tmp_path):
    rows = [{"text": "a"}] * 300 + [{"text": "b ", "label": 1, "meta": {"site": "x"}}]
    (path := tmp_path / "a.jsonl").write_text(to_jsonl(rows))
    table = streamed.StreamedTable(RecordFiles([path]), None, ["text"], is_held="label".__eq__)
    assert set(table.names) == {"text", "label", "meta.site"}
    assert read(table, "label", 299, 301) == [None, 1]
    path.write_text(to_jsonl(rows).replace('"b "', '"b" '))
    with raises(DataError, match="changed"):
        read(table, "text", 300, 301)
