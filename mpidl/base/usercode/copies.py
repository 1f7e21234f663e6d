"""Copies a model's source files into the `code` folder of a run, and reads them back.

The file that the settings name keeps its name. The files that it imports are in a subfolder that is
named after the checksum of all of them, where Python does not find them by itself.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from pathlib import Path

from mpidl.base.files import write_file
from mpidl.base.usercode.code import SHIPPED, SUFFIX, Code
from mpidl.base.usercode.imports import ImportedFile

LARGEST_COPY = 16 << 20  # bytes
MAX_COPIES = 10_000


def _imports_folder(folder: Path, sha256: str) -> Path:
    return folder / f"imports-{sha256[:16]}"


def write_copies(code: Code, folder: Path) -> None:
    """Copy a file and the files that it imports into a folder."""
    if code.name in SHIPPED:
        return
    folder.mkdir(exist_ok=True)
    for file in code.imports:
        path = _imports_folder(folder, code.sha256) / file.relative
        path.parent.mkdir(parents=True, exist_ok=True)
        write_file(path, file.content)
    write_file(folder / code.path.name, code.content)


def keep_earlier_copy(name: str, sha256: str, folder: Path) -> None:
    """Keep the copy of a file under a name with its checksum, before it is replaced."""
    path = folder / name
    kept = path.with_stem(f"{path.stem}-{sha256[:16] if sha256.isalnum() else ''}")
    if is_readable_copy(path) and not kept.exists():
        write_file(kept, path.read_bytes())


def is_readable_copy(path: Path) -> bool:
    """Return whether a path is a regular file that is small enough to be source code."""
    return path.is_file() and path.stat().st_size <= LARGEST_COPY


def with_copied_imports(code: Code, folder: Path, sha256: str) -> Code:
    """Return `code` with its imports read from a run's `code` folder. They are not verified."""
    root = _imports_folder(folder, sha256 if sha256.isalnum() else "")
    try:
        paths = filter(is_readable_copy, islice(root.rglob(f"*{SUFFIX}"), MAX_COPIES))
        files = [ImportedFile(p.relative_to(root).as_posix(), p, p.read_bytes()) for p in paths]
    except OSError:
        return code
    return replace(code, imports=tuple(sorted(files, key=lambda file: file.relative)))
