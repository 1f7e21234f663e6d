"""Reads whole files, decrypting them in memory if they are encrypted."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from mpidl.files import reading
from mpidl.storage.sealed import MAGIC, is_sealed, refuse_plain

if TYPE_CHECKING:
    from mpidl.security.sealing.reader import SealedFile


def open_encrypted(path: Path | str, descriptor: int = -1) -> SealedFile:
    """Open an encrypted file for reading; see `SealedFile`, which is imported on first use."""
    from mpidl.security.sealing.reader import SealedFile

    return SealedFile(path, descriptor)


def content_sha256(path: Path) -> str:
    """Return the hexadecimal SHA-256 of a file's plaintext, whether or not it is encrypted."""
    if not is_sealed(path):
        with open(path, "rb") as plain:
            return hashlib.file_digest(plain, "sha256").hexdigest()
    digest = hashlib.sha256()
    with open_encrypted(path) as file:
        for piece in file.pieces():
            digest.update(piece)
    return digest.hexdigest()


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
    handle = os.memfd_create("sealed")
    with open(handle, "wb", closefd=False) as memory:
        memory.write(stored)
    with open_encrypted(path, handle) as file:
        plaintext = bytearray(file.size)
        file.read_into(plaintext, 0)
        return bytes(plaintext)


@contextmanager
def decrypted_path(path: Path | str) -> Iterator[Path | str]:
    """Yield a path from which a library can read a file's plaintext, decrypted into memory."""
    if not is_sealed(path):
        yield path
        return
    with open(os.memfd_create("mpidl"), "w+b") as memory:
        with reading(path), open_encrypted(path) as file:
            memory.writelines(file.pieces())
        memory.flush()
        yield f"/proc/self/fd/{memory.fileno()}"
