"""Reads hyperparameter sweeps, which become job arrays, from TOML files."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mpidl.errors import ConfigError
from mpidl.files import read_toml
from mpidl.options import full_names
from mpidl.toml import write_value

MOST = 10_000  # tasks: more than batch systems take
Settings = dict[str, Any]  # by full name: "optim.lr"


def load_sweep(path: Path) -> list[Settings]:
    """Load a sweep and return the settings of each task.

    The file contains either lists of values, which form a grid, or one `[[task]]` table per task.

    Raises:
        ConfigError: The file cannot be read or has neither form.
    """
    return read_sweep(read_toml(path), str(path))


def read_sweep(tree: Mapping[str, Any], where: str) -> list[Settings]:
    """Return the settings of each task of a parsed sweep file; see `load_sweep`."""
    listed = tree.get("task")
    if isinstance(listed, list) and listed and all(isinstance(task, Mapping) for task in listed):
        if len(tree) > 1:
            raise _wrong("has both [[task]] and lists of values", where)
        tasks = [dict(full_names(task)) for task in listed]
    else:
        lists = dict(full_names(tree))
        for name, values in lists.items():
            if not isinstance(values, list) or not values:
                raise _wrong(f"{name} is {values!r}, but must be a list of values", where)
        if not lists:
            raise _wrong("is empty", where)
        if math.prod(map(len, lists.values())) > MOST:
            raise _wrong(f"has more than {MOST:,} combinations", where)
        tasks = [dict(zip(lists, task, strict=True)) for task in itertools.product(*lists.values())]
    if len(tasks) > MOST:
        raise _wrong(f"has more than {MOST:,} tasks", where)
    return tasks


def overrides(settings: Settings) -> list[str]:
    """Format settings as "key=value" strings for `--set`."""
    return [f"{name}={write_value(value)}" for name, value in settings.items()]


def _wrong(what: str, where: str) -> ConfigError:
    remedy = "write lists, as optim.lr = [0.1, 0.2], or a table [[task]] for each task"
    return ConfigError(what, file=where, remedy=remedy)
