"""The file in which a `ShardWriter` stores the grids of a dataset with large coordinates.

It is written once. The manifest and the writer's state repeat only the small coordinates and the
file's SHA-256, and get the whole grids when they are read.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from mpidl.base.files import check_file_size, read_limited, reading, sharedfs, writing
from mpidl.base.files.decoding import decode_msgpack
from mpidl.base.files.outages import retrying
from mpidl.data.schema.grid import NO_GRIDS, StoredGrids
from mpidl.errors import UNDECODABLE, DataError
from mpidl.storage import unseal_bytes, write_sealed

if TYPE_CHECKING:
    from mpidl.storage import SealingKey

GRIDS = "mpidl-grids.bin"  # a simulation may keep its own grids.bin beside the shards
MAX_GRIDS_BYTES = 1 << 30
MAX_REPEATED_VALUES = 1 << 14  # of a small coordinate
COSTLY_BYTES = 1 << 20  # of large coordinates, from which they always get the file
_REMEDY = "restore this file, which has the coordinates; or pass the shard files to 'mpidl index'"


def count_large_bytes(grids: StoredGrids | None) -> int:
    """Return the uncompressed size of the large coordinates."""
    arrays = (coordinate.values for coordinate in (grids or NO_GRIDS).coordinates)
    return sum(array.nbytes for array in arrays if array.length > MAX_REPEATED_VALUES)


def without_large_coordinates(grids: StoredGrids) -> StoredGrids:
    """Return the part of the grids that the other files repeat."""
    return grids.excerpt(grids.fields, MAX_REPEATED_VALUES)


@retrying
def save_grids_file(folder: Path, grids: StoredGrids, key: SealingKey | None) -> str:
    """Write the file durably, and return the SHA-256 of its plaintext."""
    path = folder / GRIDS
    encoded = msgspec.msgpack.encode(grids)
    check_file_size(path, len(encoded), MAX_GRIDS_BYTES * 99 // 100)  # room for sealing
    with writing(path):
        write_sealed(path, encoded, key)
    return hashlib.sha256(encoded).hexdigest()


@retrying
def load_grids_file(folder: Path, digest: str) -> StoredGrids:
    """Return the grids, or raise DataError unless the file has this SHA-256."""
    path = folder / GRIDS
    with reading(path, _REMEDY):
        if not sharedfs.exists(path):
            raise DataError("is missing", file=path, remedy=_REMEDY)
        encoded = unseal_bytes(read_limited(path, MAX_GRIDS_BYTES), path)
    if hashlib.sha256(encoded).hexdigest() != digest:
        raise DataError("is damaged: it does not match its SHA-256", file=path, remedy=_REMEDY)
    try:
        return decode_msgpack(encoded, StoredGrids)
    except UNDECODABLE as error:
        raise DataError(f"is invalid: {error}", file=path, remedy=_REMEDY) from error
