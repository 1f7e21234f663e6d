"""Lists and parses the project's files for static tests."""

from __future__ import annotations

import ast
import gc
import subprocess
from functools import cache
from pathlib import Path

from tests.paths import ROOT


@cache
def parse(source: str) -> ast.Module:
    """Return the syntax tree of `source`, which all tests share and none may change."""
    tree = ast.parse(source)
    gc.freeze()  # else most of the time would go into searching the cached trees for cycles
    return tree


def tracked(*suffixes: str) -> list[Path]:
    """Return the project's files, including new ones that have not been added to git yet."""
    try:
        listed = subprocess.run(
            ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
            cwd=ROOT,
            check=True,
            capture_output=True,
            text=True,
        ).stdout.split("\n")
        files = [ROOT / name for name in listed if name]
    except (OSError, subprocess.CalledProcessError):
        folders = ("mpidl", "kernels", "tests", "scripts", "examples", "docs")
        files = [path for folder in folders for path in (ROOT / folder).rglob("*")]
    return [path for path in files if path.suffix in suffixes and path.is_file()]
