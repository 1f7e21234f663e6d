"""Builds the model for a module that defines `training_step`, without reading any data.

PyTorch is imported only when such a model is built.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import asdict

from mpidl.assembly.build import model_of_layers
from mpidl.backend import Ops
from mpidl.config import Config, ModelConfig
from mpidl.errors import ConfigError
from mpidl.models.custom import OwnModel
from mpidl.nn import Model
from mpidl.task import AUTO
from mpidl.task.spec import CUSTOM

if TYPE_CHECKING:
    from mpidl.adapter.step.layer import StepModule


def is_custom(config: Config) -> bool:
    """Return whether a run trains with the module's own `training_step`."""
    if config.task.name != AUTO:
        return config.task.name == CUSTOM
    chosen = config.model.chosen
    return isinstance(chosen, OwnModel) and chosen.has_step(asdict(config.model.options))


def build_step_model(
    config: ModelConfig,
    ops: Ops,
    precision: str = "float32",
    examine: Callable[[Any], object] = lambda layer: None,
) -> Model:
    """Build the model for a module with `training_step`, with all parameters zero.

    Args:
        examine: Called with the `StepModule` while its module still has the initial values.

    Raises:
        ConfigError: The settings name no module with `training_step`.
    """
    if not isinstance(config.chosen, OwnModel):
        raise ConfigError(
            f"the task {CUSTOM!r} needs a module with training_step; {config.name!r} is built in",
            setting="task.name",
            remedy='set model.name = "job.py:Job", or remove task.name',
        )
    layer = config.chosen.step_layer(asdict(config.options))
    examine(layer)
    return model_of_layers([layer], config, (), ops, precision)


def step_layer(model: Model) -> StepModule:
    """Return the layer that wraps the user's module, in a model from `build_step_model`."""
    return cast("StepModule", model.layers[0])
