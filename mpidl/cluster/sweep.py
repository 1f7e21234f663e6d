"""The settings of the tasks of a job array, from a TOML file."""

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
    """Read a sweep: lists of values, of which all combinations are tasks; or `[[task]]` tables.

    Returns:
        The settings of task 0, 1, ...

    Raises:
        ConfigError: It cannot be read, or is neither of both.
    """
    return read_sweep(read_toml(path), str(path))


def read_sweep(tree: Mapping[str, Any], where: str) -> list[Settings]:
    """The tasks of a parsed sweep; see `load_sweep`.

    Raises:
        ConfigError: It is none.
    """
    listed = tree.get("task")
    if isinstance(listed, list) and listed and all(isinstance(one, Mapping) for one in listed):
        if len(tree) > 1:
            raise _wrong("has both [[task]] and lists of values", where)
        tasks = [dict(full_names(one)) for one in listed]
    else:
        lists = dict(full_names(tree))
        for name, values in lists.items():
            if not isinstance(values, list) or not values:
                raise _wrong(f"{name} is {values!r}, but must be a list of values", where)
        if not lists:
            raise _wrong("is empty", where)
        if math.prod(map(len, lists.values())) > MOST:
            raise _wrong(f"has more than {MOST:,} combinations", where)
        tasks = [dict(zip(lists, one, strict=True)) for one in itertools.product(*lists.values())]
    if len(tasks) > MOST:
        raise _wrong(f"has more than {MOST:,} tasks", where)
    return tasks


def overrides(settings: Settings) -> list[str]:
    """Settings as the values of `--set`."""
    return [f"{name}={write_value(value)}" for name, value in settings.items()]


def _wrong(what: str, where: str) -> ConfigError:
    remedy = "write lists, as optim.lr = [0.1, 0.2], or a table [[task]] for each task"
    return ConfigError(what, file=where, remedy=remedy)
