"""Gives a value to the settings whose default depends on other settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from mpidl.config.features import RunFeatures
from mpidl.config.load import Config
from mpidl.config.sync import needs_no_recipe

SAVE_MINUTES = 10.0


def apply_recommended(config: Config) -> Config:
    """Return `config` with the recommended value of each such setting that applies and is not set.

    No condition here may depend on the ranks or the device, which can change when a run resumes.
    """
    values: dict[str, Any] = {}
    if _has_recipe(config):
        values["sync.recipe"] = True
    if config.sync._knows_nodes:
        values["sync.by_node"] = True
    if config.sync.strategy == "hogwild":
        values["sync.average_every"] = 1
    if _can_save_at_any_step(config):
        values["checkpoint.every_minutes"] = SAVE_MINUTES
    return fill_unset(apply_recommended_data(config), values)


def apply_recommended_data(config: Config) -> Config:
    """Apply only the values for [data], which need no user code."""
    data = config.data
    if "train" in data.custom_splits:
        return config
    values: dict[str, Any] = {
        "data.named_axes": True,
        "data.share_scales": True,
        "data.ignore_rare_gaps": True,
        "data.use_groups": True,
    }
    if data.named_axes in (None, True):
        values |= {"data.exact_levels": True, "data.spatial_axes": "all"}
        if data.spatial_axes in (None, "all"):
            values["data.staggered_axes"] = True
    return fill_unset(config, values)


def read_setting(config: Config, name: str) -> Any:
    """Return the value of "section.key", which may be an option of the strategy."""
    section_name, _, key = name.partition(".")
    section = getattr(config, section_name)
    return getattr(section, key) if hasattr(section, key) else getattr(section.options, key, None)


def fill_unset(config: Config, values: Mapping[str, Any]) -> Config:
    """Return `config` with these values, by "section.key", in the settings that are None."""
    unset = {name: value for name, value in values.items() if read_setting(config, name) is None}
    return assign_settings(config, unset)


def assign_settings(config: Config, values: Mapping[str, Any]) -> Config:
    """Return `config` with these values by "section.key". Options that it lacks are skipped."""
    for name, value in values.items():
        section_name, _, key = name.partition(".")
        section = getattr(config, section_name)
        if hasattr(section, key):
            section = replace(section, **{key: value})
        elif hasattr(section.options, key):
            section = replace(section, options=replace(section.options, **{key: value}))
        config = replace(config, **{section_name: section})
    return config


def _has_recipe(config: Config) -> bool:
    if not config.sync._recipe_warmup:
        return False
    if needs_no_recipe(config.sync, config.optim.name):
        return RunFeatures(config).has_module_optimizers()  # which replace [optim]
    return True


def _can_save_at_any_step(config: Config) -> bool:
    """Return whether the strategy is built in. A custom one may depend on when it is saved."""
    return str(config.sync.chosen.__module__).startswith("mpidl.")
