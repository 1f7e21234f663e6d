"""Ranks scan a file of records together, and find what one process finds."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.importers.records import index, reader, streamed
from mpidl.importers.records.files import RecordFiles
from mpidl.importers.records.record import count_bytes
from tests.support.data.records import FILES, draw_rows

pytestmark = [pytest.mark.mpi, pytest.mark.slow]


@pytest.mark.ci("plain.csv")
@pytest.mark.ranks(2, 3)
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


@pytest.mark.ci("plain.csv")
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("name", ["plain.csv", "array.json", "packed.jsonl.gz"])
def test_ranks_share_the_reading_for_shard(context, tmp_path, monkeypatch, name):
    monkeypatch.setattr(index, "SEGMENT_BYTES", 50_000)
    monkeypatch.setattr(streamed, "BLOCK_BYTES", 5000)
    rows = [{"id": n, "text": f"ü{n} " * 40, "label": n // 1000} for n in range(3000)]
    monkeypatch.chdir(context.bcast_object(tmp_path, Path))
    context.on_root(lambda: Path(name).write_bytes(FILES[name](rows)), "writing", int)
    sizes = []
    read_up_to = reader.read_up_to

    def count(file, size):
        sizes.append(len(data := read_up_to(file, size)))
        return data

    monkeypatch.setattr(reader, "read_up_to", count)
    assert main(f"shard {name} --text text --split 0.8,0.2 --shards 3 --out data".split()) == 0
    totals = context.allgather_object(sum(sizes), int)
    if name.endswith(".gz"):
        assert max(totals) < 2.5 * len(FILES["plain.jsonl"](rows))
    else:
        assert sum(totals) < 2.5 * Path(name).stat().st_size
    stored = []
    for split in "train", "test":
        with Reader(f"data/{split}") as dataset:
            arrays = dataset.read([(0, len(dataset))])
            texts = dataset.fields["text"].decode(arrays["text"])
            stored += zip(arrays["id"], texts, arrays["label"], strict=True)
    assert sorted(stored) == [tuple(row.values()) for row in rows]
