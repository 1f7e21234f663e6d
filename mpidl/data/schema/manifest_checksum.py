"""Keeps the SHA-256 of a manifest in a file beside it, which `sha256sum -c` can read.

A stored dataset may have grown without an update of this file, so the file names the number of
samples for which it holds. A flipped bit cannot pass for an append, because that number must agree
with the shards.
"""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path

from mpidl.base.files import read_limited
from mpidl.base.files.checksum_file import (
    CHECKSUM,
    CONTENT,
    MAX_BYTES,
    is_plain_checksum,
    read_head,
)
from mpidl.errors import DataError
from mpidl.storage import MAGIC


def encode_checksum(name: str, content: bytes, samples: int) -> bytes:
    """Return the content of the checksum file for a manifest with this file name and content."""
    return f"{sha256(content).hexdigest()}  {name}\n# {samples} samples\n".encode()


def has_foreign_checksum(folder: Path) -> bool:
    """Return whether the checksum's file exists with other content, such as a user's own list."""
    try:
        head = read_head(folder / CHECKSUM)
    except FileNotFoundError:
        return False
    except IsADirectoryError:
        return True
    return bool(head) and not (head.startswith(MAGIC) or is_plain_checksum(head))


def check_unchanged(path: Path, stored: bytes, samples: int) -> None:
    """Raise DataError if the manifest `stored`, read from `path`, differs from its checksum."""
    if has_changed(path, stored, samples):
        raise DataError(
            "has changed since it was written",
            file=path,
            remedy=f"if you have edited it, delete {CHECKSUM} beside it; otherwise it is damaged, "
            "so copy it again",
        )


def has_changed(path: Path, stored: bytes, samples: int) -> bool:
    """Return whether the manifest `stored`, read from `path`, differs from its checksum."""
    if stored.startswith(MAGIC):  # decryption has authenticated it
        return False
    try:
        expected = CONTENT.fullmatch(read_limited(path.with_name(CHECKSUM), MAX_BYTES))
        if expected is None or (expected[2] and int(expected[2]) != samples):
            return False
        # A writer may have replaced both files since the manifest was read.
        differs = sha256(stored).hexdigest() != expected[1].decode()
        return differs and read_limited(path, len(stored)) == stored
    except (OSError, DataError):
        return False
