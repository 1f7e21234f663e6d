"""Warnings about parameters that a run cannot train as one PyTorch process would."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from mpidl.log import logger

_SHOWN = 5


class Inexact(Enum):
    """A reason for a difference, as the text of its warning."""

    CONFLICT = (
        "the forward pass changes {} differently on different ranks, so the result depends on the "
        "number of ranks; all ranks continue with the values of the lowest rank that changed them. "
        "Initialize data-dependent parameters before the run, and pass them as model.weights"
    )
    UNEVEN = (
        "the forward pass changes {} differently in the micro-batches of a step, so the result may "
        "depend on train.micro_batches. Initialize data-dependent parameters before the run, and "
        "pass them as model.weights; for a change in every pass, use one micro-batch per rank"
    )
    OVERLOOKED = (
        "the forward pass changes {} through a view or a NumPy array, which was only noticed now; "
        "such changes in earlier steps may have been lost. Write weight.data[i] instead of "
        "weight[i].data"
    )
    DISCARDED = (
        "the module calls backward() in its forward pass; the gradients that this leaves on {} are "
        "discarded. Use torch.autograd.grad, or add that term to the loss"
    )
    STRATEGY_UNUSED = (
        "{} got no gradient in a step, but this strategy cannot skip parameters: momentum and "
        "weight decay still change them. Use model.frozen, or the strategy allreduce or zero"
    )
    STRATEGY_CHANGED = (
        "the forward pass changes {}, but this strategy may lose such changes, or keep them on one "
        "rank only. Use the strategy allreduce or zero"
    )
    PRIVATE_UNUSED = (
        "{} got no gradient in a step, but noise and weight decay still change them, because "
        "skipping them would reveal which samples were used. Use model.frozen for unused parameters"
    )
    PRIVATE_CHANGED = (
        "the forward pass changes {}; epsilon does not cover such changes if they depend on samples"
    )
    SHARED_COUNT = (
        "{} got no gradient in some steps, but the custom optimizer has one step count for all "
        "parameters. If it uses the count, iterate over `spans()` and set `uses_spans = True`"
    )


class Warnings:
    """Prints each warning once for each parameter."""

    def __init__(self) -> None:
        self._reported: set[tuple[Inexact, str]] = set()

    def warn(self, reason: Inexact, names: Iterable[str]) -> None:
        """Print a warning that names the parameters for which it is new."""
        new = sorted(name for name in names if (reason, name) not in self._reported)
        if new:
            self._reported.update((reason, name) for name in new)
            more = f" and {len(new) - _SHOWN} more" if len(new) > _SHOWN else ""
            logger.warning(reason.value.format(", ".join(new[:_SHOWN]) + more))
