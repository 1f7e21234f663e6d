"""The HDF5 file around the data of a checkpoint: datasets before them, metadata after them."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

import mpidl
from mpidl.checkpoint.file.blocks import BLOCK
from mpidl.checkpoint.file.format import META, Meta
from mpidl.checkpoint.snapshot.snapshot import Dataset
from mpidl.data.storage import hdf5
from mpidl.files import reserve
from mpidl.storage import PLAINTEXT, Protection

# room for the metadata, which is reserved together with the data; and for each part more
META_BYTES, PART_BYTES = 1 << 16, 512


def lay_out(path: Path, datasets: dict[str, Dataset], ranks: int) -> dict[str, int]:
    """Create a file and reserve its blocks: a full disk is noticed here, not in mid-write.

    Returns:
        Where each dataset begins, in bytes; empty ones have no place.
    """
    with create(path, datasets) as file:
        found = {name: file[name].id.get_offset() for name in datasets}
    size = path.stat().st_size
    reserve(path, size + META_BYTES + PART_BYTES * (ranks * len(datasets) + size // BLOCK))
    return {name: offset for name, offset in found.items() if offset is not None}


def create(path: Path, datasets: dict[str, Dataset], protection: Protection = PLAINTEXT) -> Any:
    """An open HDF5 file with room for all datasets."""
    path.parent.mkdir(parents=True, exist_ok=True)
    file = hdf5.open_file(path, "w", seal=protection.create_key(), page_aligned=True)
    for name, one in datasets.items():
        properties = hdf5.early_allocation()
        file.create_dataset(name, (one.size,), np.dtype(one.dtype), dcpl=properties)
    return file


def add_meta(file: Any, meta: Meta) -> None:
    """Write the metadata, with the release that does, and their digest."""
    encoded = msgspec.json.encode(msgspec.structs.replace(meta, release=mpidl.__version__))
    file.create_dataset(META, data=np.frombuffer(encoded, np.uint8))
    file.attrs["meta_sha256"] = hashlib.sha256(encoded).hexdigest()


def add_metadata(path: Path, meta: Meta) -> None:
    """Add the metadata to a file that `lay_out` has made."""
    with hdf5.open_file(path, "r+") as file:
        add_meta(file, meta)
