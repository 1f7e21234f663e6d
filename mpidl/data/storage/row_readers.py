"""Reads rows of uncompressed HDF5 datasets directly at their file offsets, bypassing HDF5.

Rows of an encrypted file are read and decrypted in one C call, without the GIL. The call uses
AES-GCM from the OpenSSL library that Python has loaded for hashlib. If OpenSSL or mpidl's C library
is unavailable, `mpidl.storage.SealedFile` decrypts in Python instead.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.signature import Binder, C, Kernel
from mpidl.data.schema.field import WHOLE, Part
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.native import bind, fitting_rows, raise_failed, runs
from mpidl.storage import ROOM, NotAuthentic

if TYPE_CHECKING:
    from mpidl.storage import SealedFile


# HDF5 finds a chunk's address by a linear search (18 ns per chunk), so locating all is quadratic
MOST_CHUNKS = 20_000


class RowReader(Protocol):
    """A function that reads rows from an open file; see `native.read_rows` for the arguments."""

    def __call__(
        self,
        ranges: Indices,
        offsets: Indices,
        out: NDArray[np.uint8],
        place: Indices | None = None,
        *,
        chunk_rows: int,
        threads: int = 1,
    ) -> None:
        """Read ranges of rows."""


class DirectRows:
    """Reads the rows of one HDF5 dataset directly from the file. Create it with `make`.

    Threads can share it without a lock. The cached file offset of a chunk changes only once, from
    -1 to a value that is the same in every thread.

    Args:
        rows_per_chunk: Number of rows that are contiguous in the file.
        base: File offset of a contiguous HDF5 dataset; None if it is chunked.
        block: Number of bytes to add to chunk addresses; see `uncounted_bytes`.
    """

    def __init__(
        self,
        dataset: Any,
        read: RowReader,
        rows_per_chunk: int,
        row_bytes: int,
        base: int | None,
        block: int = 0,
    ) -> None:
        self._id = dataset.id
        self._read = read
        self._origin = (0,) * (dataset.ndim - 1)
        self._rows = rows_per_chunk
        self._row_bytes = row_bytes
        self._block = block
        self._offsets = np.full(-(-len(dataset) // rows_per_chunk), -1 if base is None else base)
        self._located = base is not None

    @staticmethod
    def make(
        dataset: Any, read: RowReader, wanted: np.dtype[Any], block: int = 0
    ) -> DirectRows | None:
        """Return direct access to an h5py dataset, or None if reads must go through HDF5.

        HDF5 is needed for filters, a dtype other than `wanted`, chunks that split samples, too many
        chunks, and unallocated storage.
        """
        row_bytes = dataset.dtype.itemsize * int(np.prod(dataset.shape[1:], dtype=np.int64))
        is_filtered = dataset.id.get_create_plist().get_nfilters()
        if dataset.dtype != wanted or is_filtered or not dataset.size:
            return None
        if dataset.chunks is None:
            base = dataset.id.get_offset()
            if base is None:
                return None
            return DirectRows(dataset, read, len(dataset), row_bytes, base)
        chunks = -(-len(dataset) // dataset.chunks[0])
        if dataset.chunks[1:] != dataset.shape[1:] or chunks > MOST_CHUNKS:
            return None
        if dataset.id.get_num_chunks() < chunks:
            return None
        return DirectRows(dataset, read, dataset.chunks[0], row_bytes, None, block)

    def _locate(self, ranges: Indices) -> None:
        """Query and cache the file offsets of the chunks that the row ranges touch."""
        for start, stop in (ranges // self._rows).tolist():
            missing = np.flatnonzero(self._offsets[start : stop + 1] < 0) + start
            for chunk in missing.tolist():
                corner = (chunk * self._rows, *self._origin)
                offset = self._id.get_chunk_info_by_coord(corner).byte_offset
                if offset is None:
                    raise OSError(f"chunk {chunk} is not stored in the file")
                self._offsets[chunk] = offset + self._block
        self._located = bool((self._offsets >= 0).all())

    def read(
        self,
        ranges: Sequence[tuple[int, int]],
        out: NDArray[Any],
        place: Indices | None = None,
        threads: int = 1,
        part: Part = WHOLE,
    ) -> None:
        """Read ranges of rows into the C-contiguous `out`; `part` selects a slice of each row."""
        flat = np.array(ranges, np.int64).reshape(-1, 2)
        if not self._located:
            self._locate(flat)
        rows, row_bytes = self._rows, self._row_bytes
        if part != WHOLE:  # treat each slice as a short row, and read every `total`-th of them
            samples = np.concatenate([np.arange(0), *(np.arange(*each) for each in flat)])
            flat = samples[:, None] * part.total + np.array([part.number, part.number + 1])
            rows, row_bytes = rows * part.total, row_bytes // part.total
        table = out.reshape(-1).view(np.uint8).reshape(len(out), row_bytes)
        self._read(flat, self._offsets, table, place, chunk_rows=rows, threads=threads)


PIECE = 4 << 20  # bytes that are decrypted before they are placed
NOT_AUTHENTIC = 1 << 32
# In the order of `struct evp` in kernels/cpu/sealed.c
EVP = (
    "EVP_CIPHER_CTX_new",
    "EVP_CIPHER_CTX_free",
    "EVP_aes_256_gcm",
    "EVP_DecryptInit_ex",
    "EVP_DecryptUpdate",
    "EVP_CIPHER_CTX_ctrl",
    "EVP_DecryptFinal_ex",
)
UNSEAL = Kernel(
    "sealed",
    "file:size evp:int64(7) keys:uint8(71) numbers:int64(rewritten) prefixes:uint8(rewritten*7) "
    "ranges:int64(count*2) offsets:int64(chunks) place:int64?(rows) out:uint8 rewritten:size "
    "bytes:size room:size count:size chunks:size chunk_rows:size row_bytes:size rows:size "
    "threads:size",
    None,
    (C,),
)


@cache
def _functions() -> NDArray[np.int64] | None:
    """Return the addresses of OpenSSL's `EVP` functions, or None if they are unavailable."""
    try:
        import _hashlib

        library = ctypes.CDLL(_hashlib.__file__)  # finds what that module is linked with
        addresses = [ctypes.cast(getattr(library, name), ctypes.c_void_p).value for name in EVP]
    except (ImportError, AttributeError, OSError):
        return None
    return np.array(addresses, np.uint64).view(np.int64)


