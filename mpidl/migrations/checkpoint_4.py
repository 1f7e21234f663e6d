"""Checkpoints of version 4 as version 5, whose additions for custom code are all optional."""

from __future__ import annotations

from mpidl.migrations import Tree


def migrate(tree: Tree) -> Tree:
    """See `mpidl.migrations`."""
    return {**tree, "version": 5}
