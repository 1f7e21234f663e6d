"""Keeps the best models of Lightning's `ModelCheckpoint` across a restart.

Its default folder contains the logger's version, which a restart raises. Lightning then drops the
best scores. The files are linked into the new folder, so that a script finds them through
`best_model_path`, `dirpath` and the logger too. The earlier job's folder keeps its files.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mpidl.base.files import prepare_partial, publish

CallbackState = dict[str, Any]  # the result of `ModelCheckpoint.state_dict`
_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")


def link_best_models(state: CallbackState, folder: str) -> str:
    """Put the files of a saved state into `folder`; return why that has failed, or ""."""
    last = state.get("last_model_path")
    try:
        for path in state["best_k_models"]:
            _transfer(Path(path), Path(_relocate(path, state, folder)), _link_or_copy)
        if last and Path(last).exists():  # it will be overwritten, so it must not be a link
            _transfer(Path(last), Path(_relocate(last, state, folder)), _copy_whole)
    except OSError as error:
        return str(error)
    return ""


def _transfer(source: Path, target: Path, copy: Callable[[str, str], None]) -> None:
    if target.exists():
        if source.exists() and not target.samefile(source):
            raise FileExistsError(f"{target} exists already")
        return  # the whole folder has been moved
    if not source.exists():
        raise FileNotFoundError(f"{source} is missing or remote")
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():  # a sharded checkpoint
        shutil.copytree(source, target, copy_function=copy)
    else:
        copy(str(source), str(target))


def relocate_best_models(state: CallbackState, folder: str) -> CallbackState:
    """Return the state as if its files had been written to `folder`."""
    scores = {_relocate(path, state, folder): s for path, s in state["best_k_models"].items()}
    paths = {key: _relocate(state[key], state, folder) for key in _PATHS if state.get(key)}
    return state | paths | {"dirpath": folder, "best_k_models": scores}


def _relocate(path: str, state: CallbackState, folder: str) -> str:
    # Lightning compares paths as strings, so the folder must keep its spelling, such as "./logs".
    return f"{folder}{os.sep}{os.path.relpath(path, state['dirpath'])}"


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        _copy_whole(source, target)


def _copy_whole(source: str, target: str) -> None:
    unfinished = prepare_partial(Path(target))
    shutil.copyfile(source, unfinished)
    publish(unfinished, Path(target))
