"""Edits and corrupts stored datasets."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mpidl.data.storage.hdf5 import h5py
from mpidl.storage.reading import content_sha256


def flip_a_bit(path: Path) -> None:
    raw = bytearray(path.read_bytes())
    raw[len(raw) * 3 // 4] ^= 4
    path.write_bytes(raw)


def zero_values(path: Path, name: str) -> None:
    """Zero the values of a field in a shard, as a file server may: its size and time stay."""
    before = path.stat()
    with h5py.File(path) as file:
        array = file[name].id
        offset, size = array.get_offset(), array.get_storage_size()
        if offset is None:
            offset, size = array.get_chunk_info(0)[2:]
    with path.open("r+b") as raw:
        raw.seek(offset)
        raw.write(bytes(size))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def edit_manifest(change: Callable[[dict[str, Any]], None]) -> Callable[[Path], None]:
    def edit(folder: Path) -> None:
        path = folder / "manifest.json"
        tree = json.loads(path.read_text())
        change(tree)
        path.write_text(json.dumps(tree))
        path.with_suffix(".sha256").unlink(missing_ok=True)

    return edit


def reseal(folder: Path, number: int) -> None:
    """Make size and checksum in the manifest fit a forged shard."""
    path = folder / f"shard-{number:05d}.h5"

    def change(tree: dict[str, Any]) -> None:
        tree["shards"][number] |= {"bytes": path.stat().st_size, "sha256": content_sha256(path)}

    edit_manifest(change)(folder)
