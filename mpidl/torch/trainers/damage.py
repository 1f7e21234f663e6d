"""Recognizes the truncated files of a Trainer's checkpoint, without loading them."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from mpidl.adapter.snapshot import codec
from mpidl.base.files import sharedfs
from mpidl.errors import UNDECODABLE, CheckpointError, errno_of

ZIP_END = b"PK\x05\x06"  # begins the last record of a ZIP file
ZIP_END_BYTES = 18  # follow it, and then a comment of less than 64 KiB
ZIP_TAIL = len(ZIP_END) + ZIP_END_BYTES + (1 << 16)


def is_library_file_damaged(file: Path) -> bool:
    """Return whether a file of `torch.save` or safetensors is incomplete."""
    if file.suffix == ".safetensors":
        from safetensors import SafetensorError, safe_open

        try:
            safe_open(file, "pt")
        except SafetensorError as error:
            if errno_of(error):
                raise
            return True
    if file.suffix not in (".ckpt", ".pt", ".pth", ".bin") or not file.is_file():
        return False
    with file.open("rb") as stream:  # a plugin may write another format than ZIP
        if not b"PK".startswith(stream.read(2).rstrip(b"\0")):
            return False
        # `zipfile.is_zipfile` would take a failed read for a missing end record.
        stream.seek(max(0, file.stat().st_size - ZIP_TAIL))
        return len(stream.read().partition(ZIP_END)[2]) < ZIP_END_BYTES


def is_rank_file_damaged(file: Path) -> bool:
    """Return whether the file with a rank's state exists, but cannot be decoded."""
    try:
        codec.decode(np.frombuffer(sharedfs.read_current(file), np.uint8), str(file))
    except FileNotFoundError:
        return False
    except CheckpointError as error:
        return isinstance(error.__cause__, UNDECODABLE)  # a class may not be imported yet
    return False
