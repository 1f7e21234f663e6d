"""The format version of small records: those of scripts and jobs, and the origins of samples.

A record has the key "mpidl", with its format version and the release that wrote it. A record
without that key has version 1.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

import mpidl
from mpidl.base.files import sharedfs
from mpidl.base.files.decoding import analyzed
from mpidl.errors import UNDECODABLE, DataError

STAMP_VERSION = 1  # of all these formats, unless a record needs a later one


class FormatStamp(msgspec.Struct, frozen=True):
    """The format version of a record, and the release that wrote it."""

    format: Any = STAMP_VERSION
    version: str = ""


class _Stamped(msgspec.Struct, frozen=True):
    mpidl: FormatStamp = FormatStamp()


def add_version(content: object, version: int = STAMP_VERSION) -> dict[str, Any]:
    """Return the fields of a struct or dict, with the format version and this release."""
    fields = msgspec.to_builtins(content, builtin_types=(bytes,))
    stamp = _Stamped(FormatStamp(version, mpidl.__version__))
    return {**fields, **msgspec.to_builtins(stamp)}


def check_version(
    raw: bytes, kind: str, path: Path, decode: Callable[..., _Stamped] = msgspec.json.decode
) -> None:
    """Raise DataError if this release cannot read a record. The caller detects malformed bytes.

    Args:
        kind: Name of the format, a key of `mpidl.migrations.opening.FORMATS`.
    """
    stamp = FormatStamp()
    with suppress(*UNDECODABLE):
        stamp = decode(raw, type=analyzed(_Stamped)).mpidl
    if stamp.format != STAMP_VERSION:
        from mpidl.migrations.opening import FORMATS, refuse

        if stamp.format in list(FORMATS[kind].versions):
            return
        what, remedy = refuse(kind, stamp.format, stamp.version)
        raise DataError(what, file=path, remedy=remedy)


def read_versioned(path: Path) -> bytes:
    """Return the content of a JSON file in the run directory of a script; see `check_version`."""
    raw = sharedfs.read_current(path)
    check_version(raw, "launch record", path)
    return raw
