"""Finds the settings that differ from a checkpoint's, and rejects those that would be ignored."""

from __future__ import annotations

import copy
import filecmp
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

import mpidl
from mpidl.assembly.build import rebuild_for_data
from mpidl.assembly.python_state import changed_attributes, modules_of
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.base.usercode.code import is_code
from mpidl.checkpoint import Meta
from mpidl.config import Config, build_config
from mpidl.config.changes import SettingChange, list_changes
from mpidl.config.load import read_stored_record
from mpidl.errors import UNDECODABLE, ConfigError, MpidlError
from mpidl.nn import Model
from mpidl.optim import RunState
from mpidl.options import Place, full_names
from mpidl.task import Task
from mpidl.task.spec import CUSTOM

ACCEPT = "checkpoint.accept_changes"
MAX_COMPARED = 1 << 28  # values; two more copies of a larger model may not fit into memory
_NOT_OPTIONS = ("name", "code", "weights", "frozen")


def settings_to_store(config: Config) -> dict[str, Any]:
    """Return the settings that a checkpoint stores: all but consents and callbacks."""
    tree = config.to_tree()
    if not hasattr(config.model.options, "allow_pickle") or config.model.allow_pickle:
        del tree["model"]["allow_pickle"]
    del tree["train"]["callbacks"]
    del tree["checkpoint"]["accept_changes"]
    del tree["checkpoint"]["ignore"]
    return tree


def flatten_settings(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings by their dotted names, with the values that JSON gives them."""
    return dict(full_names(msgspec.json.decode(msgspec.json.encode(tree))))


def list_usual_settings() -> dict[str, Any]:
    """Return the defaults by dotted name. Stored settings lack those that were added later."""
    return flatten_settings(build_config({"data": {"train": "data"}}, "defaults").to_tree())


def list_changed_values(meta: Meta, config: Config) -> list[SettingChange]:
    """Return the changes that the user has made to the settings of a checkpoint."""
    before, now = map(flatten_settings, (meta.config, settings_to_store(config)))
    names = changed_settings(meta.config, config) - {ACCEPT, "train.output"}
    if meta.release != mpidl.__version__:  # it may have had fewer or other settings
        names &= before.keys() & now.keys()
    return [
        SettingChange(name, meta.step, before.get(name), now.get(name))
        for name in sorted(names)
        if "code" not in name.split(".")  # a checksum; changed code has its own messages
    ]


def record_changes(meta: Meta, config: Config) -> list[SettingChange]:
    """Return the history for config.json of a run that resumes from a checkpoint."""
    earlier: list[SettingChange] = []
    with suppress(FileNotFoundError, *UNDECODABLE):
        tree = read_stored_record(Path(config.train.output))
        earlier = list_changes(dict(full_names(tree)))
    # The resume discards all later steps, and with them the changes that applied only to these.
    kept = [change for change in earlier if change.step < meta.step]
    return kept + list_changed_values(meta, config)


def changed_settings(stored: Mapping[str, Any], config: Config) -> set[str]:
    """Return the dotted names of the settings that differ from those in a checkpoint."""
    usual = list_usual_settings()
    before, now = (usual | flatten_settings(tree) for tree in (stored, settings_to_store(config)))
    changed = {name for name in before | now if before.get(name) != now.get(name)}
    accepted = {ACCEPT} if config.checkpoint.accept_changes else set()
    return changed - {"model.weights"} | accepted


def check_same_weights(stored: Mapping[str, Any], config: Config, where: str) -> None:
    """Reject another `model.weights`, which only a new run reads. It may be moved or copied."""
    before, now = stored.get("model", {}).get("weights"), config.model.weights
    if not now or now == before:
        return
    old, new = Path(before or ""), Path(now)
    # A name on the Hugging Face Hub may now stand for a later revision.
    is_revision = old.parent.parent == new.parent.parent and new.parent.parent.name == "snapshots"
    if before and (is_revision or not (old.is_file() and new.is_file())):
        logger.info("model.weights is not read: the run continues with the checkpoint's weights")
    elif not (before and (old.samefile(new) or filecmp.cmp(old, new, shallow=False))):
        what = f"model.weights is {now!r}, but the run to resume has {before or 'none'}"
        _reject(config, what, "model.weights", where)


def check_initial_values(
    stored: Mapping[str, Any], config: Config, task: Task, model: Model, state: RunState, where: str
) -> None:
    """Reject changed options of the user's code that set values which the checkpoint replaces.

    The model is constructed with the old and with the new options, and the results are compared.

    Args:
        model: This rank's part of the model.
        state: The run state of the checkpoint.
    """
    sections = {name for name in ("model", "loss") if is_code(getattr(config, name).name)}
    options = sorted(
        name
        for name in changed_settings(stored, config)
        if name.split(".")[0] in sections and name.split(".")[1] not in _NOT_OPTIONS
    )
    if not options:
        return
    whole, replaced = model.parameters.whole, None
    if whole.length + whole.state_length <= MAX_COMPARED:
        replaced = _find_replaced(stored, config, task, state)
    if replaced is None:
        what = f"changing {list_names(options)} may give the model other initial values"
        _reject(config, what, options[0], where)
    elif replaced:
        what = f"changing {list_names(options)} gives {list_names(sorted(replaced))} other values"
        _reject(config, what, options[0], where)


def _find_replaced(
    stored: Mapping[str, Any], config: Config, task: Task, state: RunState
) -> set[str] | None:
    """Return the saved values that depend on the changed options; None if that is unknown."""
    try:
        earlier = config
        for name in ("model", "loss"):
            section = getattr(config, name)
            if is_code(section.name):
                tree = {**stored.get(name, {}), "name": section.name, "code": section.code}
                earlier = replace(earlier, **{name: type(section).read(tree, Place((name,)))})
        now = _construct(config, task)
        differing = _compare(now, _construct(earlier, task), state)
        # Without what differs between any two constructions
        return differing and differing - _compare(now, _construct(config, task), state)
    except (MpidlError, MemoryError):
        return None


def _construct(config: Config, task: Task) -> Model:
    if task.spec.task == CUSTOM:
        from mpidl.assembly.custom.build import build_step_model

        model = build_step_model(config.model, NumpyOps())
    else:
        model = rebuild_for_data(config, copy.copy(task), NumpyOps(), loss=config.loss)
    model.parameters.initialize(config.train.seed)
    return model


def _compare(first: Model, second: Model, state: RunState) -> set[str]:
    """Return the names of the saved values whose initial values differ between two models."""
    ours, theirs = first.parameters, second.parameters
    names: Collection[str] = {*ours.slots, *ours.state_slots} & {*theirs.slots, *theirs.state_slots}
    to_host = first.ops.to_host
    differing = {
        name.partition(".")[2]
        for name in names
        if not np.array_equal(
            to_host(ours.value(name)), to_host(theirs.value(name)), equal_nan=True
        )
    }
    others: dict[str, Any] = modules_of(second)
    for name, layer in modules_of(first).items():
        if name in others and hasattr(layer, "module"):
            attributes = layer.export_state(others[name].module).values  # type: ignore[call-arg]
            differing |= attributes.keys() & changed_attributes(state, name)
    return differing


def _reject(config: Config, what: str, setting: str, where: str) -> None:
    what += ", and a resumed run keeps the checkpoint's values"
    if config.checkpoint.accept_changes:
        logger.routed_warning(what)
        return
    remedy = f"restore {setting}, start a new run, or set {ACCEPT} = true to resume anyway"
    raise ConfigError(what, where=where, setting=setting, file=where, remedy=remedy)
