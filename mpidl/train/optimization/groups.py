"""Assigns the parameters of a model to the groups of `[[optim.groups]]`."""

from __future__ import annotations

from dataclasses import replace

from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.config import OptimConfig
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.nn.frozen import check_patterns, is_selected
from mpidl.nn.specs import ParameterSpec
from mpidl.optim import ParameterGroup

SETTING = "optim.groups"


def assign_groups(config: OptimConfig, parameters: FlatParameters) -> list[ParameterGroup]:
    """Return the configured parameter groups, plus a group of all remaining parameters.

    Raises:
        ConfigError: A pattern matches no parameter, or earlier groups leave a group empty.
    """
    specs = _learnable(parameters)
    remaining, groups = specs, []
    for number, (patterns, lr, options) in enumerate(config.read_groups(), 1):
        check_patterns(specs, patterns, SETTING)
        names = [spec.name for spec in remaining if is_selected(spec, patterns, SETTING)]
        if not names:
            raise ConfigError(
                f"parameter group {number} is empty: all parameters that match {list(patterns)} "
                "already belong to earlier groups",
                setting=SETTING,
                remedy="list this group before the earlier groups: a parameter belongs to the "
                "first group that matches",
            )
        logger.info(f"parameter group {number}: {list_names(names)}")
        groups.append(ParameterGroup(frozenset(names), lr / config.lr, options))
        remaining = [spec for spec in remaining if spec.name not in groups[-1].names]
    return [*groups, ParameterGroup(frozenset(spec.name for spec in remaining))]


def _learnable(parameters: FlatParameters) -> list[ParameterSpec]:
    """Return the parameters of the whole model, including those that a module may unfreeze."""
    whole = parameters.whole
    bound = {name for binding in parameters.bindings.values() for name in binding.names}
    state = [slot for name, slot in whole.state_slots.items() if slot.spec.frozen or name in bound]
    return [replace(slot.spec, trainable=True) for slot in (*whole.slots.values(), *state)]
