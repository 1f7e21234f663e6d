"""Bindings for the data loader's C kernels, which shuffle or read many rows in one call.

ctypes releases the GIL, so the samples of later steps are shuffled and read while training runs. If
the C library is missing, NumPy and `os.preadv` give the same results.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import threading
from collections.abc import Iterator
from functools import cache, cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.signature import Binder, C, Kernel
from mpidl.data.schema.binding import bind
from mpidl.data.schema.ranges import Indices

Keys = NDArray[np.uint64]

CALLS: dict[str, Kernel] = {
    "shuffle_rows": Kernel(
        "loader", "x:int64 starts:int64 keys:uint64(rows) rows:size", None, (C,)
    ),
    "deal_rows": Kernel(
        "loader",
        "x:int64 starts:int64 keys:uint64(rows) out:int64 scratch:int64 rows:size length:size",
        None,
        (C,),
    ),
    "read_rows": Kernel(
        "loader",
        "file:size ranges:int64(count*2) offsets:int64(chunks) out:uint8 count:size chunks:size "
        "chunk_rows:size row_bytes:size",
        None,
        (C,),
    ),
    "place_rows": Kernel(
        "rows",
        "file:size ranges:int64(count*2) offsets:int64(chunks) place:int64(rows) out:uint8 "
        "count:size chunks:size chunk_rows:size row_bytes:size rows:size threads:size",
        None,
        (C,),
    ),
    "count_lzf_bytes": Kernel("chunks", "data:uint8(bytes) bytes:size", None, (C,)),
}
DEALT_ROWS = 16  # GROUP in loader.c
FEW_RANGES = 32  # up to this many, Python checks them faster than NumPy
THREAD_BYTES = 128 << 10  # a smaller read does not repay waking a thread
_forked_threads: set[int] = set()
os.register_at_fork(after_in_child=lambda: _forked_threads.add(threading.get_ident()))
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


@cache
def _bound(name: str) -> tuple[Binder, Any] | None:
    return bind(name, CALLS[name])


class LibraryKernel:
    """A C kernel whose argument `functions` lists functions of a library that Python has loaded.

    Args:
        module: An extension module that contains the library or is linked with it.
        symbols: Names of the functions.
    """

    def __init__(self, name: str, kernel: Kernel, module: str, symbols: tuple[str, ...]) -> None:
        self._name = name
        self._kernel = kernel
        self._module = module
        self._symbols = symbols
        self._position = [argument.name for argument in kernel.arguments].index("functions")

    @cached_property
    def _parts(self) -> tuple[Binder, Any, Indices] | None:
        try:
            library = ctypes.CDLL(importlib.import_module(self._module).__file__)
            pointers = [ctypes.cast(library[name], ctypes.c_void_p).value for name in self._symbols]
        except (ImportError, AttributeError, OSError):
            return None
        bound = bind(self._name, self._kernel)
        return None if bound is None else (*bound, np.array(pointers, np.uint64).view(np.int64))

    @property
    def is_available(self) -> bool:
        """Return whether both the kernel and the library's functions were found."""
        return self._parts is not None

    def __call__(self, *arguments: object) -> int:
        """Call the kernel with its other arguments, without the GIL, and return its status."""
        assert self._parts is not None
        binder, function, addresses = self._parts
        arguments = (*arguments[: self._position], addresses, *arguments[self._position :])
        return int(function(*binder.pointers(arguments)))


