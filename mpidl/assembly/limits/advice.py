"""Writes the lines of `task.limits` for `mpidl init`."""

from __future__ import annotations

from mpidl.assembly.fields.channels import name_target_channels
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.limits.setting import (
    find_automatic_obstacle,
    list_candidates,
    read_label_rows,
)
from mpidl.base.files import write_key
from mpidl.base.messages import list_names
from mpidl.config import Config
from mpidl.config.suggest.facts import Setting
from mpidl.data.storage.mixture import Mixture
from mpidl.storage import current_operation
from mpidl.task import AUTO
from mpidl.task.limits import describe_bounds, describe_sum
from mpidl.task.regression import Regression

MAX_LISTED = 12


def suggest_limits(config: Config, training: Mixture) -> list[Setting]:
    """Return "auto" if a sample of the labels presses against a limit, and the other candidates."""
    task = choose_task(training.manifest, config)
    if find_automatic_obstacle(config, task, training):
        return []
    assert isinstance(task, Regression)
    names = name_target_channels(task)
    bounds, sums = list_candidates(names, read_label_rows(task, training))
    pressed: dict[str, dict[str, float]] = {}
    others: dict[str, dict[str, float]] = {}
    for each in bounds:
        (pressed if each.is_pressed else others).setdefault(each.name, {})[each.side] = each.value
    formulas = [describe_sum([names[n] for n in each.channels], each.total) for each in sums]
    formulas += [
        describe_bounds(name, of.get("min"), of.get("max")) for name, of in pressed.items()
    ]
    why = "predictions keep the limits that the labels press against"
    if current_operation().encrypted_inputs:  # the configuration is never encrypted
        return [Setting('limits."*"', AUTO, why)]
    settings = []
    if formulas:
        settings.append(Setting('limits."*"', AUTO, f"{why}: {list_names(formulas, MAX_LISTED)}"))
    why = "the labels stay within these bounds; enable those that are physical limits"
    for name in list(others)[:MAX_LISTED]:
        entry = {side: int(value) for side, value in others[name].items()}
        settings.append(Setting(f"limits.{write_key(name)}", entry, why, active=False))
        why = ""
    return settings
