"""Migrates files written by earlier releases to the current formats.

Each stored file declares its format version. A migration step converts the parsed contents of one
released version to the next, and `migrate` chains the steps. Steps do not depend on the rest of
mpidl and never change once released. They work in memory and write nothing.

Step modules are imported on demand. `mpidl.migrations.opening` lists which release wrote which
version.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any

Tree = Mapping[str, Any]

# (format, version) -> the module whose `migrate` function converts to the next version; or the
# next version's number, if that version only adds optional fields
STEPS: dict[tuple[str, int], str | int] = {
    ("data set", 1): "mpidl.migrations.data_set_1",
    ("data set", 3): 4,
    ("checkpoint", 1): "mpidl.migrations.checkpoint_1",
    ("checkpoint", 4): 5,
    ("checkpoint", 5): 6,
    ("checkpoint", 6): 7,
    ("checkpoint", 7): 8,
    ("checkpoint", 8): 9,
    ("checkpoint", 9): 10,
    ("checkpoint", 10): 11,
    ("checkpoint", 11): 12,
    ("checkpoint", 12): 13,
    ("checkpoint", 13): 14,
    ("checkpoint", 14): "mpidl.migrations.checkpoint_14",
}


def is_old(kind: str, version: Any) -> bool:
    """Return whether `migrate` has a step for this version of a format."""
    return type(version) is int and (kind, version) in STEPS


def migrate(kind: str, tree: Tree, current: int) -> Tree:
    """Convert the parsed contents of a file to version `current`, without modifying `tree`.

    Args:
        kind: Name of the format, as in `STEPS`.

    Raises:
        msgspec.ValidationError: `tree` does not match the schema of its declared version.
    """
    while tree["version"] != current:
        step = STEPS[kind, tree["version"]]
        if isinstance(step, int):
            tree = {**tree, "version": step}
        else:
            tree = import_module(step).migrate(tree)
    return tree