def limit_openmp_threads(threads: int, size: int) -> int:
    """Return how many OpenMP threads should read `size` bytes.

    A thread that has survived a fork gets one, because OpenMP would wait for its former team.
    """
    wanted = min(threads, size // THREAD_BYTES)
    return wanted if wanted > 1 and threading.get_ident() not in _forked_threads else 1


def mix(z: Keys) -> Keys:
    """Apply the SplitMix64 finalizer modulo 2^64, as in kernels/cpu/loader.c."""
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return np.asarray(z ^ (z >> np.uint64(31)))


def keys(seed: int, *numbers: Indices | int) -> Keys:
    """Return one 64-bit shuffle key for each element of the broadcast `numbers`, given `seed`."""
    state = np.atleast_1d(np.asarray(seed % (1 << 64), np.uint64))
    for number in numbers:
        state = mix((state + _GOLDEN) ^ mix(np.atleast_1d(np.asarray(number)).astype(np.uint64)))
    return state


def shuffle_rows(x: Indices, starts: Indices, row_keys: Keys, *, use_c: bool = True) -> None:
    """Shuffle each segment x[starts[r] : starts[r + 1]] in place. A segment is called a row.

    Args:
        x: 1-D array of indices.
        starts: Non-decreasing offsets (rows + 1,) into `x`; a row has fewer than 2^32 elements.
        row_keys: Key of each row; the key and the row length determine the permutation.
        use_c: If false, use the NumPy implementation (for tests).
    """
    bound = _bound("shuffle_rows") if use_c else None
    if bound is not None:
        binder, function = bound
        function(*binder.pointers((x, starts, row_keys, len(row_keys))))
        return
    # Fisher-Yates on all rows at once, with the same random numbers as the C kernel
    lengths = np.diff(starts)
    for i in range(int(lengths.max(initial=0)), 1, -1):
        live = np.flatnonzero(lengths >= i)
        step = np.uint64(i * int(_GOLDEN) % (1 << 64))
        drawn = mix(row_keys[live] + step) >> np.uint64(32)
        j = starts[live] + ((drawn * np.uint64(i)) >> np.uint64(32)).astype(np.int64)
        last = starts[live] + i - 1
        x[last], x[j] = x[j], x[last]


def deal_rows(x: Indices, starts: Indices, row_keys: Keys) -> Indices | None:
    """Return the result of `shuffle_rows`, ordered by position in the row, and then by row.

    The lengths of the rows must differ by at most 1. Returns None without the C library.
    """
    if (bound := _bound("deal_rows")) is None:
        return None
    length = len(x) // len(row_keys)
    out, scratch = np.empty_like(x), np.empty(min(DEALT_ROWS * (length + 1), len(x)), np.int64)
    binder, function = bound
    function(*binder.pointers((x, starts, row_keys, out, scratch, len(row_keys), length)))
    return out


def count_lzf_bytes(data: NDArray[np.uint8], *, use_c: bool = True) -> int:
    """Return the decompressed size of LZF data, without decompressing them.

    The top three bits of a token's first byte are 0 for literal bytes, or else the length of a
    match minus 2. If they are 7, the second byte adds to that length.
    """
    if use_c and (bound := _bound("count_lzf_bytes")) is not None:
        binder, function = bound
        return int(function(*binder.pointers((data, len(data)))))
    stream = data.tobytes()
    total = 0
    at = 0
    while at + 1 < len(stream):
        if code := stream[at] >> 5:
            total += code + 2 + (stream[at + 1] if code == 7 else 0)
            at += 2 + (code == 7)
        else:
            total += stream[at] + 1
            at += stream[at] + 2
    return total


def read_rows(
    file: int,
    ranges: Indices,
    offsets: Indices,
    out: NDArray[np.uint8],
    place: Indices | None = None,
    *,
    chunk_rows: int,
    threads: int = 1,
    use_c: bool = True,
) -> None:
    """Read row ranges of a chunked HDF5 dataset directly from the file.

    Args:
        file: File descriptor.
        ranges: (start, stop) pairs, of shape (count, 2).
        offsets: Byte offset of each chunk in the file.
        out: Destination of shape (capacity, bytes per row).
        place: Destination row of each row read; None fills all of `out` in order.
        threads: Number of reader threads; used only with `place`.
        use_c: If false, use `os.preadv` (for tests).

    Raises:
        OSError: The file is truncated or unreadable.
        ValueError: The rows do not fit into `out`, or a range is outside the chunks.
    """
    rows = fitting_rows(ranges, len(offsets) * chunk_rows, out, place)
    bound = _bound("read_rows" if place is None else "place_rows") if use_c else None
    sizes = (len(ranges), len(offsets), chunk_rows, out.shape[1])
    if bound is None:
        read = out if place is None else np.empty((rows, out.shape[1]), np.uint8)
        memory = read.reshape(-1).data
        for offset, size in runs(ranges, offsets, *sizes[2:]):
            read_exactly(file, memory[:size], offset)
            memory = memory[size:]
        if place is not None:
            out[place] = read
        return
    binder, function = bound
    flat = np.ascontiguousarray(ranges).reshape(-1)
    given: tuple[Any, ...] = (file, flat, offsets, out.reshape(-1), *sizes)
    if place is not None:
        threads = limit_openmp_threads(threads, rows * out.shape[1])
        given = (file, flat, offsets, np.ascontiguousarray(place), out, *sizes, rows, threads)
    raise_failed(int(function(*binder.pointers(given))))


def runs(
    ranges: Indices, offsets: Indices, chunk_rows: int, row_bytes: int
) -> Iterator[tuple[int, int]]:
    """Yield (byte offset, size) of each contiguous extent that the row ranges occupy."""
    offset = size = 0
    for start, stop in ranges.tolist():
        while start < stop:
            chunk, within = divmod(start, chunk_rows)
            rows = min(stop - start, chunk_rows - within)
            here = int(offsets[chunk]) + within * row_bytes
            if here != offset + size:
                if size:
                    yield offset, size
                offset, size = here, 0
            size += rows * row_bytes
            start += rows
    if size:
        yield offset, size


def fitting_rows(ranges: Indices, most: int, out: NDArray[np.uint8], place: Indices | None) -> int:
    """Validate the arguments of `read_rows`, and return the number of rows to read.

    Args:
        most: Number of rows in the file.
    """
    if len(ranges) <= FEW_RANGES:
        pairs = ranges.tolist()
        is_valid = all(0 <= start <= stop <= most for start, stop in pairs)
        rows = sum(stop - start for start, stop in pairs)
    else:
        lengths = ranges[:, 1] - ranges[:, 0]
        is_valid = ranges.min() >= 0 and ranges.max() <= most and lengths.min() >= 0
        rows = int(lengths.sum())
    if not is_valid:
        raise ValueError(f"the row ranges to read must ascend and fit into the file's {most} rows")
    places = len(out) if place is None else len(place)
    outside = place is not None and rows and (place.min() < 0 or place.max() >= len(out))
    if rows != places or outside:
        raise ValueError(
            f"each of the {rows} rows to read needs a destination index that fits into the "
            f"{len(out)} output rows; got {places} indices"
        )
    return int(rows)


def raise_failed(failed: int) -> None:
    """Raise `OSError` if the status of a C read function reports a failure.

    Args:
        failed: 0 on success, -errno after an error, or 1 + the offset at which the file ended.
    """
    if failed < 0:
        raise OSError(-failed, os.strerror(-failed))
    if failed > 0:
        raise _ends(failed - 1)


def read_exactly(file: int, memory: memoryview, offset: int) -> None:
    """Fill `memory` from a file descriptor, or raise `OSError`."""
    while memory:
        count = os.preadv(file, [memory], offset)
        if count == 0:
            raise _ends(offset)
        memory, offset = memory[count:], offset + count


def _ends(offset: int) -> OSError:
    return OSError(f"the file ends at byte {offset}, before the end of its data")
