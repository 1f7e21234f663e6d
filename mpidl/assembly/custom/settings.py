"""Rejects the settings that do not work with a module's own `training_step`."""

from __future__ import annotations

from mpidl.adapter.lightning.classes import defines
from mpidl.config import Config
from mpidl.config.features import RunFeatures
from mpidl.errors import ConfigError
from mpidl.nn import Model
from mpidl.task import AUTO
from mpidl.task.limits import LIMITS, Limit


def check_settings(config: Config) -> None:
    """Reject settings that would be ignored or misapplied with a module's `training_step`.

    Raises:
        ConfigError: Such a setting is set.
    """
    features = RunFeatures(config)
    features.check(features.describe_step(has_step=True))
    if config.task.prediction is not None:
        what = "a module with training_step computes its own metrics and predictions"
        raise ConfigError(what, setting="task.prediction", remedy="remove task.prediction")
    if any(isinstance(entry, Limit) for entry in config.task.limit_entries.values()):
        what = "a module with training_step computes its own predictions"
        raise ConfigError(what, setting=LIMITS, remedy=f"remove {LIMITS}, and apply them there")


def check_standard(config: Config, model: Model) -> None:
    """Reject settings that need a `training_step`, in a run that trains with a built-in task.

    Raises:
        ConfigError: A setting requires a custom step, or the module's `training_step` would be
            ignored although `task.name` does not select a built-in task.
    """
    features = RunFeatures(config)
    features.check(features.describe_step(has_step=False))
    if config.task.name == AUTO and defines(getattr(model.layers[0], "module", 0), "training_step"):
        raise ConfigError(
            "the model function takes input_shape or outputs, but mpidl cannot supply these "
            "arguments for a module with training_step",
            where=config.model.name,
            setting="model.name",
            remedy="replace input_shape and outputs with options of [model], or set task.name to a "
            "built-in task, which ignores training_step",
        )
