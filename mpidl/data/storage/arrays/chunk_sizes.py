"""Checks the decompressed size of chunks before HDF5 decodes them.

HDF5's filters allocate as much as a chunk's contents ask for, and HDF5 then ignores that the chunk
does not have its declared size.
"""

from __future__ import annotations

import ctypes
import math
import zlib
from collections.abc import Callable
from functools import cache
from itertools import product
from typing import Any

import numpy as np

from mpidl.data.schema.ranges import Ranges
from mpidl.data.storage.arrays.array_header import FLETCHER32, GZIP, SHUFFLE
from mpidl.data.storage.arrays.chunk_codec import CHECKSUM_BYTES
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.native import count_lzf_bytes

SZIP = 4  # registered filter ids
BZIP2 = 307
LZF = 32000
BLOSC = 32001
LZ4 = 32004
BITSHUFFLE = 32008
ZSTANDARD = 32015
_DONT_FILTER_PARTIAL_CHUNKS = 2
_MARGIN = 1024  # bytes, for the headers of filters that precede the compression


class ChunkSizeCheck:
    """Checks the chunks of an h5py dataset, each before its first read.

    It does not keep the dataset's file open. Only the last compression of a pipeline is measured.

    Args:
        axis: The axis along which the dataset is read.
    """

    def __init__(self, dataset: Any, axis: int = 0) -> None:
        properties = dataset.id.get_create_plist()
        pipeline = [properties.get_filter(index) for index in range(properties.get_nfilters())]
        self._codes = [code for code, *_ in pipeline]
        self._axis = axis
        self._checked: set[int] = set()  # positions in the grid of chunks, along the axis
        stages = [at for at, code in enumerate(self._codes) if code != FLETCHER32]
        self._stage = stages[-1] if stages else None
        if self._stage is None:
            return
        self._options = pipeline[self._stage][2]
        earlier = self._codes[: self._stage]
        self._limit = math.prod(dataset.chunks) * dataset.id.get_type().get_size()
        self._limit += CHECKSUM_BYTES * earlier.count(FLETCHER32)
        # A reference to a string has 16 bytes in the file, but 8 in memory.
        if dataset.dtype.hasobject or set(earlier) - {SHUFFLE, FLETCHER32}:
            self._limit = 2 * self._limit + _MARGIN

    def check(self, dataset: Any, ranges: Ranges | None = None) -> None:
        """Raise `OSError` if a chunk in these ranges of the axis (default: all) expands too far."""
        if self._stage is None:
            return
        axis = self._axis
        sizes = zip(dataset.shape, dataset.chunks, strict=True)
        corners = [range(0, size, chunk) for size, chunk in sizes]
        along = corners[axis]
        for start, stop in [(0, along.stop)] if ranges is None else ranges:
            for position in along[start // along.step : -(-stop // along.step)]:
                if position in self._checked:
                    continue
                for corner in product(*corners[:axis], [position], *corners[axis + 1 :]):
                    self._check_chunk(dataset, corner, self._stage)
                self._checked.add(position)

    def _check_chunk(self, dataset: Any, corner: tuple[int, ...], stage: int) -> None:
        try:
            mask, data = dataset.id.read_direct_chunk(corner)
        except (OSError, RuntimeError, ValueError, MemoryError):
            return  # it was never written, or the read that follows reports the fault
        if mask >> stage & 1:
            return
        checksums = sum(not mask >> at & 1 for at in range(stage + 1, len(self._codes)))
        data = data[: len(data) - CHECKSUM_BYTES * checksums]
        if self._measure(self._codes[stage], data) > self._limit:
            ends = zip(corner, dataset.chunks, dataset.shape, strict=True)
            if any(start + n > size for start, n, size in ends) and _has_raw_edges(dataset):
                return
            raise OSError(
                f"the chunk of {dataset.name!r} at {list(corner)} expands beyond its declared size"
            )

    def _measure(self, code: int, data: bytes) -> int:
        """Return the decompressed size, or any number above the limit; 0 if it is unknown."""
        if code in (GZIP, BZIP2):
            return _measure_stream(code, data, self._limit + 1)
        if code == LZF:
            return count_lzf_bytes(np.frombuffer(data, np.uint8))
        if code == SZIP:
            return int.from_bytes(data[:4], "little")
        if code == BLOSC:
            return int.from_bytes(data[4:8], "little")
        if code == LZ4 or (code == BITSHUFFLE and any(self._options[4:5])):  # the compressor
            return int.from_bytes(data[:8], "big")
        return _measure_zstandard(data) if code == ZSTANDARD else 0


def _has_raw_edges(dataset: h5py.Dataset) -> bool:
    """Return whether partial chunks bypass the filters. h5py does not wrap H5Pget_chunk_opts."""
    properties = dataset.id.get_create_plist()
    options = ctypes.c_uint(0)
    if (query := _find_chunk_options()) is not None:
        with h5py.h5p.phil:
            query(ctypes.c_int64(properties.id), ctypes.byref(options))
    return bool(options.value & _DONT_FILTER_PARTIAL_CHUNKS)


@cache
def _find_chunk_options() -> Callable[..., int] | None:
    return getattr(ctypes.PyDLL(h5py.h5p.__file__), "H5Pget_chunk_opts", None)


def _measure_stream(code: int, data: bytes, most: int) -> int:
    try:
        if code == GZIP:
            return len(zlib.decompressobj().decompress(data, most))
        import bz2  # some builds of Python lack it

        return len(bz2.BZ2Decompressor().decompress(data, most))
    except (zlib.error, OSError, ImportError):
        return 0  # HDF5 fails at the same byte of a damaged stream


def _measure_zstandard(data: bytes) -> int:
    """Return the content size in a frame header (RFC 8878, section 3.1.1.1)."""
    flags = int.from_bytes(data[4:5])
    is_single_segment = flags >> 5 & 1
    start = 6 - is_single_segment + (0, 1, 2, 4)[flags & 3]
    width = (is_single_segment, 2, 4, 8)[flags >> 6]
    return int.from_bytes(data[start : start + width], "little") + (256 if width == 2 else 0)
