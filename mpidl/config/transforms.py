"""Replaces the value "auto" in the settings of fitted transforms."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from mpidl.config.load import Config
from mpidl.task import AUTO
from mpidl.task.transforms import TRANSFORM_KEYS


def settle_transforms(
    config: Config, active: Mapping[str, int], written: Config | None = None
) -> Config:
    """Return `config` with the values in `active` for the transforms that are "auto" or not set.

    Those that `active` lacks are off. Without any "auto", nothing changes.

    Args:
        written: The user's configuration, if `config` has been settled before.
    """
    written = written or config
    if not written.automatic_transforms:
        return config
    for section, key in TRANSFORM_KEYS:
        if getattr(getattr(written, section), key) not in (AUTO, None):
            continue
        value = active.get(f"{section}.{key}")
        if value and key != "ramps":
            value = True
        config = replace(config, **{section: replace(getattr(config, section), **{key: value})})
    return config
