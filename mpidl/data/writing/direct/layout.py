"""The layout of an HDF5 file in which no value moves, however many samples it ends up with.

    header | group 0 | group 1 | ... | held fields | chunk indexes | padding to a page

A group has a fixed number of samples, field by field. With one group or one field in the groups,
the HDF5 datasets are contiguous; otherwise each field of a group is an unfiltered chunk. Fields as
small as labels are held in memory until the shard is closed. HDF5 writes the header for datasets
without storage, and their addresses are then filled in (HDF5 File Format Specification 3.0).
"""

from __future__ import annotations

import io
import struct
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

import numpy as np

import mpidl
from mpidl.base.files.sharedfs import PAGE
from mpidl.data.storage.arrays.array_header import ArrayHeader, find_address_field
from mpidl.data.storage.arrays.chunk_table import encode_btree
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.scales import write_scales
from mpidl.data.writing.records import SampleSchema

GROUP_BYTES = 256 << 10  # unless a sample is larger; the last group is padded to this size
HELD_BYTES = 4 << 20  # of all held fields of a full shard
_END_ADDRESS = 40  # in a superblock of version 0 (II.A)


class ShardMetadata(NamedTuple):
    """All bytes of an HDF5 file of `size` bytes that precede or follow its values."""

    head: bytes
    tail: bytes
    size: int
    arrays: dict[str, ArrayHeader]


class DirectLayout:
    """The offsets in the shards of one dataset, which hold up to `capacity` samples each.

    Attributes:
        held: The bytes per sample of each field that follows the groups.
        grouped: The bytes per sample of each other field.
        group_rows: The samples in a group.
    """

    def __init__(self, schema: SampleSchema, capacity: int) -> None:
        self.schema = schema
        self.capacity = capacity
        self.held: dict[str, int] = {}
        self.grouped: dict[str, int] = {}
        total = 0
        for size, name in sorted((f.sample_bytes, name) for name, f in schema.fields.items()):
            total += size
            if total * capacity <= HELD_BYTES and total < schema.sample_bytes:
                self.held[name] = size
            else:
                self.grouped[name] = size
        self._width = sum(self.grouped.values())
        self._before: dict[str, int] = {}  # bytes per sample of the earlier fields of its kind
        for sizes in (self.held, self.grouped):
            self._before.update(zip(sizes, accumulate(sizes.values(), initial=0), strict=False))
        self.group_rows = 1
        if len(self.grouped) > 1:
            self.group_rows = max(1, min(capacity, GROUP_BYTES // schema.sample_bytes))

    @cached_property
    def _start(self) -> int:
        """Return the room for the header, whose size depends only on whether it has chunks."""
        has_chunks = any(self._choose_chunks(name, self.capacity) for name in self.grouped)
        counts = (1, self.capacity) if has_chunks else (1,)
        longest = max(len(self._create_header(rows)[0]) for rows in counts)
        return longest + -longest % PAGE

    def locate_group(self, number: int) -> int:
        """Return the offset of a group."""
        return self._start + number * self.group_rows * self._width

    def locate_grouped(self, name: str, group: int) -> int:
        """Return the offset of a field's samples in a group."""
        return self.locate_group(group) + self.group_rows * self._before[name]

    def locate_held(self, name: str, rows: int) -> int:
        """Return the offset of a held field in a shard of `rows` samples."""
        return self.locate_group(self.count_groups(rows)) + rows * self._before[name]

    def count_groups(self, rows: int) -> int:
        """Return the number of groups that `rows` samples begin."""
        return -(-rows // self.group_rows)

    def _choose_chunks(self, name: str, rows: int) -> tuple[int, ...]:
        if name in self.held or len(self.grouped) == 1 or rows <= self.group_rows:
            return ()
        return (self.group_rows, *self.schema.fields[name].shape)

    def _create_header(self, rows: int) -> tuple[bytearray, dict[str, int]]:
        """Return a file without samples, and the address of each field's object header."""
        fields = dict(sorted(self.schema.fields.items()))  # ranks may have different orders
        objects = {}
        memory = io.BytesIO()
        with h5py.File(memory, "w", libver="earliest") as file:  # metadata without checksums
            file.attrs["mpidl"] = mpidl.__version__
            for name, field in fields.items():
                chunks = self._choose_chunks(name, rows) or None
                array = file.create_dataset(name, (rows, *field.shape), field.dtype, chunks=chunks)
                objects[name] = h5py.h5g.get_objinfo(array.id).objno[0]
            if grids := self.schema.repeated_grids:
                write_scales(file, fields, grids.fields)
        return bytearray(memory.getvalue()), objects

    def describe(self, rows: int) -> ShardMetadata:
        """Return the metadata of a shard that ends after `rows` samples."""
        head, objects = self._create_header(rows)
        assert head[8] == 0 and len(head) <= self._start, "HDF5 has written an unexpected header"
        groups = self.count_groups(rows)
        end = self.locate_group(groups) + rows * sum(self.held.values())
        tail = bytearray()
        arrays = {}
        for name, field in self.schema.fields.items():
            form = (rows, *field.shape), np.dtype(field.dtype).str
            if name in self.held:
                array = ArrayHeader(*form, "contiguous", self.locate_held(name, rows))
            elif chunks := self._choose_chunks(name, rows):
                array = ArrayHeader(*form, "btree", end + len(tail), chunks=chunks)
                tail += encode_btree(array, [self.locate_grouped(name, n) for n in range(groups)])
            else:
                array = ArrayHeader(*form, "contiguous", self.locate_grouped(name, 0))
            struct.pack_into("<Q", head, find_address_field(head, objects[name]), array.address)
            arrays[name] = array
        tail += bytes(-(end + len(tail)) % PAGE)
        struct.pack_into("<Q", head, _END_ADDRESS, end + len(tail))
        head += bytes(self._start - len(head))
        return ShardMetadata(bytes(head), bytes(tail), end + len(tail), arrays)
