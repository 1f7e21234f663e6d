"""Functions for a custom `training_step`: query training progress and gather across the batch.

Outside an mpidl run, these functions behave as in a single process, so the same module class also
works in plain PyTorch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Literal

__all__ = ["StepContext", "current", "gather", "over_dataset"]

Gatherer = Callable[[Any], Any]
EPOCH_MEAN = "\0"  # prefix of a training term that is reported only as its mean over each epoch


@dataclass(frozen=True)
class StepContext:
    """The step, epoch and batch for which the user's code is being called. Indices start at 0.

    Attributes:
        step: Number of finished training steps.
        epoch: The current epoch; in an evaluation, the epoch of the last training step.
        phase: Index of the optimizer that this call computes gradients for.
        batch: Index of the global batch in its epoch or evaluation.
        micro_batch: Index of the micro-batch in the global batch.
        samples: Dataset indices of the samples of the micro-batch.
        split: The dataset that the samples come from.
        epoch_steps: Number of steps in an epoch.
        total_steps: Number of steps of the run; `train.max_steps` does not change it.
        epochs: Number of epochs in the run.
        rank: The rank that runs the call, for output; results should not depend on it.
        ranks: Number of ranks of the run.
    """

    step: int = 0
    epoch: int = 0
    phase: int = 0
    batch: int = 0
    micro_batch: int = 0
    samples: Sequence[int] = ()
    split: Literal["train", "validation", "test", "predict"] = "train"
    epoch_steps: int = 0
    total_steps: int = 0
    epochs: int = 0
    rank: int = 0
    ranks: int = 1


@dataclass(frozen=True)
class DatasetTerm:
    """A metric that is computed once per evaluation, from the tensors of all micro-batches."""

    function: Callable[..., Any]
    tensors: tuple[Any, ...]


_OUTSIDE = StepContext(), None
_active: ContextVar[tuple[StepContext, Gatherer | None]] = ContextVar("step", default=_OUTSIDE)


def current() -> StepContext:
    """Return the current step, epoch and batch as a `StepContext`. Outside a run, these are 0."""
    return _active.get()[0]


def gather(tensors: Any) -> Any:
    """Concatenate a tensor over the micro-batches of the global batch, with gradients.

    Every micro-batch of a step must make the same sequence of calls. The first dimension may differ
    between micro-batches.

    Args:
        tensors: A tensor, or a dict, list or tuple of tensors. One call for several tensors is
            cheaper than several calls.

    Returns:
        The same structure, each tensor concatenated along its first dimension in batch order.

    Example:
        >>> import torch
        >>> embeddings = torch.ones(2, 8)
        >>> gather(embeddings).shape  # in a run, the rows of the whole global batch
        torch.Size([2, 8])
    """
    gatherer = _active.get()[1]
    return tensors if gatherer is None else gatherer(tensors)


def over_dataset(function: Callable[..., Any], *tensors: Any) -> Any:
    """Compute a metric that is not a sum over samples, such as an AUC, over the whole dataset.

    Args:
        function: Computes the metric from the tensors and returns a number. In an evaluation, it
            receives the tensors concatenated over the whole validation or test set. In training, it
            receives the tensors concatenated over the global batch.
        tensors: Values of this micro-batch.
    """
    context, gatherer = _active.get()
    if gatherer is None or context.split == "train":
        return function(*gather(tensors))
    return DatasetTerm(function, tensors)


@contextmanager
def activate(context: StepContext, gatherer: Gatherer | None = None) -> Iterator[None]:
    """Set what `step.current()` returns and how `step.gather` works, within a block. Internal."""
    token = _active.set((context, gatherer))
    try:
        yield
    finally:
        _active.reset(token)


def passes_per_rank(micro_batches: int, ranks: int, *, round_up: bool = False) -> int:
    """Return how many of a step's micro-batches each rank runs.

    Args:
        round_up: If the ranks do not divide the count, add passes, so that none gets larger.
            Otherwise each rank then runs a single pass.
    """
    each, rest = divmod(micro_batches, ranks)
    if not rest:
        return each
    return each + 1 if round_up else 1
