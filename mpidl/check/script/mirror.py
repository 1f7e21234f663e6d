"""Builds the working directory of a trial: a copy of the user's directory, with links to big parts.

Relative inputs therefore stay readable, and relative outputs stay inside the copy.
"""

from __future__ import annotations

import glob
import os
import re
import shutil
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path

PREFIX = "mpidl-check-"
PARENTS = 3  # levels above the working directory that relative paths can reach
MAX_FOLDER = 1000  # a directory with more entries is linked as a whole
MAX_ENTRIES = 5000
MAX_COPY = 1 << 20  # bytes; a larger file is linked
MAX_COPIES = 64 << 20
_LINKED = re.compile(r".*/(\.[^/]*|site-packages|node_modules|__pycache__)|/(proc|sys|dev)")
# The real run's `State`, and MLflow's default database, which SQLite would write through a link
_OMITTED = re.compile(
    rf"{PREFIX}.*|\.mpidl\.lock.*|.*\.mpidl-run\.json|step-\d{{8,}}\.h5.*|mlflow\.db(-\w+)?"
)


def build_mirror(source: Path, root: Path) -> Path:
    """Mirror the directory `source` and its nearest parents in `root`, and return its copy."""
    parents = source.parents[:PARENTS][::-1]
    copy = root
    for parent, child in zip(parents, [*parents[1:], source], strict=False):
        _link_entries(parent, copy, omit=child.name)
        copy /= child.name
    queue, entries, copied = deque([(source, copy)]), 0, 0
    while queue:
        folder, target = queue.popleft()
        is_small = entries < MAX_ENTRIES and len(_list(folder, MAX_FOLDER)) < MAX_FOLDER
        if folder != source and (_LINKED.fullmatch(str(folder)) or not is_small):
            target.symlink_to(folder)
            continue
        target.mkdir()
        for path in _list(folder):
            entries += 1
            with suppress(OSError):  # unreadable, or deleted by the real run meanwhile
                if path.is_dir():
                    queue.append((path, target / path.name))
                elif path.is_file() and path.stat().st_size <= min(MAX_COPY, MAX_COPIES - copied):
                    copied += path.stat().st_size
                    shutil.copy2(path, target / path.name)
                else:
                    (target / path.name).symlink_to(path)
    return copy


def _list(folder: Path, limit: int | None = None) -> list[Path]:
    try:
        with os.scandir(folder) as entries:
            return [Path(e.path) for e in islice(entries, limit) if not _OMITTED.fullmatch(e.name)]
    except OSError:
        return []


def _link_entries(folder: Path, target: Path, omit: str = "") -> None:
    target.mkdir()
    for path in _list(folder):
        if path.name != omit:
            (target / path.name).symlink_to(path)


def detach_path(root: Path, path: Path, *, keep_contents: bool = True) -> None:
    """Replace the links that lead from `root` through `path` to the user's files with copies."""
    for part in [*path.parents[::-1], path]:
        if not (part.is_relative_to(root) and part.is_symlink()):
            continue
        original = Path(os.path.realpath(part))
        if original.is_relative_to(root) or original.is_char_device():
            continue
        # Other ranks may be reading, so the copy gets its name only when it is complete.
        copy = part.with_name(f"{PREFIX}{os.urandom(8).hex()}")
        if original.is_dir():
            _link_entries(original, copy)
            part.unlink()
        elif keep_contents and original.is_file():
            shutil.copy2(original, copy)
        else:
            part.unlink()
            continue
        copy.replace(part)


def name_family(path: str) -> str:
    """Return a glob pattern for the checkpoints that differ from `path` only in their numbers.

    If the numbers are in the name of its directory, as in checkpoint-500/model.pt, the pattern
    matches the directories.
    """
    folder, name = os.path.split(path)
    if not re.search(r"\d", Path(name).stem) and re.search(r"\d", Path(folder).name):
        folder, name = os.path.split(folder)
    return str(Path(glob.escape(folder), re.sub(r"\d+", "[0-9]*", glob.escape(name))))


def hide_files(root: Path, work: Path, patterns: Iterable[str], keep: Collection[str] = ()) -> None:
    """Delete what matches the patterns from the mirror, unless it is or contains a path of `keep`.

    Args:
        work: The copy of the working directory, to which patterns and `keep` are relative.
    """
    kept = {part for name in keep for part in (Path(name), *Path(name).parents)}
    for pattern in patterns:
        for name in glob.glob(pattern, root_dir=work, recursive=True):  # noqa: PTH207
            path = Path(os.path.normpath(work / name))
            if Path(name) in kept or not path.parent.is_relative_to(root) or path == work:
                continue
            detach_path(root, path.parent)
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
