"""Recomputes the running statistics of a dataset that was written without commits."""

from __future__ import annotations

from pathlib import Path

from mpidl.base.files import reading
from mpidl.base.files.outages import retrying
from mpidl.data.prepare.fields import Tally
from mpidl.data.prepare.writer import MAX_CHUNK_BYTES, list_boxes
from mpidl.data.schema.manifest import Shard
from mpidl.data.schema.ranges import split_ranges
from mpidl.data.storage.hdf5 import open_file, trusted_dataset
from mpidl.data.storage.shard_checks import verify_shard
from mpidl.data.writing.records import SampleSchema, Tallies
from mpidl.data.writing.tallies import add_to_tally


@retrying
def tally_shard(folder: Path, shard: Shard, schema: SampleSchema) -> Tallies:
    """Verify a shard and return its tallies, in bounded memory."""
    path = folder / shard.file
    verify_shard(path, shard, checksum=True)
    tallies = {}
    with reading(path), open_file(path) as file:
        for name, field in schema.fields.items():
            tallies[name] = tally = Tally.of(field)
            tally.highest = (field.classes or 0) - 1  # other splits may have further classes
            dataset = trusted_dataset(file, shard.dataset(name), path)
            step = max(1, MAX_CHUNK_BYTES // field.sample_bytes)
            for start, stop in split_ranges([(0, shard.samples)], step):
                for box in list_boxes(field):
                    add_to_tally(tally, dataset[start:stop, *box], field, schema, box)
            tally.finish_segment(0)
    return tallies
