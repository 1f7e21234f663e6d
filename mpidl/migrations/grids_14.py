"""Adds `StoredGrids.by_position` and the margin of tiles to a checkpoint up to version 14."""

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


def add_tile_margin(tree: Tree) -> Tree:
    """Store the default margin of square tiles, an eighth, so that the model keeps its results."""
    with suppress(KeyError, TypeError):  # it has no tiles
        tiles = tree["inputs"]["tiles"]
        margins = {length // 8 for length in tiles["size"]}
        if tiles.get("margin") is None and len(margins) == 1:
            margin = margins.pop()
            inputs = {**tree["inputs"], "tiles": {**tiles, "margin": margin}}
            config = {**tree["config"], "data": {**tree["config"]["data"], "tile_margin": margin}}
            return {**tree, "inputs": inputs, "config": config}
    return tree
