"""Undoes HDF5's gzip, shuffle and Fletcher-32 filters, and copies chunks into samples.

kernels/cpu/chunks.c does this without the GIL. If it is missing, NumPy gives the same results.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.signature import C, Kernel
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.arrays.array_header import GZIP, SHUFFLE, ArrayHeader
from mpidl.data.storage.locations import Bytes
from mpidl.data.storage.native import LibraryKernel

CHECKSUM_BYTES = 4
_MODULUS = 65535
_BAD_STREAM = "is not valid gzip data, or expands beyond its declared size"
_BAD_CHECKSUM = "does not match its Fletcher-32 checksum"
_BAD_SIZE = "does not have its declared size"
_FAULTS = ("", _BAD_STREAM, _BAD_CHECKSUM, _BAD_SIZE)  # by their number in C
_DECODE_CHUNKS = LibraryKernel(
    "decode_chunks",
    Kernel(
        "chunks",
        "functions:int64(3) raw:uint8 entries:int64(count*8) rows:int64 places:int64 corners:int64 "
        "chunk:int64(axes) sample:int64(axes) filters:int64(stages) scratch:uint8(room*2) "
        "out:uint8 count:size axes:size stages:size item:size room:size",
        None,
        (C,),
    ),
    "deflate._deflate",
    ("libdeflate_alloc_decompressor", "libdeflate_free_decompressor", "libdeflate_zlib_decompress"),
)


class ChunkBatch(NamedTuple):
    """Chunks to decode, and the destinations of their rows.

    Attributes:
        entries: Eight columns for each chunk: its position and bytes as stored, its filter mask,
            its index in `corners`, its range of `rows` and `places`, and the range of its rows that
            the stored bytes hold.
        rows: Row of each requested sample within its chunks.
        places: Row of each requested sample in the result.
        corners: Origins of chunks within a row of the result, (tiles, axes). They are negative if
            the result is a slice that begins within the chunk.
    """

    entries: Indices
    rows: Indices
    places: Indices
    corners: Indices


class ChunkError(Exception):
    """A chunk cannot be decoded. The arguments are its index in the batch, and the reason."""


def decode_chunks(header: ArrayHeader, raw: Bytes, batch: ChunkBatch, out: NDArray[Any]) -> None:
    """Decode chunks from `raw` into the C-contiguous `out`, keeping the stored byte order."""
    if not _DECODE_CHUNKS.is_available:
        _decode_with_numpy(header, raw, batch, out)
        return
    room = max(header.chunk_bytes + CHECKSUM_BYTES, int(batch.entries[:, 1].max()))
    room = room if header.filters else 0
    lists = [
        np.array(each, np.int64) for each in (header.chunks[1:], out.shape[1:], header.filters)
    ]
    memory = (np.empty(2 * room, np.uint8), out.view(np.uint8))
    sizes = (len(batch.entries), out.ndim - 1, len(header.filters), out.itemsize, room)
    status = _DECODE_CHUNKS(raw, *batch, *lists, *memory, *sizes)
    if status < 0:
        raise MemoryError
    if status:
        raise ChunkError(status // len(_FAULTS), _FAULTS[status % len(_FAULTS)])


def clip_box(corner: Indices, size: tuple[int, ...]) -> tuple[slice, ...]:
    """Return the slices of an array that a box overlaps, which may reach beyond the array."""
    spans = zip(corner.tolist(), size, strict=True)
    return tuple(slice(max(start, 0), start + length) for start, length in spans)


def _decode_with_numpy(
    header: ArrayHeader, raw: Bytes, batch: ChunkBatch, out: NDArray[Any]
) -> None:
    import deflate

    for index, entry in enumerate(batch.entries.tolist()):
        position, size, mask, tile, first, last, start, stop = entry
        data = raw[position : position + size]
        shape = (stop - start, *header.chunks[1:])
        expected = math.prod(shape) * out.itemsize
        for stage, code in reversed(list(enumerate(header.filters))):
            if mask >> stage & 1:
                continue
            if code == GZIP:
                try:
                    inflated = deflate.zlib_decompress(data.data, expected + CHECKSUM_BYTES)
                except deflate.DeflateError:
                    raise ChunkError(index, _BAD_STREAM) from None
                data = np.frombuffer(inflated, np.uint8)
            elif code == SHUFFLE:
                whole = len(data) - len(data) % out.itemsize
                planes = data[:whole].reshape(out.itemsize, -1)
                data = np.append(np.stack(list(planes), axis=1), data[whole:])
            elif len(data) >= CHECKSUM_BYTES and _has_checksum(data):
                data = data[:-CHECKSUM_BYTES]
            else:
                raise ChunkError(index, _BAD_CHECKSUM)
        if len(data) != expected:
            raise ChunkError(index, _BAD_SIZE)
        corner = batch.corners[tile]
        rows = data.view(out.dtype).reshape(shape)[batch.rows[first:last] - start]
        target = out[:, *clip_box(corner, shape[1:])]
        target[batch.places[first:last]] = rows[:, *clip_box(-corner, out.shape[1:])]


def _has_checksum(data: Bytes) -> bool:
    padded = np.append(data[:-CHECKSUM_BYTES], np.zeros(len(data) % 2, np.uint8))
    running = padded.view(">u2").cumsum(dtype=np.int64) % _MODULUS
    sums = [running[-1:].sum(), running.sum() % _MODULUS]
    # HDF5 before 1.6.3 swapped the bytes of each sum.
    stored = (data[-CHECKSUM_BYTES:].view(order) % _MODULUS for order in ("<u2", ">u2"))
    return any(pair.tolist() == sums for pair in stored)
