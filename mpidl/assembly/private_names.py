"""Keeps the categories and class names of private data out of checkpoints, unless confirmed."""

from __future__ import annotations

from mpidl.config.privacy import PrivacyConfig
from mpidl.errors import ConfigError
from mpidl.task import InputSpec
from mpidl.task.columns import names_category


def check_public_names(privacy: PrivacyConfig, spec: InputSpec, *, option: str = "") -> None:
    """Raise `ConfigError` if a private run has names that single samples may have contributed.

    Args:
        option: The option of a command that confirms the names, instead of the setting.
    """
    has_categories = any(names_category(name) for field in spec.features for name in field.columns)
    if privacy.is_on and not privacy.public_names and (has_categories or spec.target.class_names):
        confirm = f"add {option}" if option else "set privacy.public_names = true"
        raise ConfigError(
            "the model's categories and class names come from the private data, without noise, so "
            "a rare one can reveal a sample",
            setting="" if option else "privacy.public_names",
            option=option,
            remedy="check the names with 'mpidl look DATASET'; if all of them are public "
            f"knowledge, {confirm}",
        )