@cache
def _kernel() -> tuple[Binder, Any] | None:
    """Return the C function that decrypts rows, or None if the C library is missing.

    The result is cached, because binding the function again would modify it while other threads
    call it.
    """
    return bind("unseal_rows", UNSEAL)


class SealedRows:
    """Reads rows of an encrypted file, as `mpidl.data.storage.native` does for a plain file.

    Thread-safe: the object is immutable, and scratch buffers belong to a call or to a thread.

    Args:
        use_c: If false, decrypt in Python (for tests).
    """

    def __init__(self, file: SealedFile, *, use_c: bool = True) -> None:
        self._file = file
        self._evp = _functions() if use_c else None
        self._bound = _kernel() if self._evp is not None else None
        header = file.header
        keys = file.keys.segments + header.identity + header.prefix
        self._keys = np.frombuffer(keys, np.uint8)
        self._numbers = np.array([segment.number for segment in header.rewritten], np.int64)
        prefixes = b"".join(segment.prefix for segment in header.rewritten)
        self._prefixes = np.frombuffer(prefixes, np.uint8)

    def read_rows(
        self,
        ranges: Indices,
        offsets: Indices,
        out: NDArray[np.uint8],
        place: Indices | None = None,
        *,
        chunk_rows: int,
        threads: int = 1,
    ) -> None:
        """Read and decrypt row ranges; for the arguments see `native.read_rows`."""
        rows = fitting_rows(ranges, len(offsets) * chunk_rows, out, place)
        if self._bound is not None:
            binder, function = self._bound
            secrets = (self._evp, self._keys, self._numbers, self._prefixes)
            place = None if place is None else np.ascontiguousarray(place)
            arrays = (np.ascontiguousarray(ranges).reshape(-1), offsets, place, out)
            sizes = (len(self._numbers), self._file.size, ROOM, len(ranges), len(offsets))
            counts = (chunk_rows, out.shape[1], rows, threads)
            arguments: tuple[Any, ...] = (self._file.descriptor, *secrets, *arrays, *sizes, *counts)
            status = int(function(*binder.pointers(arguments)))
            if status <= -NOT_AUTHENTIC:
                raise NotAuthentic(-status - NOT_AUTHENTIC)
            raise_failed(status)
            return
        row_bytes, row = out.shape[1], 0
        most = max(1, PIECE // row_bytes)
        buffer = np.empty((min(most, rows), row_bytes), np.uint8)
        for offset, size in runs(ranges, offsets, chunk_rows, row_bytes):
            for start in range(0, size // row_bytes, most):
                count = min(most, size // row_bytes - start)
                self._file.read_into(buffer[:count].reshape(-1).data, offset + start * row_bytes)
                target = slice(row, row + count) if place is None else place[row : row + count]
                out[target] = buffer[:count]
                row += count
