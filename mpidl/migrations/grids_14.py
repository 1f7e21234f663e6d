"""Adds `StoredGrids.by_position` to the metadata of a checkpoint up to version 14."""

from __future__ import annotations

from contextlib import suppress

from mpidl.migrations import Tree


def add_by_position(tree: Tree) -> Tree:
    """Copy `data.by_position` into the grids, so that the model accepts any order of positions."""
    with suppress(KeyError, TypeError):  # it has no such setting, or no grids
        if tree["config"]["data"]["by_position"]:
            grids = {**tree["inputs"]["grids"], "by_position": True}
            return {**tree, "inputs": {**tree["inputs"], "grids": grids}}
    return tree
