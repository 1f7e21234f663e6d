"""Finds a Python executable for small child programs that need only the standard library."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path


def find_interpreter() -> str:
    """Return the path of a Python interpreter, or "" if there is none.

    If a solver embeds Python, or a program is frozen, `sys.executable` can be that program itself.
    """
    if re.fullmatch(r"python[\d.]*[dt]?", Path(sys.executable or "").name):
        return sys.executable
    installed = Path(sys.base_exec_prefix, "bin", f"python3.{sys.version_info.minor}")
    return str(installed) if os.access(installed, os.X_OK) else ""
