"""Corrections that let asynchronous updates use the optimizer settings of a synchronous run.

A worker's gradient is stale, which makes momentum oscillate. It also comes from a fraction of the
global batch, whose larger variance shortens Adam's steps.
"""

from __future__ import annotations

from dataclasses import dataclass

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.optim import Adam, AdamW, Optimizer
from mpidl.optim.sparse import SparseAdam
from mpidl.sync.step_length import ESTIMATE_EVERY, describe_rate_factor, estimate_noise, rate_factor

MOMENTUM_BYTES = 4 << 30  # limit of one server's momentum buffers
_ADAMS = Adam, AdamW, SparseAdam


def _momentum(optimizer: Optimizer) -> float:
    return float(getattr(optimizer.options, optimizer.momentum_option, 0.0))


@dataclass
class UpdateCorrections:
    """The learning rate factor and the look-ahead of one rank's optimizer.

    Attributes:
        overlap: Whether each worker has two gradients in flight.
        is_enabled: False if the run's stored state has uncorrected updates.
    """

    workers: int
    overlap: bool = False
    is_enabled: bool = True

    def __post_init__(self) -> None:
        self._factor = 1.0
        self._calls = 0

    def describe(
        self,
        optimizer: Optimizer | None,
        *,
        divides: bool,
        nodes: int = 1,
        looks_ahead: bool = False,
    ) -> list[str]:
        """Return a clause for each change that a strategy makes to the updates of `optimizer`.

        Args:
            divides: Whether the learning rate is divided by the number of workers.
            nodes: The argument of `node_factor`, if the strategy calls it.
            looks_ahead: Whether the strategy calls `look_ahead`.
        """
        clauses = []
        divisor = self.workers / nodes if self.is_enabled else self.workers
        if divides and divisor != 1:
            clauses.append(f"each gradient is applied with lr / {divisor:.4g}")
        if optimizer is None or not self.is_enabled:
            return clauses
        if type(optimizer) in _ADAMS and self.workers > 1:
            clauses.append(describe_rate_factor(self.workers))
        if looks_ahead and _momentum(optimizer) and (self.workers > 1 or self.overlap):
            clauses.append("the workers get weights that are extrapolated along their momentum")
        return clauses

    def node_factor(self, nodes: int) -> int:
        """Return the learning rate factor that compensates for averaging the nodes' models."""
        if not self.is_enabled or nodes == 1:
            return 1
        return nodes

    def look_ahead(self, optimizer: Optimizer | None) -> float:
        """Return the multiple of a worker's last update to add to the parameters that it pulls.

        The sum predicts the parameters at the time when the worker's next gradient is applied.
        The multiple is the mean staleness times the momentum, so plain SGD is not affected.
        """
        if optimizer is None or not self.is_enabled:
            return 0.0
        return _momentum(optimizer) * (self.workers * (1 + self.overlap) - 1)

    def rate_factor(self, optimizer: Optimizer | None, sharers: int = 1) -> float:
        """Return the factor, from 1 to sqrt(workers), that restores the length of Adam's steps.

        Args:
            sharers: Number of first-moment buffers among which the optimizer's steps are divided.
        """
        if optimizer is None or type(optimizer) not in _ADAMS:
            return 1.0
        if self.is_enabled and self.workers > 1 and self._calls % ESTIMATE_EVERY == 0:
            noise = estimate_noise(optimizer, optimizer.count // sharers)
            self._factor = rate_factor(noise, self.workers)
        self._calls += 1
        return self._factor


class WorkerMomentum:
    """Applies stale gradients on a server for one epoch, with a momentum buffer for each worker.

    A shared buffer would forget a gradient after about as many updates as that gradient is late.
    The buffers start from the optimizer's buffer, and `merge` stores their mean there, so
    checkpoints do not depend on the number of workers.
    """

    def __init__(self, optimizer: Optimizer, corrections: UpdateCorrections) -> None:
        self._optimizer = optimizer
        self._corrections = corrections
        self._name = "first" if "first" in optimizer.state else "momentum"
        self._buffers: list[Array] = []
        self._look_ahead = corrections.look_ahead(optimizer)
        self.values: Array = optimizer.parameters.values  # for the next pull
        if not self._look_ahead:
            return
        self.values = self.values.copy()
        if (shared := optimizer.state.get(self._name)) is not None:
            count = min(corrections.workers, 1 + MOMENTUM_BYTES // max(shared.nbytes, 1))
            self._buffers = [shared, *(shared.copy() for _ in range(count - 1))]
            if count < corrections.workers and not optimizer.count:
                logger.notice(
                    f"{corrections.workers} workers share {count} momentum buffer(s) to limit the "
                    "server's memory, which can lower the accuracy; raise sync.servers"
                )

    def step(self, worker: int, lr: float) -> None:
        """Apply a worker's gradient, which is in the optimizer's shard, and update `values`."""
        optimizer = self._optimizer
        if self._buffers:
            optimizer.state[self._name] = self._buffers[worker % len(self._buffers)]
        lr *= self._corrections.rate_factor(optimizer, len(self._buffers) or 1)
        current = optimizer.parameters.values
        if self._look_ahead:
            self.values[...] = current
        optimizer.step(lr)
        if self._look_ahead:
            self.values -= current
            self.values *= -self._look_ahead
            self.values += current

    def merge(self) -> None:
        """Give the optimizer its own buffer back, filled with the mean of all buffers."""
        if self._buffers:
            shared, *others = self._buffers
            for buffer in others:
                shared += buffer
            shared *= 1 / len(self._buffers)
            self._optimizer.state[self._name] = shared
