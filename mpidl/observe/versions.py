"""The format version of the JSON files in the run directory of a script."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

import mpidl
from mpidl.errors import UNDECODABLE, DataError
from mpidl.files import sharedfs

LAUNCH_VERSION = 1  # also of the files of mpidl 0.5.0, which do not record it


class _Writer(msgspec.Struct, frozen=True):
    format: Any = LAUNCH_VERSION
    version: str = ""


class _Stamp(msgspec.Struct, frozen=True):
    mpidl: _Writer = _Writer()


def add_version(content: object) -> dict[str, Any]:
    """Return the fields of a struct or dict, with the format version and this release."""
    stamp = _Stamp(_Writer(LAUNCH_VERSION, mpidl.__version__))
    return {**msgspec.to_builtins(content), **msgspec.to_builtins(stamp)}


def read_versioned(path: Path) -> bytes:
    """Return the content of a file. The caller detects malformed JSON.

    Raises:
        DataError: The file has a format version that this release cannot read.
    """
    raw = sharedfs.read_current(path)
    writer = _Writer()
    with suppress(*UNDECODABLE):
        writer = msgspec.json.decode(raw, type=_Stamp).mpidl
    if writer.format != LAUNCH_VERSION:
        from mpidl.migrations.opening import refuse

        what, remedy = refuse("launch record", writer.format, writer.version)
        raise DataError(what, file=path, remedy=remedy)
    return raw
