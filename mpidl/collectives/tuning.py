"""Reads the table of all-reduce algorithms that `mpidl tune` has measured."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import msgspec

from mpidl.base.environment import TUNE
from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE

TABLE_VERSION = 1


def table_path() -> Path:
    """Return the path of the tuning table: MPIDL_TUNE, or a file in the user's config folder."""
    config = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    return Path(TUNE.value or f"{config}/mpidl/tune.json").expanduser()


def layout_key(nodes: Sequence[int]) -> str:
    """Return the tuning table's key for a rank placement: "RANKSxNODES"."""
    return f"{len(nodes)}x{max(nodes) + 1}"


class _Table(msgspec.Struct):
    version: int
    all_reduce: dict[str, list[tuple[int, str]]]
    release: str = ""


@cache
def load_table(path: Path) -> dict[str, list[tuple[int, str]]]:
    """Load the tuning table written by `mpidl tune`.

    Returns:
        {layout: [(bytes, algorithm), ...] ascending}; empty if the file is missing, invalid or has
        another version.
    """
    try:
        table = decode_json(path.read_bytes(), _Table)
    except (OSError, *UNDECODABLE):
        return {}
    if table.version == TABLE_VERSION:
        return table.all_reduce
    from mpidl.migrations.opening import note_unread

    note_unread("tuning table", table.version, table.release, str(path))
    return {}


def load_user_table() -> dict[str, list[tuple[int, str]]]:
    """Load the table at `table_path`; it is empty for a user without a home directory."""
    try:
        path = table_path()
    except RuntimeError:  # as in a container that has no account for its user
        return {}
    return load_table(path)
