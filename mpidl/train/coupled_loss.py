"""Decides whether a custom loss is computed on the whole batch, and rejects it if it cannot be."""

from __future__ import annotations

import math

from mpidl.assembly.custom_loss import refuse_gather
from mpidl.config import Config
from mpidl.data import LaneSampler
from mpidl.data.loading.training import read_memory_limit
from mpidl.nn import Loss
from mpidl.sync import AnyStrategy
from mpidl.train.step.engine import TrainingStep

# The bytes that a rank needs for each output: it and its target as sent, received and joined, the
# gradient, and the intermediate results of a simple loss
BYTES_PER_OUTPUT = 48


def find_gather_obstacle(config: Config) -> str:
    """Return the setting with which the loss cannot get the whole batch, or ""."""
    obstacles = {
        "[privacy]": config.privacy.is_on,
        "task.distill": config.task.distill.run,
        "[parallel]": config.parallel.divides_model,
    }
    return next((name for name, is_set in obstacles.items() if is_set), "")


def is_split(strategy: AnyStrategy, micro_batches: int) -> bool:
    """Return whether several passes compute one gradient, given the micro-batches of a rank."""
    return micro_batches > 1 or (strategy.context.size > 1 and not strategy.averages_locally)


def needs_gather(config: Config, loss: Loss, strategy: AnyStrategy, micro_batches: int) -> bool:
    """Return whether the step must call the loss on the whole batch."""
    if config.train.loss_per_micro_batch or find_gather_obstacle(config):
        return False
    return loss.may_depend_on_split and is_split(strategy, micro_batches)


def has_tiny_last_batch(config: Config, loss: Loss, sampler: LaneSampler) -> bool:
    """Return whether a coupled loss would get so few samples that the run should omit them."""
    # In a fixed order, the same samples would be omitted in every epoch.
    may_omit = config.data.drop_last is None and config.data.shuffle and not config.privacy.is_on
    is_tiny = sampler.steps > 1 and 2 * sampler.count(sampler.steps - 1) < sampler.count(0)
    return may_omit and loss.may_depend_on_split and is_tiny


def check_coupled_loss(config: Config, loss: Loss, step: TrainingStep) -> None:
    """Raise `ConfigError` if the loss needs the whole batch, but cannot get it."""
    if config.train.loss_per_micro_batch:
        return
    context, ops = step.context, step.model.ops
    if needs_gather(config, loss, step.strategy, step.micro_batches):
        samples = config.train.global_batch
        if step.strategy.averages_locally:
            samples = math.ceil(samples / context.size)
        needed = samples * math.prod(step.through.output_shape) * BYTES_PER_OUTPUT
        limit = min(read_memory_limit() // context.local_size, ops.memory or math.inf)
        if context.is_connected and needed > limit:
            raise refuse_gather(
                f"its outputs need about {needed / 2**30:.1f} GiB on each rank, which has "
                f"{limit / 2**30:.1f} GiB"
            )
    elif loss.depends_on_split:
        is_divided = config.privacy.is_on or config.parallel.sequence > 1
        if is_divided or is_split(step.strategy, step.micro_batches):
            raise refuse_gather(f"{find_gather_obstacle(config)} computes it in parts")
