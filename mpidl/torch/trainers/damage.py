"""Recognizes the truncated files of a Trainer's checkpoint, without loading them."""

from __future__ import annotations

import zipfile
from pathlib import Path

import numpy as np

from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.files import sharedfs
from mpidl.nn.torch.snapshot import codec


def is_library_file_damaged(file: Path) -> bool:
    """Return whether a file of `torch.save` or safetensors is incomplete."""
    if file.suffix == ".safetensors":
        from safetensors import SafetensorError, safe_open

        try:
            safe_open(file, "pt")
        except SafetensorError:
            return True
    if file.suffix not in (".ckpt", ".pt", ".pth", ".bin") or not file.is_file():
        return False
    with file.open("rb") as stream:  # a plugin may write another format than ZIP
        return b"PK".startswith(stream.read(2).rstrip(b"\0")) and not zipfile.is_zipfile(stream)


def is_rank_file_damaged(file: Path) -> bool:
    """Return whether the file with a rank's state exists, but cannot be decoded."""
    try:
        codec.decode(np.frombuffer(sharedfs.read_current(file), np.uint8), str(file))
    except FileNotFoundError:
        return False
    except CheckpointError as error:
        return isinstance(error.__cause__, UNDECODABLE)  # a class may not be imported yet
    return False
