"""Encrypts and decrypts whole files, and changes their recipients."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from mpidl.base.files import reading, write_atomically, write_file, writing
from mpidl.errors import DataError
from mpidl.security.sealing.format import ROOM, decode_header
from mpidl.security.sealing.keys import SealingKey, find_recipient, keyring, rewrapped
from mpidl.security.sealing.reader import READ_BYTES, SealedFile, open_header
from mpidl.security.sealing.writer import SealedWriter
from mpidl.storage.sealed import is_sealed

JOURNAL = ".rewrap"  # suffix of the file that holds a new header during `rewrap`


def seal_file(path: Path, target: Path, envelope: SealingKey) -> None:
    """Write an encrypted copy of a plaintext or encrypted file. `target` may equal `path`."""
    with writing(target), write_atomically(target) as partial:
        if is_sealed(path):
            with reading(path), SealedFile(path) as file:
                write_encrypted(file.pieces(), partial, envelope)
        else:
            with reading(path), open(path, "rb") as plain:
                write_encrypted(iter(lambda: plain.read(READ_BYTES), b""), partial, envelope)


def write_encrypted(pieces: Iterable[Any], path: Path, envelope: SealingKey) -> None:
    """Encrypt a sequence of byte chunks into a file, without an atomic rename."""
    writer = SealedWriter(path, envelope)
    try:
        writer.start()
        offset = 0
        for piece in pieces:
            writer.write(piece, offset)
            offset += len(piece)
        writer.finish()
    finally:
        writer.close()


def unseal_file(path: Path, target: Path) -> None:
    """Write the plaintext of an encrypted file to `target`, with mode 0600.

    Raises:
        DataError: A file cannot be read or written, or `path` is not encrypted.
        SecurityError: No available key decrypts the file.
    """
    with (
        writing(target),
        write_atomically(target, mode=0o600) as partial,
        reading(path),
        open(partial, "wb") as out,
        SealedFile(path) as file,
    ):
        out.writelines(file.pieces())


def check_file(path: Path) -> None:
    """Authenticate every segment of an encrypted file. Raises DataError if any is damaged."""
    with reading(path), SealedFile(path) as file:
        for _ in file.pieces():
            pass


def recipients(path: Path) -> tuple[str, ...]:
    """Return the recipient names in an encrypted file's header. No key is needed."""
    with reading(path), open(path, "rb") as file:
        return tuple(
            recipient.name for recipient in decode_header(file.read(ROOM), path).recipients
        )


def rewrap(path: Path, *, add: Sequence[str] = (), remove: Sequence[str] = ()) -> tuple[str, ...]:
    """Change the recipients of an encrypted file by rewriting only its header.

    The new header is first written to a journal file, so that another call can complete an
    interrupted change.

    Args:
        path: An encrypted file that this process can decrypt.
        add: Names of new recipients, see `find_recipient`.
        remove: Names to remove; names that are not recipients are ignored.

    Returns:
        The names of the file's recipients after the change.

    Raises:
        SecurityError: No key decrypts the file, a new name is unknown, or no recipient is left.
        DataError: The file is damaged or cannot be written.
    """
    journal = path.with_name(path.name + JOURNAL)
    _detach(path)
    with reading(path):
        handle = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        with writing(path):
            _complete(handle, path, journal)
        header, keys = open_header(os.pread(handle, ROOM, 0), path)
        envelope = rewrapped(header.recipients, [find_recipient(n) for n in add], remove)
        changed = msgspec.structs.replace(
            header,
            generation=header.generation + 1,
            recipients=envelope.recipients,
            data_key=envelope.wrap(keys.data),
        )
        with writing(path):
            write_file(journal, keys.authenticated(changed))
            _complete(handle, path, journal)
            keyring().remember_generation(changed, path)
        return tuple(recipient.name for recipient in changed.recipients)
    finally:
        os.close(handle)


def _detach(path: Path) -> None:
    """Replace a hard-linked file by a copy, so that writing to it leaves other links unchanged."""
    with reading(path):
        is_shared = path.stat().st_nlink > 1
    if is_shared:
        with writing(path), write_atomically(path.resolve()) as partial:
            shutil.copy2(path, partial)


def encrypt_anew(
    path: Path, *, add: Sequence[str] = (), remove: Sequence[str] = ()
) -> tuple[str, ...]:
    """Change a file's recipients and re-encrypt all its content with a new data key."""
    with reading(path), SealedFile(path) as file:
        current = file.header.recipients
    envelope = rewrapped(current, [find_recipient(name) for name in add], remove)
    seal_file(path, path, envelope)
    return tuple(recipient.name for recipient in envelope.recipients)


def _complete(handle: int, path: Path, journal: Path) -> None:
    """Finish a change of recipients: copy the new header from the journal file, if it exists."""
    try:
        with open(journal, "rb") as file:
            stored = file.read(ROOM + 1)
    except FileNotFoundError:
        return
    new, _ = open_header(stored, journal)
    times = os.fstat(handle)
    others = new.stored != times.st_size
    with suppress(DataError):  # the file's header may be half overwritten
        others |= open_header(os.pread(handle, ROOM, 0), path)[0].identity != new.identity
    if others:
        raise DataError(
            "this journal of an interrupted rewrap belongs to another file",
            file=journal,
            remedy="remove it",
        )
    os.pwrite(handle, stored, 0)
    os.fsync(handle)
    # The content is unchanged: restore the mtime so that jobs reading the file continue
    os.utime(handle, ns=(times.st_atime_ns, times.st_mtime_ns))
    journal.unlink()
