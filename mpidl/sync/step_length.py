"""Restores the length of Adam's steps when each rank's gradient covers only a part of the batch.

Adam divides by the root of the second moment, which contains the variance of the gradient. With
1/P of the batch, that variance is P times as large, so the steps are up to sqrt(P) times shorter
than in a synchronous run with the same learning rate.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.optim import Adam, AdamW, Optimizer, RunState
from mpidl.optim.optimizer import ParameterGroup

SAMPLE = 4096  # elements from which the gradient noise is estimated
ESTIMATE_EVERY = 8  # updates


def rate_factor(noise: float, workers: int) -> float:
    """Return the learning rate factor, from 1 to sqrt(workers), for a `noise_fraction`."""
    return 1 / math.sqrt(1 - noise + noise / workers)


def describe_rate_factor(workers: int) -> str:
    """Return the clause that states the range of `rate_factor`."""
    return f"Adam's learning rate is raised by a factor of up to {math.sqrt(workers):.3g}"


def sample_stride(elements: int) -> int:
    """Return a stride that selects about `SAMPLE` elements. It is odd, so it crosses columns."""
    return elements // SAMPLE | 1


def noise_fraction(
    first: NDArray[np.float64], second: NDArray[np.float64], beta1: float, steps: int
) -> float:
    """Return the fraction of Adam's second moment that is variance, or 0 if it is unknown.

    The second moment estimates mean^2 + variance. The squared first moment, after `steps` updates,
    estimates mean^2 + c * variance, where c is the sum of the squared weights of its average.

    Args:
        first: Elements of the first moment, without bias correction.
        second: The same elements of the second moment, with bias correction.
    """
    used = second > 0
    if steps < 2 or not beta1 or not used.any():
        return 0.0
    bias = 1 - beta1**steps
    ratio = np.mean(first[used] ** 2 / second[used]) / bias**2
    c = (1 - beta1) / (1 + beta1) * (2 - bias) / bias
    return float(np.clip((1 - ratio) / (1 - c), 0, 1))


def estimate_noise(adam: Optimizer, steps: int) -> float:
    """Return the `noise_fraction` of mpidl's Adam, whose first moment has had `steps` updates."""
    beta1, beta2 = adam.decay_rates
    ranges = adam.parameters.tables.dense_within(0, adam.state["first"].size)
    if steps < 2 or not beta1 or not ranges:
        return 0.0
    stride = sample_stride(sum(b - a for a, b in ranges))
    first, second = (
        np.concatenate([adam.ops.to_host(array[a:b:stride].copy()) for a, b in ranges], dtype=float)
        for array in (adam.state["first"], adam.state["second"])
    )
    return noise_fraction(first, second / (1 - beta2**adam.count), beta1, steps)


class AdamSteps(Protocol):
    """The operations on an Adam optimizer that `LocalStepLength` needs."""

    def estimate_noise(self) -> float:
        """Return the `noise_fraction` of the optimizer's moments."""

    def lengthen(self, factor: float) -> AbstractContextManager[None]:
        """Return a context in which steps are `factor` times as long, except for weight decay."""


@dataclass(frozen=True)
class FlatAdamSteps:
    """The `AdamSteps` of mpidl's Adam and AdamW."""

    adam: Adam

    def estimate_noise(self) -> float:
        return estimate_noise(self.adam, self.adam.count)

    @contextmanager
    def lengthen(self, factor: float) -> Iterator[None]:
        adam = self.adam
        original = adam.groups
        groups = original or [ParameterGroup(frozenset(adam.parameters.slots))]
        adam.groups = [self._lengthen_group(group, factor) for group in groups]
        try:
            yield
        finally:
            adam.groups = original

    def _lengthen_group(self, group: ParameterGroup, factor: float) -> ParameterGroup:
        options = dict(group.options)
        if self.adam.decoupled:  # this decay is multiplied by the learning rate
            decay = options.get("weight_decay", self.adam.options.weight_decay)
            options["weight_decay"] = decay / factor
        return replace(group, lr_factor=group.lr_factor * factor, options=options)


@dataclass
class LocalStepLength:
    """Gives the local Adam steps of one of `ranks` replicas the length of synchronous steps.

    Attributes:
        adam: The optimizer of a PyTorch training loop, for which the strategy has no `Optimizer`.
        factor: The current learning rate factor of this rank; 0 before the first estimate.
    """

    ranks: int
    adam: AdamSteps | None = None
    factor: float = 0.0

    def find_adam(self, optimizer: Optimizer | None) -> AdamSteps | None:
        """Return the optimizer whose steps are lengthened, if there is one."""
        if self.ranks == 1:
            return None
        if isinstance(optimizer, Adam) and type(optimizer) in (Adam, AdamW):
            return FlatAdamSteps(optimizer)
        return self.adam

    @contextmanager
    def apply(self, optimizer: Optimizer | None, step: int) -> Iterator[None]:
        """Wrap the optimizer's update in `step`. Other optimizers than Adam are not affected."""
        adam = self.find_adam(optimizer)
        if adam is None:
            yield
            return
        if not self.factor or step % ESTIMATE_EVERY == 0:
            noise = adam.estimate_noise()
            self.factor = rate_factor(noise if math.isfinite(noise) else 0.0, self.ranks)
        with adam.lengthen(self.factor):
            yield

    def save(self, state: RunState) -> None:
        if self.factor:
            state.own["rate_factor"] = np.array([self.factor])

    def load(self, state: RunState) -> None:
        self.factor = state.take_number("rate_factor", 0.0)
