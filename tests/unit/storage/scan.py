"""Searches a directory tree for plaintext that derives from encrypted data."""

import os
import tempfile
from fnmatch import fnmatch
from pathlib import Path

import numpy as np

from mpidl.storage import is_sealed

TEXT = "zqmarker"  # in every column name and class name
VALUE = 7319.25  # in the samples
MARKERS = [TEXT.encode(), str(VALUE).encode(), np.float32(VALUE).tobytes() * 2]

# Files that may be plaintext: they hold settings, code, timings and aggregate metrics
PLAIN = (
    *("config.json", "*.toml", "metrics.jsonl", "events.out.tfevents.*", "comparison.*", "*.py"),
    *("*.sig", "provenance.json", "*/audit/*", "*/flight/*", "*.lock", "*.sbatch", "*.sh"),
    *("saved.json", "restarts.json", "attempts.json", "limits.json", "*/config/mpidl/*"),
    *("*/matplotlib/*", ".mpidl-run.json", ".mpidl-code", "checkpoints.json"),
)


class Scanner:
    """Finds leaks in the files of a tree, including files that were deleted in the meantime.

    Args:
        weights: Byte strings of trained parameters.
    """

    def __init__(self, root, weights, monkeypatch):
        self.root, self._secrets, self._leaks = root, [*MARKERS, *weights], []
        unlink = os.unlink

        def scan_and_unlink(path, *, dir_fd=None):
            folder = Path() if dir_fd is None else Path(f"/proc/self/fd/{dir_fd}").readlink()
            self._scan((folder / path).absolute())
            unlink(path, dir_fd=dir_fd)

        def keep_temporary_file(*args, **options):
            return tempfile.NamedTemporaryFile(*args, **options, delete=False)

        monkeypatch.setattr(os, "unlink", scan_and_unlink)
        monkeypatch.setattr(os, "remove", scan_and_unlink)
        monkeypatch.setattr(tempfile, "TemporaryFile", keep_temporary_file)

    def _scan(self, path):
        if not path.is_relative_to(self.root) or not path.is_file() or is_sealed(path):
            return
        content = path.read_bytes()
        expected = any(fnmatch(path.name, name) or fnmatch(path, name) for name in PLAIN)
        # The ranks of a prediction fill a plain HDF5 container with encrypted chunks
        expected |= b"sealed header" in content
        expected |= ".partial.parts" in str(path)  # encrypted chunks of ragged predictions
        if any(secret in content for secret in self._secrets) or (content and not expected):
            self._leaks.append(str(path.relative_to(self.root)))

    def leaks(self):
        """Return the files that hold a marker or weights, or are of no known harmless kind."""
        for path in self.root.rglob("*"):
            self._scan(path)
        return sorted(set(self._leaks))
