"""The base class of strategies in which all ranks take each step together."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from mpidl.backend import Array
from mpidl.sync.strategy import StepScalars, Strategy

Update = Callable[[], None]


class SynchronousStrategy(Strategy):
    """A strategy whose `step` is called equally often on all ranks.

    A rank that hits an error still takes part in the step's collectives, with `failed` set in its
    scalars. All ranks then raise together at the next synchronization.
    """

    replicas_differ: bool = False

    @classmethod
    def runs_in_lockstep(cls, options: Any) -> bool:
        return True

    @property
    def queues(self) -> bool:
        """Return whether communication can be enqueued on a CUDA stream without blocking the host.

        If true, the engine may call `begin_step` and the `queue_*` methods instead of `step`, and
        may capture the `queue_*` calls in a CUDA graph.
        """
        return False

    def begin_step(self) -> None:
        """Discard the communication state of an aborted step."""

    def queue_exchange(self) -> None:
        """Enqueue the reduction of `parameters.message`, after all gradients are ready."""
        raise NotImplementedError

    def queue_sum(self, figure: Array) -> None:
        """Enqueue the in-place sum of a gradient statistic over all parameter shards."""

    def queue_values(self) -> None:
        """Enqueue the distribution of the updated parameters to all ranks."""

    @abstractmethod
    def step(self, scalars: StepScalars, update: Update) -> StepScalars:
        """Synchronize and update the parameters after the backward pass. Collective.

        Args:
            scalars: Sums over this rank's micro-batches. A failed rank has no gradients, but must
                take part in the same collectives.
            update: Runs this rank's optimizer step; called at most once.

        Returns:
            The scalars summed over all ranks. In a step without global communication, the local
            scalars with `failed` and `stop` set to 0.
        """
