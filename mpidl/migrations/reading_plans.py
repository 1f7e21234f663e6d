"""Marks the reading plans of datasets and checkpoints up to 0.9.0 as `ReadingPlan.undecoded`.

These releases gave a month of a 360-day calendar 30.44 days, and read the categories and some
column names of pandas' HDF5 files as their internal codes. Their models need the same input.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from mpidl.migrations import Tree

UNDECODED_KEY = "up_to_0_9"  # under which `ReadingPlan.undecoded` is stored


def mark_manifest(manifest: Tree) -> Tree:
    """Return a manifest of any version with the fact that its release implies."""
    return _with_mark(manifest) if _is_up_to_0_9(manifest.get("release")) else manifest


def mark_checkpoint(tree: Tree) -> Tree:
    """Return the metadata of a checkpoint up to version 14 with the fact in its plan.

    From 0.10.0 on, "has_former_plan" recorded that an earlier release had read the training files.
    """
    if not isinstance(tree.get("inputs"), Mapping):
        return tree
    inputs = dict(tree["inputs"])
    is_undecoded = inputs.pop("has_former_plan", False) or _is_up_to_0_9(tree.get("release"))
    return {**tree, "inputs": _with_mark(inputs) if is_undecoded else inputs}


def _is_up_to_0_9(release: object) -> bool:
    """Return whether a file is older than 0.10.0. The oldest files name no release."""
    return not release or re.match(r"0\.\d\.", str(release)) is not None


def _with_mark(owner: Tree) -> Tree:
    plan = owner.get("plan")
    if not isinstance(plan, Mapping):
        return owner
    return {**owner, "plan": {**plan, UNDECODED_KEY: True}}
