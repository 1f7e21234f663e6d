"""Reads whole files, decrypting them in memory if they are encrypted."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.base.files import reading
from mpidl.base.files.memory import create_memory_file
from mpidl.storage.sealed import MAGIC, is_sealed, refuse_plain

if TYPE_CHECKING:
    from mpidl.security.sealing.reader import SealedFile

BLOCK_BYTES = 4 << 20  # of one read; parallel file systems are slow with smaller reads


def open_encrypted(path: Path | str, descriptor: int = -1) -> SealedFile:
    """Open an encrypted file for reading; see `SealedFile`, which is imported on first use."""
    from mpidl.security.sealing.reader import SealedFile

    return SealedFile(path, descriptor)


def open_plaintext(path: Path) -> Any:
    """Open a file without a buffer. An encrypted file is decrypted as it is read."""
    return open_encrypted(path) if is_sealed(path) else open(path, "rb", buffering=0)


def content_sha256(path: Path, after_block: Callable[[], None] = lambda: None) -> str:
    """Return the hexadecimal SHA-256 of a file's plaintext, whether or not it is encrypted.

    Args:
        path: The file.
        after_block: Called after each block of the file has been read.
    """
    digest = hashlib.sha256()
    with closing(read_plaintext_blocks(path)) as blocks:
        for block in blocks:
            digest.update(block)
            after_block()
    return digest.hexdigest()


def read_plaintext_blocks(path: Path) -> Generator[Any]:
    """Yield a file's plaintext in blocks, each valid until the next block is read."""
    if is_sealed(path):
        with open_encrypted(path) as file:
            yield from file.pieces()
        return
    with open(path, "rb", buffering=0) as plain:
        buffer = memoryview(bytearray(min(BLOCK_BYTES, os.fstat(plain.fileno()).st_size + 4096)))
        while count := plain.readinto(buffer):
            yield buffer[:count]


def content_size(path: Path, stored: int) -> int:
    """Return the size of a file's plaintext in bytes, given its size on disk."""
    if not is_sealed(path):
        return stored
    with open_encrypted(path) as file:
        return file.size


def read_bytes(path: Path) -> bytes:
    """Read the plaintext of a file. Raises OSError, and the errors of `unseal_bytes`."""
    return unseal_bytes(path.read_bytes(), path)


def unseal_bytes(stored: bytes, path: Path) -> bytes:
    """Return the plaintext of a small file, given the bytes that were already read from it.

    The file is not read again, so a caller that has verified these bytes is unaffected if the file
    is replaced.

    Raises:
        DataError: The file is encrypted and damaged.
        SecurityError: No key decrypts the file, or it is plaintext and encryption is required.
    """
    if not stored.startswith(MAGIC):
        refuse_plain(path)
        return stored
    handle = create_memory_file("sealed")
    with open(handle, "wb", closefd=False) as memory:
        memory.write(stored)
    with open_encrypted(path, handle) as file:
        plaintext = bytearray(file.size)
        file.read_into(plaintext, 0)
        return bytes(plaintext)


@contextmanager
def decrypted_path(path: Path | str) -> Iterator[Path | str]:
    """Yield a path from which a third-party library can read a file's plaintext.

    An encrypted file is decrypted into an in-memory file; otherwise `path` itself is yielded.
    """
    if not is_sealed(path):
        yield path
        return
    with open(create_memory_file("mpidl"), "w+b") as memory:
        with reading(path), open_encrypted(path) as file:
            memory.writelines(file.pieces())
        memory.flush()
        yield f"/proc/self/fd/{memory.fileno()}"
