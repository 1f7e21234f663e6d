"""The glob patterns of --checkpoints, and the folders that they leave to each run."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import takewhile
from pathlib import Path

from mpidl.base.files import sharedfs

_ESCAPED = re.compile(r"\[([*?[])\]")  # by `glob.escape`
Files = dict[str, tuple[int, int]]  # the modification time and size of each path


def find_files(patterns: Iterable[str]) -> Files:
    """Return the files and directories that match glob patterns, with their time and size.

    A directory has the latest time and the total size of its entries.
    """
    files = {}
    for pattern in map(os.path.expanduser, patterns):
        sharedfs.refresh(Path(pattern))
        for name in glob.glob(pattern, recursive=True):  # noqa: PTH207 (it may be absolute)
            with suppress(OSError):  # the script has just deleted it
                path = Path(name)
                stats = [*map(sharedfs.stat, path.iterdir() if path.is_dir() else [path])]
                if size := sum(stat.st_size for stat in stats):
                    files[name] = max(stat.st_mtime_ns for stat in stats), size
    return files


def make_absolute(patterns: Iterable[str]) -> tuple[str, ...]:
    """Return patterns that stay valid if the script changes its working directory."""
    here = glob.escape(str(Path.cwd()))
    return tuple(str(Path(here, Path(pattern).expanduser())) for pattern in patterns)


def normal_path(path: str) -> str:
    """Return an absolute path without "..", and without resolving links."""
    return os.path.abspath(path)  # noqa: PTH100


def _is_literal(part: str) -> bool:
    return not glob.has_magic(_ESCAPED.sub("", part))


def _matches(names: Sequence[str], parts: Sequence[str]) -> bool:
    if parts and parts[0] == "**":
        return any(_matches(names[skip:], parts[1:]) for skip in range(len(names) + 1))
    if not (names and parts):
        return not (names or parts)
    is_hidden = names[0].startswith(".") and not parts[0].startswith(".")
    return not is_hidden and fnmatchcase(names[0], parts[0]) and _matches(names[1:], parts[1:])


class CheckpointPattern:
    """An absolute pattern. Its methods take absolute paths, and return normalized ones.

    Attributes:
        root: The folder before the first wildcard.
        parts: The components after `root`.
        has_run_folders: Whether a folder has a wildcard, as in "logs/*/checkpoints/last.ckpt".
    """

    def __init__(self, text: str) -> None:
        pattern = Path(text)
        literal = takewhile(_is_literal, pattern.parent.parts)
        self.root = Path(*(_ESCAPED.sub(r"\1", part) for part in literal))
        self.parts = pattern.parts[len(self.root.parts) :]
        self.has_run_folders = len(self.parts) > 1
        self._tail = 1 + len(list(takewhile(_is_literal, reversed(self.parts[:-1]))))
        roots = normal_path(str(self.root)), os.path.realpath(self.root)
        self._prefixes = [f"{root.rstrip('/')}/" for root in roots]

    def _find_match(self, path: str, parts: Sequence[str]) -> str:
        path = normal_path(path)
        for prefix in filter(path.startswith, self._prefixes):
            names = path.removeprefix(prefix).split("/")
            for count in range(len(names), 0, -1):
                if _matches(names[:count], parts):
                    return self._prefixes[0] + "/".join(names[:count])
        return ""

    def find_checkpoint(self, path: str) -> str:
        """Return the matching file or directory that a path is, or is in; else ""."""
        return self._find_match(path, self.parts)

    def find_folder(self, directory: str) -> str:
        """Return the run's folder, such as "logs/version_3", that holds a directory; else ""."""
        return self._find_match(directory, self.parts[: -self._tail])


def find_run_folder(patterns: Iterable[CheckpointPattern], checkpoint: str) -> str:
    """Return the run's folder of a checkpoint; "" if a pattern names its folder literally."""
    matching = (pattern for pattern in patterns if pattern.find_checkpoint(checkpoint))
    parent = str(Path(checkpoint).parent)
    return min((pattern.find_folder(parent) for pattern in matching), default="")
