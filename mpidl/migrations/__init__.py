"""What earlier releases have stored, as this one stores it.

A file says the version of its format. For each version that a release has written and that is not
the present one there is a module here, with a function from the tree in the file to a tree of the
next such version; `migrate` goes on until the present one. The functions know nothing of the rest
of mpidl, which changes: a step stays as it is when it has been written. They read files where they
are and write nothing.

Modules are imported when an old file is met. `mpidl.migrations.opening` tells which release has
written which version.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any

Tree = Mapping[str, Any]

# (format, version) -> the module whose function `migrate` leads to the next version
STEPS = {
    ("data set", 1): "mpidl.migrations.data_set_1",
    ("data set", 3): "mpidl.migrations.data_set_3",
    ("checkpoint", 1): "mpidl.migrations.checkpoint_1",
    ("checkpoint", 4): "mpidl.migrations.checkpoint_4",
}


def is_old(kind: str, version: Any) -> bool:
    """Whether `migrate` knows a version of a format."""
    return type(version) is int and (kind, version) in STEPS


def migrate(kind: str, tree: Tree, current: int) -> Tree:
    """A tree of an earlier version as one of the current version.

    Args:
        kind: The format, as in `STEPS`.
        tree: What a file holds; it stays as it is.
        current: The version that is wanted.

    Raises:
        msgspec.ValidationError: The tree is not what that version has.
    """
    while tree["version"] != current:
        step = import_module(STEPS[kind, tree["version"]])
        tree = step.migrate(tree)
    return tree
