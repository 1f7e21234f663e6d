"""Writes and reads the origins of a dataset's samples, which only predictions need."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from mpidl.base.files import check_file_size, read_limited, reading
from mpidl.base.files.decoding import decode_msgpack
from mpidl.base.files.outages import ignoring_all_but_outages, retrying
from mpidl.base.log import logger
from mpidl.data.schema.field import Field, is_cut
from mpidl.data.schema.grid import NO_GRIDS, FieldGrid, StoredGrids
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.origins import SampleOrigins
from mpidl.errors import DataError, MpidlError
from mpidl.migrations.stamps import add_version, check_version
from mpidl.storage import content_sha256, unseal_bytes, write_sealed

if TYPE_CHECKING:
    from mpidl.data.storage.reader import Reader
    from mpidl.storage import SealingKey

ORIGINS = "origins.bin"
MAX_ORIGINS_BYTES = 1 << 32
SMALL_BYTES = 1 << 24  # a larger file is loaded only after its checksum has been compared
_REMEDY = "copy the file again, or delete it to predict without the source columns"


def save_origins(folder: Path, origins: SampleOrigins, seal: SealingKey | None) -> str:
    """Write the origins into a dataset's folder, and return their SHA-256."""
    encoded = msgspec.msgpack.encode(add_version(origins))
    check_file_size(folder / ORIGINS, len(encoded), MAX_ORIGINS_BYTES * 99 // 100)  # for sealing
    write_sealed(folder / ORIGINS, encoded, seal)
    return hashlib.sha256(encoded).hexdigest()


def with_origins(manifest: Manifest, digest: str) -> Manifest:
    """Return the manifest with the result of `save_origins`."""
    return msgspec.structs.replace(manifest, origins=digest)


def verify_origins(path: Path, manifest: Manifest) -> None:
    """Raise `DataError` unless the file belongs to the manifest. It is read in pieces."""
    with reading(path):
        check_file_size(path, path.stat().st_size, MAX_ORIGINS_BYTES)
        _compare_digest(content_sha256(path), path, manifest)


def _compare_digest(digest: str, path: Path, manifest: Manifest) -> None:
    if digest != manifest.origins:
        raise DataError("does not match the SHA-256 in the manifest", file=path, remedy=_REMEDY)


def note_missing_origins(folder: Path, manifest: Manifest) -> None:
    """Log a note if a dataset was copied without its origins."""
    if manifest.origins and not (folder / ORIGINS).exists():
        logger.notice(f"{folder / ORIGINS} is missing, so predictions get no source columns")


@retrying
def load_origins(folder: Path, manifest: Manifest) -> SampleOrigins | None:
    """Return the origins of a dataset's samples; None if it has none, or was copied without them.

    Raises:
        DataError: The file does not belong to the manifest.
    """
    path = folder / ORIGINS
    if not (manifest.origins and path.exists()):
        return None
    with reading(path):
        if path.stat().st_size > SMALL_BYTES:
            verify_origins(path, manifest)
        encoded = unseal_bytes(read_limited(path, MAX_ORIGINS_BYTES), path)
    _compare_digest(hashlib.sha256(encoded).hexdigest(), path, manifest)
    check_version(encoded, "sample origins", path, msgspec.msgpack.decode)
    try:
        origins = decode_msgpack(encoded, SampleOrigins)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DataError(f"is invalid: {error}", file=path, remedy=_REMEDY) from error
    if origins.numbers.length != manifest.samples:
        raise DataError("does not have the dataset's number of samples", file=path, remedy=_REMEDY)
    return add_grids(origins, manifest.grids or NO_GRIDS, manifest.fields)


def add_grids(
    origins: SampleOrigins, grids: StoredGrids, fields: Mapping[str, Field]
) -> SampleOrigins:
    """Return the origins with the dimensions of the dense fields, labels first."""
    names = sorted(fields, key=lambda name: fields[name].role != "label")
    return origins.with_grids(grids, {n: fields[n].shape for n in names if not fields[n].ragged})


def list_grids(
    origins: SampleOrigins, grids: StoredGrids, fields: Mapping[str, Field]
) -> dict[str, FieldGrid]:
    """Return the grid of each field that `grids` or else the origins describe."""
    return origins.to_grids([name for name in fields if is_cut(fields[name])]) | grids.fields


def find_grids(folder: Path, manifest: Manifest) -> StoredGrids:
    """Return the grids of a dataset; if its manifest lacks them, what its origins have of them."""
    if manifest.grids:
        return manifest.grids
    with ignoring_all_but_outages(MpidlError, OSError):
        if origins := load_origins(folder, manifest):
            return NO_GRIDS.with_fields(list_grids(origins, NO_GRIDS, manifest.fields))
    return NO_GRIDS


def find_origins(reader: Reader) -> SampleOrigins | None:
    """Return the origins of an open dataset for labels and names; None if they are unusable."""
    if reader.manifest.origins:
        with ignoring_all_but_outages(MpidlError, OSError):
            return load_origins(Path(reader.place), reader.manifest)
    return None
