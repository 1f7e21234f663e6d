"""Writes the call of `fit` that repeats a run with the settings of a diagnosis."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from mpidl.api.settings import Tree
from mpidl.report.diagnosis import NextSettings, name_next_run

SAMPLES = ("x", "y", "test", "validation")  # their values must not appear in the output of a run


def write_fit_call(
    arguments: Mapping[str, object], tree: Tree, earlier: Path | None, changes: NextSettings
) -> str:
    """Return the call as Python code. Samples and other objects appear as their arguments' names.

    Args:
        arguments: The arguments of the finished call, including `x` and `y`.
        tree: The settings that the finished call has chosen.
        earlier: The run that the finished call has fine-tuned, if any.
    """
    given = {
        name: value
        for name, value in arguments.items()
        if value is not None or name in ("test", "validation")  # None disables these
    }
    for name in ("overwrite", "resume"):
        given.pop(name, None)
    if "output" in given:
        given["output"] = name_next_run(Path(tree["train"]["output"]))
    if earlier is None and "model" not in given and "activation" in tree["model"]:
        _keep_exact_recipe(given, tree)
    if (
        earlier is None and tree.get("data", {}).get("log", "auto") != "auto"
    ):  # a trial may have chosen it
        _assign(given, "data.log", tree["data"]["log"])
    for name, value in changes.items():
        _assign(given, name, value)
    samples = [_write("x", x := given.pop("x"))]
    if (y := given.pop("y", None)) is not None:
        samples.append(repr(y) if _names_columns(y, x) else _write("y", y))
    options = [f"{name}={_write(name, value)}" for name, value in given.items()]
    function = "mpidl.fit" if earlier is None else f"mpidl.load({str(earlier)!r}).fit"
    return f"{function}({', '.join([*samples, *options])})"


def _names_columns(y: object, x: object) -> bool:
    """Return whether `y` is a list of columns of the table `x`, and not of labels."""
    if not isinstance(y, list) or not all(isinstance(name, str) for name in y):
        return False
    return isinstance(x, str | os.PathLike) or set(y) <= set(getattr(x, "columns", ()))


def _keep_exact_recipe(given: dict[str, object], tree: Tree) -> None:
    """Add the settings of the recipe for exact data, which other arguments would deselect."""
    given |= {"model": tree["model"], "optim": tree["optim"]}
    for name in ("train.steps", "train.epochs"):
        if (length := tree["train"].get(name.removeprefix("train."))) is not None:
            _assign(given, name, length)
    _assign(given, "train.global_batch", tree["train"]["global_batch"])
    _assign(given, "task.linear_path", tree["task"].get("linear_path", False))
    _assign(given, "data.ramps", tree["data"].get("ramps", 0))
    _assign(given, "data.robust", tree["data"].get("robust", False))


def _assign(given: dict[str, object], setting: str, value: object) -> None:
    """Set a setting in the arguments, by its shorthand if it has one."""
    section, _, key = setting.partition(".")
    options = given.get(section, {})
    options = dict(options) if isinstance(options, Mapping) else {"name": options}
    shorthand = {"train.epochs": "epochs", "train.global_batch": "batch_size"}.get(setting)
    if shorthand is not None and key not in options:
        given[shorthand] = value
    else:
        given[section] = options | {key: value}


def _write(name: str, value: object) -> str:
    """Return an argument as a literal, or else its name."""
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if isinstance(value, Mapping) and name not in SAMPLES:
        return (
            "{"
            + ", ".join(f"{key!r}: {_write(str(key), item)}" for key, item in value.items())
            + "}"
        )
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, str | int | float | None):
        return repr(value)
    if isinstance(value, list | tuple) and name not in SAMPLES:
        if name == "callbacks" and not all(isinstance(item, str | Mapping) for item in value):
            return name
        return f"[{', '.join(_write(name, item) for item in value)}]"
    return value.__name__ if inspect.isclass(value) or inspect.isfunction(value) else name
