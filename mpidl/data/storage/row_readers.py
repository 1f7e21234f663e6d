"""Reads rows of an encrypted file at their offsets, as `native.read_rows` does for a plain file.

Rows of an encrypted file are read and decrypted in one C call, without the GIL. The call uses
AES-GCM from the OpenSSL library that Python has loaded for hashlib. If OpenSSL or mpidl's C library
is unavailable, `mpidl.storage.SealedFile` decrypts in Python instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.signature import C, Kernel
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.native import (
    LibraryKernel,
    fitting_rows,
    limit_openmp_threads,
    raise_failed,
    runs,
)
from mpidl.storage import ROOM, NotAuthentic

if TYPE_CHECKING:
    from mpidl.storage import SealedFile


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
    "file:size functions:int64(7) keys:uint8(71) numbers:int64(rewritten) "
    "prefixes:uint8(rewritten*7) "
    "ranges:int64(count*2) offsets:int64(chunks) place:int64?(rows) out:uint8 rewritten:size "
    "bytes:size room:size count:size chunks:size chunk_rows:size row_bytes:size rows:size "
    "threads:size",
    None,
    (C,),
)
_UNSEAL_ROWS = LibraryKernel("unseal_rows", UNSEAL, "_hashlib", EVP)


class SealedRows:
    """Reads rows of an encrypted file, as `mpidl.data.storage.native` does for a plain file.

    Thread-safe: the object is immutable, and scratch buffers belong to a call or to a thread.

    Args:
        use_c: If false, decrypt in Python (for tests).
    """

    def __init__(self, file: SealedFile, *, use_c: bool = True) -> None:
        self._file = file
        self._uses_c = use_c and _UNSEAL_ROWS.is_available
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
        if self._uses_c:
            secrets = (self._keys, self._numbers, self._prefixes)
            place = None if place is None else np.ascontiguousarray(place)
            arrays = (np.ascontiguousarray(ranges).reshape(-1), offsets, place, out)
            sizes = (len(self._numbers), self._file.size, ROOM, len(ranges), len(offsets))
            counts = (
                chunk_rows,
                out.shape[1],
                rows,
                limit_openmp_threads(threads, rows * out.shape[1]),
            )
            status = _UNSEAL_ROWS(self._file.descriptor, *secrets, *arrays, *sizes, *counts)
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
