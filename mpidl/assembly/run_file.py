"""Reads and writes an optional file of a run directory, which is encrypted like all results."""

from __future__ import annotations

import zlib
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from mpidl.base.files.outages import retry_io, try_twice
from mpidl.comm.codec import pack, unpack
from mpidl.errors import DataError, MpidlError
from mpidl.storage import is_sealed, read_bytes, write_output

T = TypeVar("T")
VERSION = 1


class _Stored(msgspec.Struct, array_like=True):
    version: int
    value: msgspec.Raw
    checksum: int | None = None  # a file without it is read unchecked


@dataclass(frozen=True)
class RunFile(Generic[T]):
    """A MessagePack file with the format version, a value of type `kind`, and the value's CRC-32.

    Attributes:
        waits: Whether a write waits for the end of an outage.
        is_guard: Whether a damaged file is an error, because a check depends on it.
    """

    name: str
    kind: type[T]
    waits: bool = True
    is_guard: bool = False

    def write(self, folder: Path, content: T | None) -> None:
        """Write the file, or delete it if `content` is None; raise OSError or MpidlError."""
        if content is None:
            retry_io(lambda: (folder / self.name).unlink(missing_ok=True))
            return
        value = pack(content)
        stored = pack(_Stored(VERSION, msgspec.Raw(value), zlib.crc32(value)))
        attempt = partial(write_output, folder / self.name, stored)
        if self.waits:
            retry_io(attempt)
        else:
            try_twice(attempt)

    def read(self, folder: Path) -> T | None:
        """Return the content; None if it is absent, newer, or encrypted for others."""
        try:
            content = retry_io(partial(read_bytes, folder / self.name))
        except (OSError, MpidlError):
            return None
        with suppress(MpidlError):
            stored = unpack(content, _Stored)
            if stored.version > VERSION:
                return None
            if stored.checksum in (None, zlib.crc32(stored.value)):
                value: T = unpack(stored.value, self.kind)
                return value
        if self.is_guard:
            remedy = "copy it again, or delete it to continue without the training ranges"
            raise DataError("is damaged", file=folder / self.name, remedy=remedy)
        return None

    def read_beside(self, checkpoint: Path) -> T | None:
        """Return the content for the run that a checkpoint is stored in, if there is one."""
        folder = checkpoint.absolute().parent
        if folder.name != "checkpoints":
            return None
        if is_sealed(folder.with_name(self.name)) and not is_sealed(checkpoint):
            return None  # opening it would require encrypted results for a released model
        return self.read(folder.parent)
