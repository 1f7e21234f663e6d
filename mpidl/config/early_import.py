"""Lets all ranks import PyTorch at the same time.

Rank 0 executes the user's files while it validates the configuration. The other ranks would begin
their import, which takes seconds, only after rank 0 has finished its own.
"""

from __future__ import annotations

import ast
import importlib
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from mpidl.base.extras import freezing_imports
from mpidl.base.usercode.code import SUFFIX
from mpidl.base.usercode.execution import find_module
from mpidl.comm.context import Context
from mpidl.config.load import list_strings, read_tree

# Importing these packages cannot affect how PyTorch starts.
NEUTRAL_PACKAGES = frozenset({"numpy", "h5py", *sys.stdlib_module_names})


def import_torch_together(context: Context, path: Path | str, overrides: Sequence[str]) -> None:
    """Import PyTorch now, if each code file of a configuration does that first. Collective.

    Only commands may call this function, because it freezes the objects of the process: the garbage
    collector would spend seconds on PyTorch's objects, during the import and at the exit.
    """
    decide = partial(starts_with_torch, Path(path), overrides)
    if not context.on_root(decide, "reading the configuration", bool) or "torch" in sys.modules:
        return
    with freezing_imports(), suppress(Exception):  # the import in the user's file reports errors
        importlib.import_module("torch")


def starts_with_torch(path: Path, overrides: Sequence[str]) -> bool:
    """Return whether a configuration names code files, and each begins by importing PyTorch."""
    with suppress(Exception):  # `load_config` reports all errors
        if path.is_file():  # a pipe can be read only once
            tree, _ = read_tree(path, overrides, lambda text: None)
            return {_find_first_import(file) for file in _list_code_files(tree)} == {"torch"}
    return False


def _list_code_files(tree: object) -> Iterator[Path]:
    for value in list_strings(tree):
        source = value.rpartition(":")[0]
        if source.endswith(SUFFIX):
            yield Path(source)
        elif re.fullmatch(r"[\w.]+:[^\W\d]\w*", value):
            names = source.split(".")
            for count in range(1, len(names) + 1):  # its packages are executed first
                file = find_module(".".join(names[:count]), False)
                if file is not None and file.stat().st_size:
                    yield file


def _find_first_import(file: Path) -> str:
    """Return a file's first import that is not neutral; "" if another statement precedes it."""
    for node in ast.parse(file.read_bytes()).body if file.is_file() else ():
        match node:
            case ast.Expr(value=ast.Constant()):
                continue
            case ast.Import():
                modules = [alias.name for alias in node.names]
            case ast.ImportFrom(module=str(module), level=0):
                modules = [module]
            case _:
                return ""
        for module in modules:
            package = module.partition(".")[0]
            if file.with_name(package + SUFFIX).exists():  # it may shadow the library
                return ""
            if package not in NEUTRAL_PACKAGES:
                return package
    return ""
