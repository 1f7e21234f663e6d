"""Finds the inputs of a run that was moved, or that is opened from another directory."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from mpidl.config.beside import CODE, names_code
from mpidl.data.admission import manifest_digest
from mpidl.data.storage.locations import is_remote
from mpidl.errors import MpidlError
from mpidl.own.code import SUFFIX
from mpidl.paths import map_settings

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
    """Return the stored settings of a run with input paths that are valid in this process.

    The stored `train.output` gives the position of each input relative to the run directory, so
    an input is found if it was moved together with the run. Paths that are not found are kept.

    Args:
        run: The directory in which the run is now.
        trained_on: The absolute path and manifest digest of each dataset during training. A
            candidate with one of these digests wins over another dataset of the same name.
        cwd_first: Keep a relative path that exists from the working directory. By default it is
            the last choice, because it may belong to another project.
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
    """Adapt the `run.toml` inside a run directory to where that directory is now.

    The file records the `train.output` that it was written with. Unless the user has edited the
    setting since, it means the file's own directory, so that a copy never trains the original.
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
    elif samples := _STORED_SAMPLES.search(path):  # 0.3.0 stored these with an absolute path
        yield os.path.normpath(run / os.pardir / samples[1])
    parts = Path(path).parts
    yield from (place for place in places if Path(place).parts[-len(parts) :] == parts)


def make_relative(tree: dict[str, Any]) -> dict[str, Any]:
    """Return settings whose inputs below the working directory have relative paths."""
    cwd = Path.cwd()

    def shorten(path: str, setting: str) -> str:
        return str(Path(path).relative_to(cwd)) if Path(path).is_relative_to(cwd) else path

    return map_settings(tree, MOVABLE, shorten)
