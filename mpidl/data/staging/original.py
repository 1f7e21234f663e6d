"""Describes the source dataset of a staged copy: its files, sizes and manifest."""

from __future__ import annotations

import hashlib
import tempfile
from pathlib import Path

import msgspec
import numpy as np

from mpidl.data.schema.manifest import NAME, Manifest, load_manifest
from mpidl.data.storage.locations import FileSource, is_remote, open_file_source
from mpidl.data.storage.staged_copy import CopiedFile, copied_name
from mpidl.errors import DataError, UnreadableError
from mpidl.storage import SIGNATURE

MOST = 1 << 30  # size limit of a manifest in bytes


class Original(msgspec.Struct, frozen=True):
    """The source of a staged copy.

    Attributes:
        place: Absolute folder or URL.
        names: File names at the source.
        files: The same files with their names in a copy, sizes and modification times.
        small: Contents of the files that are copied up front: the manifest and its signature.
    """

    place: str
    names: tuple[str, ...]
    files: tuple[CopiedFile, ...]
    small: dict[str, bytes]

    @property
    def key(self) -> str:
        """Return the cache key of copies, which is equal for datasets with equal content."""
        digest = hashlib.sha256()
        for name, content in sorted(self.small.items()):
            digest.update(f"{name} {len(content)} ".encode() + content)
        digest.update(msgspec.json.encode([(file.name, file.size) for file in self.files]))
        return digest.hexdigest()[:32]

    @property
    def size(self) -> int:
        """Return the total size of the files in bytes."""
        return sum(file.size for file in self.files)


def describe_original(place: str) -> Original:
    """Read the manifest and file sizes of the dataset at a folder or URL.

    Raises:
        DataError: `place` is not a dataset or is inaccessible.
    """
    if not is_remote(place):
        place = str(Path(place).absolute())
    source = open_file_source(place)
    small = {NAME: _read_small(source, NAME)}
    manifest = parse_small(place, small)
    if manifest.in_place and is_remote(place):
        raise DataError(
            "a dataset indexed in place cannot be read from a URL: its files are on another "
            "machine",
            file=f"{place}/{NAME}",
            remedy="shard them with 'mpidl shard', and copy the result there",
        )
    try:
        small[SIGNATURE] = _read_small(source, SIGNATURE)
    except UnreadableError:
        raise
    except DataError:
        pass  # it is not signed, which is checked where it matters
    names = tuple(shard.file for shard in manifest.shards)
    files = tuple(
        CopiedFile(copied_name(index, name), *source.stat(name)) for index, name in enumerate(names)
    )
    return Original(place, names, files, small)


def _read_small(source: FileSource, name: str) -> bytes:
    size, _ = source.stat(name)
    if size > MOST:
        raise DataError(f"is too large: it has {size:,} bytes", file=name, remedy="check the path")
    content = np.empty(size, np.uint8)
    source.read_into(name, 0, content)
    return content.tobytes()


def parse_small(place: str, small: dict[str, bytes]) -> Manifest:
    """Parse the possibly encrypted manifest of the dataset at `place`; see `Original.small`."""
    if not is_remote(place):
        return load_manifest(place)
    with tempfile.TemporaryDirectory(prefix="mpidl-") as folder:
        (Path(folder) / NAME).write_bytes(small[NAME])
        try:
            return load_manifest(folder)
        except DataError as error:
            url = f"{place}/{NAME}"
            raise error.replace(where=url, file=url) from error
