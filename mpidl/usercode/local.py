"""Distinguishes the user's files from the standard library, installed packages and mpidl."""

from __future__ import annotations

import sysconfig
from functools import cache
from pathlib import Path

_MPIDL = Path(__file__).resolve().parents[1]


def is_installed(path: Path) -> bool:
    """Return whether a file belongs to Python, an installed package or mpidl."""
    if not {"site-packages", "dist-packages"}.isdisjoint(path.parts):
        return True
    return any(map(path.resolve().is_relative_to, _library_folders()))


@cache
def _library_folders() -> tuple[Path, ...]:
    return _MPIDL, Path(sysconfig.get_path("stdlib")).resolve()
