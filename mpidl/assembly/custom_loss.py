"""Sets up a custom loss: its trainable parameters, and the samples and findings of its trial."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import asdict, replace

from mpidl.backend import Ops
from mpidl.base.log import logger
from mpidl.base.usercode.code import is_code
from mpidl.config import LossConfig
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError
from mpidl.nn import Layer, Loss, Model
from mpidl.nn.frozen import LOSS, OF_LOSS
from mpidl.task import InputSpec, Task

if TYPE_CHECKING:
    from mpidl.adapter.loss import TorchLoss

PER_MICRO_BATCH = "train.loss_per_micro_batch"


def has_own_loss(config: LossConfig) -> bool:
    """Return whether the loss is a PyTorch function or class."""
    from mpidl.nn.losses.custom import OwnLoss

    return is_code(config.name) and isinstance(config.chosen, OwnLoss)


def parameter_layers(config: LossConfig, ops: Ops) -> list[Layer]:
    """Construct a custom loss, and return layers that hold its trainable parameters, if any."""
    if not has_own_loss(config):
        return []
    loss: Any = config.chosen(ops, **asdict(config.options))
    return list(loss.layers())


def loss_of_model(model: Model) -> Loss | None:
    """Return the loss if it has trainable parameters, which the model stores; else None."""
    last: Any = model.layers[-1]
    return last.loss if last.kind == LOSS else None


def load_parameters(model: Model, values: Mapping[str, Any]) -> None:
    """Load the trainable parameters of the loss from `values`, where name and shape match."""
    for name, slot in model.parameters.slots.items():
        if name.startswith(OF_LOSS) and name in values and values[name].shape == slot.spec.shape:
            model.parameters.value(name)[...] = model.ops.to_device(values[name])


def choose_trial_rows(samples: int, task: Task, shape: tuple[int, ...]) -> list[int]:
    """Return the indices of a few evenly spaced samples on which to test a custom loss.

    Args:
        shape: The shape of the model's output for a sample.
    """
    elements = math.prod(shape) + sum(math.prod(field.shape) for field in task.spec.features)
    from mpidl.adapter.verify.compare import MAX_ELEMENTS, MAX_SAMPLES

    count = min(samples, max(2, min(MAX_SAMPLES, MAX_ELEMENTS // elements)))
    return list(np.linspace(0, samples - 1, count).astype(np.int64).tolist())


def read_trial_samples(reader: Reader | Mixture, task: Task, shape: tuple[int, ...]) -> Arrays:
    """Read a few samples on which to test a custom loss. Collective if reading is."""
    pieces = [(row, row + 1) for row in choose_trial_rows(len(reader), task, shape)]
    arrays = reader.read(pieces)
    check_values(reader, arrays, pieces, missing=task.missing_in(reader.manifest.fields))
    return arrays


def record_loss_trial(spec: InputSpec, loss: TorchLoss) -> InputSpec:
    """Return `spec` with what the trial of a loss has found, and log the form of its targets."""
    if loss.target_form:
        spec = replace(spec, target_form=loss.target_form)
        logger.info(loss.form_note)
    if loss.is_sum:
        spec = replace(spec, has_summed_loss=True)
    if spec.interface and spec.packed and spec.packed.index in loss.ignored_outputs:
        spec = replace(spec, interface=replace(spec.interface, has_idle_prediction=True))
    return spec


def refuse_gather(reason: str) -> ConfigError:
    """Return the error for a loss that couples samples, but cannot get the whole batch."""
    return ConfigError(
        f"the loss is no mean over samples, and needs the whole batch, but {reason}",
        setting=PER_MICRO_BATCH,
        remedy=f"set {PER_MICRO_BATCH} = true to average the losses of the micro-batches, which "
        "gives another gradient; or return a mean over samples",
    )
