"""Writes results, encrypted if required, without ever putting their plaintext on disk."""

from __future__ import annotations

import io
import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from mpidl.files import write_atomically, write_file
from mpidl.storage.operation import current_operation
from mpidl.storage.protection import SealFor, choose_protection

if TYPE_CHECKING:
    from mpidl.security.sealing.keys import SealingKey


def write_stream(
    path: Path, pieces: Iterable[bytes | memoryview], envelope: SealingKey | None
) -> None:
    """Write byte chunks to a file, encrypted if `envelope` is a key. The write is not atomic."""
    if envelope is None:
        with open(path, "wb") as file:
            file.writelines(pieces)
        return
    from mpidl.security.sealing.files import write_encrypted

    write_encrypted(pieces, path, envelope)


def write_sealed(
    path: Path | str, content: bytes | memoryview, envelope: SealingKey | None
) -> None:
    """Write a file atomically, encrypted if `envelope` is a key."""
    if envelope is None:
        write_file(path, content)
        return
    with write_atomically(path) as partial:
        write_stream(partial, [content], envelope)


def write_output(path: Path | str, content: bytes | memoryview, seal_for: SealFor = ()) -> None:
    """Write a result atomically, encrypted as `choose_protection` decides.

    Raises:
        OSError: The file cannot be written.
        SecurityError: It must be encrypted, but no valid recipient is left.
    """
    write_sealed(path, content, choose_protection(seal_for).create_key())


@contextmanager
def open_output(path: Path | str, seal_for: SealFor = ()) -> Iterator[BinaryIO]:
    """Yield a binary file whose content is published as `write_output` does at the block's end.

    An encrypted result is held in memory until then.
    """
    protection = choose_protection(seal_for)
    if protection:
        buffer = io.BytesIO()
        yield buffer
        write_output(path, buffer.getbuffer(), protection)
    else:
        with write_atomically(path) as partial, open(partial, "wb") as file:
            yield file


def temporary_file() -> BinaryIO:
    """Return an unnamed file for samples: in memory if the operation encrypts its results."""
    operation = current_operation()
    if operation.seal_for or operation.security.seal_for or operation.encrypted_inputs:
        return open(os.memfd_create("mpidl"), "w+b")
    return tempfile.TemporaryFile(prefix="mpidl-")
