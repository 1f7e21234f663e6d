"""Looks into a script's checkpoint files, without unpickling them."""

from __future__ import annotations

import os
import re
import zipfile
from contextlib import suppress
from pathlib import Path

from mpidl.base.files import sharedfs

MAX_INDEX_BYTES = 64 << 20  # of the pickle in an archive, which holds names but no tensor data
_WEIGHT_NAMES = re.compile(rb"_metadata|_parameters|weight(?!_)")


def find_defect(path: Path) -> str:
    """Return why a checkpoint is certain not to load, or an empty string."""
    if not sharedfs.exists(path):
        return "is missing"
    with suppress(OSError), path.open("rb") as file:
        start = file.read(4)
        if not start:
            return "is truncated"
        # `is_zipfile` hides I/O errors. The second call outlasts one, and the read shows more.
        if start == b"PK\3\4" and not (zipfile.is_zipfile(file) or zipfile.is_zipfile(path)):
            os.pread(file.fileno(), 1, path.stat().st_size - 1)
            return "is truncated"
    return ""


def holds_optimizer(path: str) -> bool | None:
    """Return whether a file has an optimizer beside its weights.

    The result is None for an unknown format, and for an optimizer alone, which may be one of
    several files of a checkpoint.
    """
    if path.endswith(".safetensors"):
        return False
    # A damaged archive can raise the errors of any decompressor.
    with suppress(Exception), zipfile.ZipFile(path) as archive:
        for entry in archive.infolist():
            if entry.filename.endswith("/data.pkl") and entry.file_size <= MAX_INDEX_BYTES:
                index = archive.read(entry)
                if b"param_groups" not in index:
                    return False
                return True if _WEIGHT_NAMES.search(index) else None
    return None
