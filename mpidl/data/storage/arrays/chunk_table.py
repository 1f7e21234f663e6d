"""Locates all chunks of an HDF5 dataset in linear time, and writes such an index.

HDF5's own query for a chunk's address searches the whole index, and its iterator is missing from
the versions that many clusters have.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.arrays.array_header import ArrayHeader
from mpidl.data.storage.arrays.file_bytes import OffsetStream, ReadBytes
from mpidl.data.storage.hdf5 import h5py

_NODE = struct.Struct("<5sBH16x")  # signature and type, level, entries; the siblings are skipped
_LINKED_NODE = struct.Struct("<5sBHqq")  # with its siblings
_CHILDREN = 64  # of a full node, in a file whose superblock has version 0


class ChunkTable(NamedTuple):
    """The written chunks of an HDF5 dataset.

    Attributes:
        numbers: Ascending row-major positions in the grid of chunks.
        offsets: File offsets.
        sizes: Stored bytes.
        masks: Bit i is set if filter i was skipped.
    """

    numbers: Indices
    offsets: Indices
    sizes: Indices
    masks: Indices


def locate_chunks(header: ArrayHeader, name: str, read: ReadBytes, size: int) -> ChunkTable:
    """Return the chunks of the HDF5 dataset `name` in a file of `size` bytes.

    Raises:
        OSError: The chunk index is damaged.
    """
    if header.access == "btree":
        table = _read_btree(header, name, read, size)
    else:
        table = _probe_chunks(header, name, read, size)
    is_inside = (table.offsets > 0) & (table.sizes > 0) & (table.offsets <= size - table.sizes)
    if not is_inside.all() or (np.diff(table.numbers) <= 0).any():
        raise _damaged(name)
    return table


def _damaged(name: str) -> OSError:
    return OSError(f"the chunk index of {name!r} is invalid")


def _describe_entry(header: ArrayHeader) -> np.dtype[np.void]:
    corner = ("corner", "<i8", (len(header.shape) + 1,))
    return np.dtype([("size", "<u4"), ("mask", "<u4"), corner, ("child", "<i8")])


def encode_btree(header: ArrayHeader, offsets: Sequence[int]) -> bytes:
    """Return the B-tree at `header.address`, root first, for unfiltered chunks of whole rows."""
    entry = _describe_entry(header)
    # A node has one key more than children: the corner that follows its last chunk.
    node_bytes = _NODE.size + (_CHILDREN + 1) * entry.itemsize - 8
    counts = [-(-len(offsets) // _CHILDREN)]  # of the nodes on each level, from the leaves
    while counts[-1] > 1:
        counts.append(-(-counts[-1] // _CHILDREN))
    tree = b""
    children = offsets
    for level, count in enumerate(counts):
        start = header.address + sum(counts[level + 1 :]) * node_bytes
        addresses = range(start, start + count * node_bytes, node_bytes)
        siblings = [-1, *addresses, -1]
        nodes = []
        for number in range(count):
            below = children[number * _CHILDREN : (number + 1) * _CHILDREN]
            chunks = (number * _CHILDREN + np.arange(len(below) + 1)) * _CHILDREN**level
            entries = np.zeros(len(below) + 1, entry)
            entries["size"] = np.where(chunks < len(offsets), header.chunk_bytes, 0)
            entries["corner"][:, 0] = np.minimum(chunks, len(offsets)) * header.chunks[0]
            entries["child"][:-1] = below
            links = siblings[number], siblings[number + 2]
            head = _LINKED_NODE.pack(b"TREE\x01", level, len(below), *links)
            nodes.append((head + entries.tobytes()[:-8]).ljust(node_bytes, b"\0"))
        tree = b"".join(nodes) + tree
        children = addresses
    return tree


def _read_btree(header: ArrayHeader, name: str, read: ReadBytes, size: int) -> ChunkTable:
    """Read a version 1 B-tree (HDF5 File Format Specification 3.0, III.A.1), level by level."""
    entry = _describe_entry(header)
    entries = np.empty(0, entry)
    nodes = [header.address] if header.address else []
    expected = _NODE.unpack(read(header.address, _NODE.size).data)[1] if nodes else 0
    unread = size  # nodes do not overlap, which bounds the work on a forged tree
    while nodes:
        bodies = []
        for address in nodes:
            signature, level, count = _NODE.unpack(read(address, _NODE.size).data)
            unread -= _NODE.size + count * entry.itemsize
            if signature != b"TREE\x01" or level != expected or unread < 0:
                raise _damaged(name)
            bodies.append(read(address + _NODE.size, count * entry.itemsize))
        entries = np.concatenate(bodies).view(entry)
        nodes = (entries["child"] + header.base).tolist() if expected else []
        expected -= 1
    cells, remainders = np.divmod(entries["corner"][:, :-1], header.chunks)
    if remainders.any() or ((cells < 0) | (cells >= header.grid)).any():
        raise _damaged(name)
    return ChunkTable(
        np.asarray(np.ravel_multi_index(tuple(cells.T), header.grid), np.int64),
        entries["child"] + header.base,
        entries["size"].astype(np.int64),
        entries["mask"].astype(np.int64),
    )


class _ProbeStream(OffsetStream):
    """A file object that records the offset of each read into `target` instead of performing it."""

    def __init__(self, read: ReadBytes, size: int, room: int) -> None:
        super().__init__(read, size)
        self.target = np.empty(room, np.uint8)
        self.offsets: list[int] = []

    def readinto(self, memory: Any) -> int:
        if not np.may_share_memory(np.frombuffer(memory, np.uint8), self.target):
            return super().readinto(memory)
        self.offsets.append(self.tell())
        return len(memory)


def _probe_chunks(header: ArrayHeader, name: str, read: ReadBytes, size: int) -> ChunkTable:
    """Locate the chunks of any index, by observing where HDF5 would read each of them."""
    stream = _ProbeStream(read, size, min(size, 2 * header.chunk_bytes + (1 << 20)))
    rows: list[tuple[int, ...]] = []
    with h5py.File(stream, "r") as file:
        dataset = file[name].id
        written = dataset.get_num_chunks()
        for number, cell in enumerate(np.ndindex(header.grid)):
            if len(rows) == written:
                break
            corner = tuple(index * chunk for index, chunk in zip(cell, header.chunks, strict=True))
            try:
                mask, data = dataset.read_direct_chunk(corner, out=stream.target)
            except (OSError, RuntimeError, ValueError):
                continue  # unwritten; other failures show in the count
            rows.append((number, len(data), mask))
    if not len(rows) == len(stream.offsets) == written:
        raise _damaged(name)
    numbers, sizes, masks = np.array(rows, np.int64).reshape(-1, 3).T.copy()
    return ChunkTable(numbers, np.array(stream.offsets, np.int64), sizes, masks)
