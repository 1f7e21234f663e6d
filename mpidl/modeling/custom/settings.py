"""Rejects the settings that do not work with a module's own `training_step`."""

from __future__ import annotations

from mpidl.config import Config, DataConfig, TaskConfig
from mpidl.errors import ConfigError
from mpidl.nn import Model
from mpidl.nn.torch.lightning.classes import defines
from mpidl.task import AUTO

_IN_STEP = "do it in training_step or in the dataset"


_USE_ZERO = (
    'shard the module with ZeRO: sync.strategy = "zero" and sync.stage = 3; [parallel] needs '
    'model.kernels = "mpidl"'
)


def check_settings(config: Config) -> None:
    """Reject settings that would be ignored or misapplied with a module's `training_step`.

    Raises:
        ConfigError: Such a setting is set.
    """
    data, plain = config.data, DataConfig(config.data.train)
    conflicts = {
        "loss.name": (config.loss.name != AUTO, "compute the loss in training_step"),
        "task.distill": (config.task.distill != TaskConfig().distill, _IN_STEP),
        "augment": (bool(config.augment.entries), _IN_STEP),
        "privacy": (config.privacy.is_on, "it needs the gradient of each sample"),
        "parallel": (config.parallel.divides_model, _USE_ZERO),
        **{
            f"data.{key}": (getattr(data, key) != getattr(plain, key), _IN_STEP)
            for key in ("mean", "std", "normalize", "layout", "channels")
        },
    }
    for setting, (is_set, advice) in conflicts.items():
        if is_set:
            raise ConfigError(
                f"{setting} cannot be used with a module that has its own training_step",
                setting=setting,
                remedy=f"remove it ({advice}), or set task.name to a built-in task, which trains "
                "with forward() and ignores training_step",
            )


def check_standard(config: Config, model: Model) -> None:
    """Reject settings that need a `training_step`, in a run that trains with a built-in task.

    Raises:
        ConfigError: A setting requires a custom step, or the module's `training_step` would be
            ignored although `task.name` does not select a built-in task.
    """
    for key, is_set in (("collate", config.data.collate), ("ragged", config.data.ragged != "pad")):
        if is_set:
            what = f"data.{key} requires a custom step, but the model has no training_step"
            raise ConfigError(what, setting=f"data.{key}", remedy="remove it, or add that method")
    if config.task.name == AUTO and defines(getattr(model.layers[0], "module", 0), "training_step"):
        raise ConfigError(
            "the model function takes input_shape or outputs, but mpidl cannot supply these "
            "arguments for a module with training_step",
            where=config.model.name,
            setting="model.name",
            remedy="replace input_shape and outputs with options of [model], or set task.name to a "
            "built-in task, which ignores training_step",
        )
