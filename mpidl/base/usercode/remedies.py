"""Chooses the advice for a user's file that has failed to execute."""

from __future__ import annotations

import ast
import os
import shlex
from itertools import takewhile
from pathlib import Path

from mpidl.base.extras import EXTRAS, pip_install
from mpidl.base.usercode.execution import is_private
from mpidl.base.usercode.imports import INIT


def execution_remedy(error: Exception, file: Path, content: bytes, module: str) -> str:
    """Return the advice for an error that executing `content` has raised.

    Args:
        file: The location of the content in the user's project.
        module: The dotted name of the file, if the settings name it as a module.
    """
    command = f"python -m {module}" if module else "python FILE"
    general = f"correct the file; '{command}' shows the whole error"
    if not isinstance(error, ImportError):
        return general
    missing = error.name or ""
    package = missing.partition(".")[0]
    if package in EXTRAS:
        return pip_install(EXTRAS[package])
    path = Path(os.path.normpath(file.absolute()))
    # A failed relative import names either no module, or one of the private package.
    if not missing or is_private(missing):
        root = None if module else _find_import_root(path, content)
        if root is None:
            return general
        dotted = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        return (
            f"a file with relative imports must be named as a module: write {dotted} in place of "
            f"its path, and run: {_export_command(root)}"
        )
    if not isinstance(error, ModuleNotFoundError) or missing != package:
        return general
    for folder in path.parents:
        if folder.name == package:
            return f"let Python find the package {package}: {_export_command(folder.parent)}"
    return f"install the package that provides {package}, or add its folder to PYTHONPATH"


def _find_import_root(file: Path, content: bytes) -> Path | None:
    """Return the folder above a file's outermost package; None without relative imports."""
    nodes = ast.walk(ast.parse(content))
    level = max((node.level for node in nodes if isinstance(node, ast.ImportFrom)), default=0)
    if not 0 < level < len(file.parents):
        return None
    # The folders that the imports reach are packages even if they lack an __init__.py.
    outer = list(takewhile(lambda folder: (folder / INIT).is_file(), file.parents[level:-1]))
    return file.parents[level + len(outer)]


def _export_command(folder: Path) -> str:
    return f"export PYTHONPATH={shlex.quote(str(folder))}${{PYTHONPATH:+:$PYTHONPATH}}"
