"""Builds a module with a custom loss, if none of its outputs fits the label as it is.

A single output for two classes is their classifier if the loss is its binary cross entropy. Any
other such module gets the task `custom_loss`. Neither is tried before the usual search has failed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

import numpy as np
from msgspec.structs import replace

from mpidl.assembly.build import build_chosen_loss
from mpidl.assembly.prediction import SETTING, describe_choices, list_predictions
from mpidl.base.log import logger, route_messages
from mpidl.config import Config
from mpidl.errors import ConfigError, Reason, find_reason
from mpidl.nn import Loss, Model
from mpidl.nn.module_interface import PackedOutputs
from mpidl.task import AUTO, Task
from mpidl.task.spec import CUSTOM_LOSS

if TYPE_CHECKING:
    from mpidl.adapter.loss import TorchLoss

PROBE_SAMPLES = 6
PROBE_TOLERANCE = 1e-3


def build_or_unpair(
    config: Config, choose: Callable[[bool], Task], build: Callable[[Task], Model]
) -> tuple[Task, Model]:
    """Return the task and the result of `build` for it.

    Args:
        choose: Returns the task of the labels, or the task `custom_loss` if it gets True.
    """
    task = choose(False)
    try:
        return task, build(task)
    except ConfigError as error:
        if find_reason(error) != Reason.NO_PREDICTION:
            raise
    return build_unpaired(config, task, choose, build)


def build_unpaired(
    config: Config, task: Task, choose: Callable[[bool], Task], build: Callable[[Task], Model]
) -> tuple[Task, Model]:
    """Return the task and the model, after `build` has found no prediction for `task`."""
    with route_messages(None):
        unpaired = choose(True)
    model = build(unpaired)
    spec = unpaired.spec
    assert spec.interface and spec.packed
    choices = list_predictions(spec.packed.structure, task)
    has_ignored = getattr(task.options, "ignore", -1) >= 0  # the loss would get them as -1
    for packed in choices.values():
        if packed.link and not has_ignored and _is_cross_entropy(config, task, model, packed):
            interface = replace(spec.interface, outputs=packed)
            binary = replace(task.spec, features=spec.features, interface=interface)
            return task._copy_with_input_spec(binary), model
    text = (
        f"no output fits the label {task.spec.target.names!r}, so the task is {CUSTOM_LOSS!r}: the "
        f"loss gets {spec.packed.structure} and the stored labels, and is the only metric"
    )
    if config.task.name != AUTO:
        text += f"; task.name = {config.task.name!r} and its options have no effect"
    if any(field.log for field in task.spec.target.fields):
        text += "; data.log does not apply to the labels"
    if choices:
        text += f". For metrics, set {SETTING} to one of {describe_choices(choices)}"
    logger.info(text)
    return unpaired, model


def _is_cross_entropy(config: Config, task: Task, model: Model, packed: PackedOutputs) -> bool:
    """Return whether the loss has the gradient of binary cross entropy, with any class weights."""
    random, places = np.random.default_rng(0), packed.locate()
    example = getattr(model.layers[0], "example_outputs", None)
    outputs = random.uniform(0.05, 0.95, (PROBE_SAMPLES, packed.structure.width))
    scores = outputs[:, places]  # these are valid as logits and as probabilities
    if example is not None and np.isfinite(example).all():
        outputs = np.resize(example, outputs.shape)
    outputs[:, places] = scores
    classes = random.permutation(scores.size).reshape(scores.shape) % 2
    (label,) = task.spec.target.fields
    shape = task.targets({label.name: np.zeros((0, *label.shape), np.int64)}).shape[1:]
    targets = classes.reshape(PROBE_SAMPLES, *shape)
    gradients = []

    def call(trial: Loss) -> None:
        ops = trial.ops
        rows = ops.to_device(outputs.astype(model.parameters.dtype))
        gradients.append(ops.to_host(trial(rows, ops.to_device(targets), PROBE_SAMPLES).gradient))

    loss = cast("TorchLoss", build_chosen_loss(config.loss, task, model.ops))
    loss.packed, loss.prefers_stored_form = packed, True
    try:
        loss.try_on(call)
    except ConfigError:  # the run's own trial reports a faulty loss
        return False
    if packed.link == "logit":
        expected = 1 / (1 + np.exp(-scores)) - classes
    else:
        expected = (scores - classes) / (scores * (1 - scores))
    ratios = gradients[-1][:, places] / expected
    weights = [ratios[classes == each] for each in (0, 1)]
    return all(np.ptp(each) < PROBE_TOLERANCE * each.min() for each in weights)
