"""The name and form of the file that holds the SHA-256 of a dataset's manifest.

A stored dataset may lack this file, and a folder may still hold the file of a dataset that has been
deleted or extended. Folders and signatures must tolerate both.
"""

from __future__ import annotations

import re
from pathlib import Path

MANIFEST = "manifest.json"
CHECKSUM = "manifest.sha256"
MAX_BYTES = 256
# The digest, and the number of samples for which it holds
CONTENT = re.compile(rb"([0-9a-f]{64}) [ *]manifest\.json\s*(?:# (\d+) samples\s*)?")


def read_head(path: Path) -> bytes:
    """Return the start of a file, which is longer than `MAX_BYTES` if the file is."""
    with path.open("rb") as file:
        return file.read(MAX_BYTES + 1)


def is_plain_checksum(head: bytes) -> bool:
    """Return whether the result of `read_head` is a whole, unencrypted checksum in mpidl's form."""
    return len(head) <= MAX_BYTES and CONTENT.fullmatch(head) is not None
