"""Inputs of a run that lie beside its configuration, not in the working directory."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.config.data import DataConfig
from mpidl.data.custom.names import is_custom_dataset, names_dataset
from mpidl.data.storage.locations import is_remote
from mpidl.errors import ConfigError
from mpidl.own.code import SUFFIX
from mpidl.paths import map_settings
from mpidl.storage import SECURITY_PATHS

# Settings that name what a run reads
INPUTS = (
    *("data.train", "data.validation", "data.test", "data.collate"),
    *("model.name", "model.weights", "loss.name", "task.distill.run", "train.callbacks.name"),
    *("security.key_folder", "security.trusted", "security.seal_for", "security.identity"),
)
CODE = "model.name", "loss.name", "train.callbacks.name"  # files only where they name code
PEOPLE = "security.trusted", "security.seal_for", "security.identity"  # files only as this:
PEM = ".pem"
# Settings in which `~` and variables are expanded. stage.folder and checkpoint.local are not among
# them: each node expands these itself.
EXPANDED = tuple(dict.fromkeys((*INPUTS, "train.output", *SECURITY_PATHS)))


def find_beside(tree: dict[str, Any], path: Path, note: Callable[[str], None]) -> dict[str, Any]:
    """A tree of settings with the absolute paths of inputs that only the file's folder has.

    A relative path that exists from the working directory stays as it is.

    Args:
        tree: Sections by name.
        path: The file that they are from.
        note: Told which settings are meant.

    Raises:
        ConfigError: Neither folder has the code that a setting names.
    """
    if _is_here(path):
        return tree
    folder, moved = _folder(path), []
    for setting in INPUTS:
        changed = map_settings(tree, [setting], partial(_find, folder=folder))
        if changed != tree:
            moved.append(setting)
            tree = changed
    if moved:
        note(
            f"{', '.join(moved)}: taken from {folder}, since the working directory has no such path"
        )
    for setting in CODE:
        section = tree.get(setting.partition(".")[0])
        name = section.get("name") if isinstance(section, dict) else section
        checked = isinstance(section, dict) and section.get("code")  # found by its checksum
        source = _source(name, setting) if isinstance(name, str) else ""
        if source and not checked and not _exists(source):
            raise _missing(setting, str(name), f"file {source!r}", path)
    return tree


def check_input_paths(data: DataConfig, weights: str, teacher: str, path: Path | str) -> None:
    """Refuse to begin a run whose data or models are neither here nor beside its configuration.

    Args:
        path: The file of the configuration.

    Raises:
        ConfigError: The message names both folders.
    """
    if _is_here(Path(path)):
        return  # who opens them has more to say
    named = [("data.train", one) for one in data.folders]
    named += [(f"data.{split}", folder) for split, folder in data.held_out.items()]
    named = [(setting, text) for setting, text in named if not is_custom_dataset(text)]
    named += [("task.distill.run", teacher)]
    named += [("model.weights", weights)] if weights.endswith(".h5") else []
    for setting, text in named:
        if _is_relative(text) and not _exists(text):
            raise _missing(setting, text, "such path", Path(path))


def _missing(setting: str, text: str, what: str, path: Path) -> ConfigError:
    return ConfigError(
        f"{setting} is {text!r}, but there is no {what}",
        where=f"{Path.cwd()} and {_folder(path)}",
        setting=setting,
        file=text,
        remedy="correct the path: it is looked for in the working directory, then beside the "
        "configuration",
    )


def _is_here(path: Path) -> bool:
    """Whether a file lies in the working directory."""
    return path.parent.resolve() == Path.cwd().resolve()


def _folder(path: Path) -> Path:
    """The absolute path of the folder of a file."""
    folder = path.parent.absolute()
    return folder.resolve() if ".." in folder.parts else folder


def _is_relative(text: str) -> bool:
    return bool(text) and not is_remote(text) and not Path(text).is_absolute()


def _exists(path: Path | str) -> bool:
    """Whether there is such a path; one that this user may not see stays as it was written."""
    try:
        return Path(path).exists()
    except OSError:
        return True


def names_code(text: str, setting: str) -> bool:
    """Return whether the value of a setting is "FILE.py:NAME" or a name, and not a path."""
    return setting in CODE or (setting.startswith("data.") and names_dataset(text))


def _source(text: str, setting: str) -> str:
    """The path that a setting names; empty: it names none, but something registered or somebody."""
    if names_code(text, setting):
        source = text.rpartition(":")[0]
        return source if source.endswith(SUFFIX) else ""
    return "" if setting in PEOPLE and not text.endswith(PEM) else text


def _find(text: str, setting: str, folder: Path) -> str:
    """The text of a setting, with an absolute path where only `folder` has it."""
    source = _source(text, setting)
    if not _is_relative(source) or _exists(source) or not _exists(folder / source):
        return text
    return f"{folder}{os.sep}{text}"
