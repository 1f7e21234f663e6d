"""Chooses `train.micro_batches` for a run that does not set it."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from mpidl.assembly.python_state import modules_of
from mpidl.backend import Ops
from mpidl.base.messages import list_names
from mpidl.base.usercode.code import SHIPPED
from mpidl.base.usercode.construction import construction_options
from mpidl.config import Config
from mpidl.config.plan import rounds_micro_batches
from mpidl.errors import MpidlError
from mpidl.nn import Model
from mpidl.train.feed.data_sets import DataSets

TRIAL_SAMPLES = 4  # in a test pass of `training_step`
BY_DEFAULT = "the default is one pass per rank"
ON_GPUS = "it runs on GPUs"


def with_micro_batches(config: Config, count: int, rounds: bool | None = None) -> Config:
    """Return `config` with `count` as `train.micro_batches`, and with its rounding resolved.

    Args:
        rounds: The value of `train.round_micro_batches`; by default as `config` implies it.
    """
    if rounds is None:
        rounds = rounds_micro_batches(config.train)
    train = replace(config.train, micro_batches=count, round_micro_batches=rounds)
    return replace(config, train=train)


def choose_micro_batches(
    config: Config, model: Model, data: DataSets, *, has_step: bool, saved: int = 0
) -> tuple[Config, str]:
    """Set `train.micro_batches` unless it is set already. Collective.

    A pipeline needs several micro-batches to keep its stages busy. Differential privacy computes
    each sample's gradient separately, so the split cannot change its result. Both keep the default.

    Args:
        saved: The number of a run that may be resumed, which replaces the choice; 0 if none.

    Returns:
        The configuration, and the reason if a new run uses one micro-batch instead of the default.
    """
    if config.train.sets_micro_batches:
        return with_micro_batches(config, config.train.micro_batch_count), ""
    reason = ""
    if _may_be_unsplit(config):
        reason = _agree(data, _find_reason(model))
        if has_step and not reason:
            reason = _agree(data, _describe_state(_try_training_step(config, model, data)))
        if not reason:
            reason = _agree(data, BY_DEFAULT if prefers_one_pass(config) else "")
        if 0 < saved <= config.train.global_batch:
            return with_micro_batches(config, saved), reason
    return with_micro_batches(config, 1 if reason else config.train.micro_batch_count), reason


def _may_be_unsplit(config: Config) -> bool:
    return config.parallel.pipeline == 1 and not config.privacy.is_on


def prefers_one_pass(config: Config) -> bool:
    """Return whether a new run makes one pass per rank, whatever its model does.

    Fine-tuning keeps its micro-batches, because memory is usually its limit.
    """
    if config.train.sets_micro_batches or config.model.name in SHIPPED:
        return False
    if not _may_be_unsplit(config):
        return False
    return not config.model.weights or is_stored_instance(config.model.weights)


def is_stored_instance(weights: str) -> bool:
    """Return whether a file has the metadata that only `store_instance` of `fit` writes."""
    if re.search(r"-[0-9a-f]{12}\.safetensors$", weights):  # spares decrypting any other file
        from mpidl.models.weights.safetensors import PYTHON_STATE, open_tensors

        with suppress(MpidlError), open_tensors(weights) as file:  # loading it reports an error
            return PYTHON_STATE in (file.metadata() or {})
    return False


def plan_micro_batches(config: Config, *, on_gpus: bool) -> Config:
    """Predict the result of `choose_micro_batches`, without the job's model and devices."""
    if config.train.sets_micro_batches or not _may_be_unsplit(config):
        return config
    if prefers_one_pass(config) or (on_gpus and config.backend.name != "numpy"):
        return with_micro_batches(config, 1)
    return config


def _agree(data: DataSets, reason: str) -> str:
    return next(filter(None, data.context.allgather_object(reason, str)), "")


def _find_reason(model: Model) -> str:
    if any(layer.has_batch_statistics for layer in model.walk()):
        return "the model has batch norm"
    names = [name for module in modules_of(model).values() for name in module.advancing]
    return _describe_state(names) or ("" if model.ops.name == "numpy" else ON_GPUS)


def _describe_state(names: list[str]) -> str:
    return f"the forward pass changes {list_names(names)}" if names else ""


def _try_training_step(config: Config, model: Model, data: DataSets) -> list[str]:
    from mpidl.assembly.custom.build import step_layer

    with data.context.fail_together("trying the step"):
        return _find_advancing(config, data, step_layer(model))


def try_large_module(config: Config, data: DataSets, ops: Ops, layer: Any) -> None:
    """Run the test passes of `choose_micro_batches` now, if the module has only one instance."""
    is_needed = not (config.train.sets_micro_batches or layer.has_batch_statistics)
    if is_needed and ops.name == "numpy" and layer.is_constructed_once:
        _find_advancing(config, data, layer)


def _find_advancing(config: Config, data: DataSets, layer: Any) -> list[str]:
    """Return the names of the module's state that each call of `training_step` advances."""
    from mpidl.assembly.custom.batches import BatchSource
    from mpidl.train.step.custom.evaluation import describe_run

    steps = -(-len(data.train) // config.train.global_batch)
    samples = min(TRIAL_SAMPLES, construction_options().samples)
    source = BatchSource(config, data.train).first(2 * samples)
    position = describe_run(config, steps, data.context)
    take = partial(source.take, seed=config.train.seed + 1)  # draws that training does not use
    return list(layer.find_advancing(take, len(source), position))
