"""Decides the fitted transforms that are "auto" in a new run. A resumed run keeps its own."""

from __future__ import annotations

from mpidl.assembly.inputs import choose_task, read_learned_spec
from mpidl.assembly.transforms.advice import count_ramps
from mpidl.assembly.transforms.fit import (
    RAMPS,
    find_run_obstacle,
    read_teacher_spec,
    select_transferable,
)
from mpidl.base.log import logger, route_messages
from mpidl.base.usercode.code import is_code
from mpidl.config import Config
from mpidl.config.features import RunFeatures
from mpidl.config.transforms import settle_transforms
from mpidl.data.schema.manifest import Manifest
from mpidl.task import Task

OWN_MODEL = "a custom model gets only the transforms that are set to true"


def choose_transforms(config: Config, manifest: Manifest, *, has_step: bool) -> dict[str, int]:
    """Return the values for `settle_transforms`, and log one note on those that are off."""
    automatic = config.automatic_transforms
    if has_step:
        _note_off(dict.fromkeys(automatic, "the model has its own training_step"))
        return {}
    with route_messages(None):
        task = choose_task(manifest, config)
    wanted, reason = _choose_wanted(config, task, manifest)
    reasons = {name: reason for name in automatic if name not in wanted}
    for name, value in wanted.items():
        if obstacle := find_run_obstacle(name, config, task, manifest):
            reasons[name] = f"it requires {obstacle}"
        elif conflict := RunFeatures(settle_transforms(config, {name: value})).name_conflict():
            reasons[name] = f"it conflicts with {conflict}"
    _note_off(reasons)
    return {name: value for name, value in wanted.items() if name not in reasons}


def _choose_wanted(config: Config, task: Task, manifest: Manifest) -> tuple[dict[str, int], str]:
    """Return the transforms that the run should have, and why it should have no others."""
    lacking = "{} has no such transform for these inputs and targets"
    if learned := read_learned_spec(config):
        return select_transferable(learned, task.spec).settings, lacking.format("model.weights")
    if weights := config.model.weights:
        from mpidl.models.weights.safetensors import read_transform_settings

        settings = {} if weights.endswith(".h5") else read_transform_settings(weights)
        return settings, lacking.format("model.weights")
    if teacher := read_teacher_spec(config):
        return select_transferable(teacher, task.spec).settings, lacking.format("the teacher")
    if is_code(config.model.name):
        return {}, OWN_MODEL
    wanted = dict.fromkeys(config.automatic_transforms, 1)
    if RAMPS in wanted and not find_run_obstacle(RAMPS, config, task, manifest):
        wanted[RAMPS] = count_ramps(config, task, manifest)
        if not wanted[RAMPS]:
            del wanted[RAMPS]
    return wanted, "the table has too few rows or too many columns"


def _note_off(reasons: dict[str, str]) -> None:
    by_reason: dict[str, list[str]] = {}
    for name, reason in reasons.items():
        by_reason.setdefault(reason, []).append(name)
    if by_reason:
        parts = (f"{', '.join(names)}: {reason}" for reason, names in by_reason.items())
        logger.info(f'"auto" is off for {"; and for ".join(parts)}')
