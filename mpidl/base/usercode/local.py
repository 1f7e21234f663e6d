"""Distinguishes the user's files from the standard library, installed packages and mpidl."""

from __future__ import annotations

import sysconfig
from functools import cache
from pathlib import Path

_MPIDL = Path(__file__).resolve().parents[2]


def is_installed(path: Path) -> bool:
    """Return whether a file belongs to Python, an installed package or mpidl."""
    if not {"site-packages", "dist-packages"}.isdisjoint(path.parts):
        return True
    return any(map(path.resolve().is_relative_to, _library_paths()))


@cache
def _library_paths() -> tuple[Path, ...]:
    # In an editable installation, the entry point that PyTorch imports is in the clone.
    entry_point = _MPIDL.with_name("mpidl_autoload.py")
    return _MPIDL, entry_point, Path(sysconfig.get_path("stdlib")).resolve()
