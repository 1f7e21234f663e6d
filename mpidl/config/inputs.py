"""Resolves the input paths of a run relative to its configuration file or its run directory."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.base.files.paths import map_settings
from mpidl.base.usercode.code import SUFFIX
from mpidl.config.data import DataConfig
from mpidl.data.admission import manifest_digest
from mpidl.data.custom.names import is_custom_dataset, names_dataset
from mpidl.data.storage.locations import is_remote
from mpidl.errors import ConfigError, MpidlError
from mpidl.storage import SECURITY_PATHS

# Settings that name what a run reads
INPUTS = (
    *("data.train", "data.validation", "data.test", "data.collate"),
    *("model.name", "model.weights", "loss.name", "task.distill.run", "train.callbacks.name"),
    *("security.key_folder", "security.trusted", "security.seal_for", "security.identity"),
)
CODE = "model.name", "loss.name", "train.callbacks.name"  # paths only if they name code
# Paths only if they have the suffix `PEM`
PEOPLE = "security.trusted", "security.seal_for", "security.identity"
PEM = ".pem"
# Settings in which `~` and variables are expanded. stage.folder and checkpoint.local are not among
# them: each node expands these itself.
EXPANDED = tuple(dict.fromkeys((*INPUTS, "train.output", *SECURITY_PATHS)))


def find_beside(tree: dict[str, Any], path: Path, note: Callable[[str], None]) -> dict[str, Any]:
    """Make input paths absolute if they exist only relative to the configuration file.

    A relative path that exists in the working directory is left unchanged.

    Args:
        path: The configuration file.
        note: Called with a message that lists the changed settings.

    Raises:
        ConfigError: A code file exists in neither directory.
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
    """Check that relative dataset and model paths exist.

    Args:
        path: The configuration file.

    Raises:
        ConfigError: A path exists neither in the working directory nor next to the file.
    """
    if _is_here(Path(path)):
        return  # the code that opens the paths gives better errors
    named = [("data.train", dataset) for dataset in data.folders]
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
        remedy="correct the path: mpidl searches the working directory, then the directory of the "
        "configuration",
    )


def _is_here(path: Path) -> bool:
    """Return whether a file is in the working directory."""
    return path.parent.resolve() == Path.cwd().resolve()


def _folder(path: Path) -> Path:
    """Return the absolute path of a file's directory."""
    folder = path.parent.absolute()
    return folder.resolve() if ".." in folder.parts else folder


def _is_relative(text: str) -> bool:
    return bool(text) and not is_remote(text) and not Path(text).is_absolute()


def _exists(path: Path | str) -> bool:
    """Return whether a path exists; an inaccessible path counts as existing."""
    try:
        return Path(path).exists()
    except OSError:
        return True


def names_code(text: str, setting: str) -> bool:
    """Return whether a setting's value names code, as "FILE.py:NAME" does, instead of a path."""
    return setting in CODE or (setting.startswith("data.") and names_dataset(text))


def _source(text: str, setting: str) -> str:
    """Return the file path in a setting's value; "" if the value is a name, such as "resnet"."""
    if names_code(text, setting):
        source = text.rpartition(":")[0]
        return source if source.endswith(SUFFIX) else ""
    return "" if setting in PEOPLE and not text.endswith(PEM) else text


def _find(text: str, setting: str, folder: Path) -> str:
    """Return a setting's value, made absolute if the path exists only under `folder`."""
    source = _source(text, setting)
    if not _is_relative(source) or _exists(source) or not _exists(folder / source):
        return text
    return f"{folder}{os.sep}{text}"


WRITER = "mpidl"  # the section of a run's config.json and run.toml that holds no settings
DATASETS = "data.train", "data.validation", "data.test"
MOVABLE = (*DATASETS, "data.collate", "model.weights", "task.distill.run")
# `mpidl.fit` names stored samples by their content and keeps them next to the run directory
_STORED_SAMPLES = re.compile(r"/(data/[0-9a-f]{12}/(?:train|validation|test))$")


def run_directory(checkpoint: Path) -> Path:
    """Return the run directory that holds a checkpoint file."""
    folder = checkpoint.parent
    return folder.parent if folder.name == "checkpoints" else folder


def locate_inputs(
    tree: dict[str, Any],
    run: Path,
    trained_on: Mapping[str, str] | None = None,
    *,
    cwd_first: bool = False,
) -> dict[str, Any]:
    """Return a run's stored settings, with the input paths corrected if the run has moved.

    An input is found if it was moved together with the run, so that its path relative to the run
    directory is unchanged. Paths that cannot be found are kept.

    Args:
        run: The current location of the run directory.
        trained_on: The manifest digest of each dataset used in training, by absolute path. If
            several candidates exist, the one with such a digest is chosen.
        cwd_first: Prefer a relative path that exists in the working directory. By default that is
            the last choice, because the path may belong to another project.
    """
    train = tree.get("train")
    output = train.get("output") if isinstance(train, dict) else None
    if not isinstance(output, str):
        return tree
    digests = trained_on or {}
    in_place = os.path.realpath(output) == os.path.realpath(run) and not Path(output).is_absolute()

    def locate(path: str, setting: str) -> str:
        if not path or is_remote(path):
            return path
        if names_code(path, setting):
            source, _, attribute = path.rpartition(":")
            return f"{locate(source, '')}:{attribute}" if source.endswith(SUFFIX) else path
        preferred = [path] if cwd_first or in_place or Path(path).is_absolute() else []
        candidates = [*preferred, *_candidates(path, output, run, list(digests)), path]
        existing = list(filter(os.path.exists, candidates)) or [path]
        if setting not in DATASETS or not digests or len(set(map(os.path.realpath, existing))) == 1:
            return existing[0]
        return next((path for path in existing if _digest(path) in digests.values()), existing[0])

    return map_settings(tree, (*MOVABLE, *CODE), locate)


def _digest(dataset: str) -> str:
    try:
        return manifest_digest(Path(dataset))
    except (OSError, MpidlError):
        return ""


def follow_run_settings(tree: dict[str, Any], run: Path) -> dict[str, Any]:
    """Adapt the settings of a run's `run.toml` to the current location of the run directory.

    `train.output` is set to that directory, unless the user has edited the setting. Training a copy
    of a run thus never modifies the original.
    """
    tree = locate_inputs(tree, run, cwd_first=True)
    train, written = tree.get("train"), tree.get(WRITER)
    if not (isinstance(train, dict) and isinstance(written, dict) and "output" in written):
        return tree
    is_edited = train.get("output") != written["output"]
    return tree if is_edited else {**tree, "train": train | {"output": str(run)}}


def _candidates(path: str, output: str, run: Path, places: list[str]) -> Iterator[str]:
    if Path(path).is_absolute() == Path(output).is_absolute():
        yield os.path.normpath(run / os.path.relpath(path, output))
    elif samples := _STORED_SAMPLES.search(path):  # a run may name these by an absolute path
        yield os.path.normpath(run / os.pardir / samples[1])
    parts = Path(path).parts
    yield from (place for place in places if Path(place).parts[-len(parts) :] == parts)


def make_relative(tree: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with relative paths for the inputs inside the working directory."""
    cwd = Path.cwd()

    def shorten(path: str, setting: str) -> str:
        return str(Path(path).relative_to(cwd)) if Path(path).is_relative_to(cwd) else path

    return map_settings(tree, MOVABLE, shorten)
