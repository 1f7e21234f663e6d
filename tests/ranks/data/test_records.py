"""Ranks scan a file of records together, and find what one process finds."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.data.records import index
from mpidl.data.records.files import RecordFiles
from mpidl.data.records.record import count_bytes
from tests.unit.data.records.test_files import FILES, draw_rows

pytestmark = pytest.mark.mpi


@pytest.mark.ranks(2, 3)
@pytest.mark.quick("plain.csv")
@pytest.mark.parametrize("name", ["plain.csv", "windows.jsonl", "array.json", "groups.parquet"])
def test_parallel_scan_equals_a_serial_one(context, tmp_path, monkeypatch, name):
    monkeypatch.setattr(index, "SEGMENT_BYTES", 1000)
    # Segments start inside these cells, whose lines look like rows.
    traps = [{"id": "t", "text": "1,a\n" * 400}] * 40
    rows = [{"id": "0", "text": "a"}] * 1100 + traps + draw_rows(300)
    path = context.bcast_object(tmp_path, Path) / name
    context.on_root(lambda: path.write_bytes(FILES[name](rows)), "writing", int)
    with RecordFiles([path], context) as files, RecordFiles([path]) as alone:
        for each in (files, alone):
            each.scan(lambda record: count_bytes(record.fields))
        np.testing.assert_array_equal(files.weights, alone.weights)
        records = [files.read(number, number + 1)[0] for number in range(len(files))]
        assert records == list(alone)
    assert [record.checked() for record in records] == rows
