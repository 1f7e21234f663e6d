"""The properties of a job that decide how it is checked."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mpidl.check.steps import find_module_layer
from mpidl.check.trials import Trials
from mpidl.nn import Dropout
from mpidl.task import AUTO
from mpidl.task.base import CustomTask
from mpidl.train.assemble import Parts
from mpidl.train.optimization.module_optimizers import PhasedStep

if TYPE_CHECKING:
    from mpidl.nn.torch.convert.weights import WeightOrigin


@dataclass(frozen=True)
class JobFacts:
    """What the first trial has shown about a job.

    Attributes:
        is_module: PyTorch computes the model.
        origins: If `model.kernels` has converted a module, the source of each parameter in it.
        has_batch_norm: The model has layers with batch statistics.
        has_dropout: The model has built-in dropout layers.
        data_ranks: Number of ranks that split a batch.
        loss: `loss.name`, with "auto" resolved.
        is_plain: A step is `loss(model(x), y)`, or a custom step.
        is_custom: The module defines the step.
        has_optimizers: The module defines `configure_optimizers`.
    """

    is_module: bool
    origins: Mapping[str, WeightOrigin] | None
    has_batch_norm: bool
    has_dropout: bool
    data_ranks: int
    loss: str
    is_plain: bool
    is_custom: bool
    has_optimizers: bool

    @classmethod
    def of(cls, parts: Parts, trials: Trials) -> JobFacts:
        """Return the facts of a job. Collective."""
        model, loss = parts.model, trials.config.loss.name
        local = (
            find_module_layer(model) is not None,
            any(layer.has_batch_statistics for layer in model.walk()),
            any(isinstance(layer, Dropout) for layer in model.walk()),
        )
        ranks = trials.context.allgather_object(local, tuple[bool, bool, bool])
        is_module, has_batch_norm, has_dropout = map(any, zip(*ranks, strict=True))
        slots = model.parameters.whole.slots.values()
        sources = [getattr(slot.spec, "source", None) for slot in slots]
        return cls(
            is_module=is_module,
            origins=next((source.origins for source in sources if source is not None), None),
            has_batch_norm=has_batch_norm,
            has_dropout=has_dropout,
            data_ranks=parts.feed.sampler.size,
            loss=next(iter(parts.task.losses), "") if loss == AUTO else loss,
            is_plain=parts.teacher is None and parts.task.through_steps(model) is model,
            is_custom=isinstance(parts.task, CustomTask),
            has_optimizers=isinstance(parts.step, PhasedStep),
        )

    @property
    def is_pytorch(self) -> bool:
        """Return whether the user wrote the model in PyTorch, even if mpidl has converted it."""
        return self.is_module or self.origins is not None
