"""The base class of strategies whose ranks take steps without waiting for each other."""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any, ClassVar

from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.optim import RunState
from mpidl.options import Section
from mpidl.sync.asynchronous.corrections import UpdateCorrections
from mpidl.sync.conflicts import ActiveFeatures
from mpidl.sync.strategy import RunInfo, StepScalars, Strategy

Update = Callable[[float], None]
UNCORRECTED = "legacy_updates"  # in the state of a run that trains without `UpdateCorrections`


class AsynchronousStrategy(Strategy):
    """A strategy in which ranks take steps independently until the epoch's steps are used up.

    Slow ranks therefore take fewer steps. An error on one rank aborts the job. In each epoch, every
    rank (including servers) runs:

        strategy.begin_epoch(budget)
        strategy.serve()
        while (number := strategy.next_step()) is not None:
            ...  # forward and backward
            strategy.apply_gradients(lr, optimizer.step)
        strategy.end_epoch()

    Attributes:
        workers: Number of training ranks; these are the lowest ranks.
        staleness: Histogram of the number of other ranks' updates between reading the parameters
            and updating them.
    """

    averages_locally = True
    host_only: ClassVar[bool] = True  # works on parameters in host memory only
    _is_claimed = False  # whether `next_step` has begun a step that is not yet applied
    # If it returns True while this rank serves or ends its epoch, no rank gets further steps.
    _must_cancel: Callable[[], bool] = bool
    # For servers: a callback that gets the number of gradients in this epoch so far
    _on_served_gradient: Callable[[int], None] | None = None

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        self.workers = self.training_ranks(self.options, context.size)
        self.staleness: Counter[int] = Counter()
        self._corrections = UpdateCorrections(self.workers)

    @classmethod
    def _features(cls, options: Any) -> ActiveFeatures:
        return super()._features(options) | {
            "asynchronous": True,
            "host_memory": cls.host_only,
            "remote_windows": cls.uses_windows,
        }

    @classmethod
    def runs_in_lockstep(cls, options: Any) -> bool:
        return False

    def start(self) -> None:
        super().start()
        self.load_values(self.parameters.values)

    def state(self) -> RunState:
        state = super().state()
        if not self._corrections.is_enabled:
            state.set_numbers(own=False, **{UNCORRECTED: 1.0})
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        self._corrections.is_enabled = not state.take_number(UNCORRECTED, 0)

    # --- an epoch ---
    @abstractmethod
    def begin_epoch(self, budget: int) -> None:
        """Begin an epoch in which the ranks take `budget` steps in total. Collective."""

    def serve(self) -> None:
        """On server ranks, serve the workers until the epoch ends."""

    @abstractmethod
    def next_step(self) -> int | None:
        """Claim the next step and fetch its parameters.

        Returns:
            The step's index in the epoch; None if no step is left or this rank does not train.
        """

    @abstractmethod
    def apply_gradients(self, lr: float, update: Update) -> None:
        """Apply this rank's gradients after the backward pass.

        Args:
            lr: The learning rate of a synchronous run.
            update: Runs the local optimizer step with a given learning rate.
        """

    def _require_claim(self) -> None:
        """Reject gradients of a step for which `next_step` has fetched no parameters."""
        if not self._is_claimed:
            raise ConfigError(
                f"{type(self).__name__} must assign each step to a rank before the rank takes it",
                setting="sync.strategy",
                remedy="take one step in each iteration of `for _ in optimizer.iterate_steps(n)`, "
                "on all ranks (without fleet: after each strategy.next_step()); or choose a "
                "synchronous strategy, such as allreduce",
            )

    def end_epoch(self) -> None:
        """End the epoch on this rank, even if steps are left."""

    # --- figures ---
    def meet(self, scalars: StepScalars) -> StepScalars:
        """Sum the losses, counts and flags of all ranks. Collective."""
        total = StepScalars()
        for other in self.context.allgather_object(scalars, StepScalars):
            total.add(other)
        return total

    def report(self) -> dict[str, Any]:
        local = dict(self.staleness), self.sent
        everyone = self.context.allgather_object(local, tuple[dict[int, int], int])
        total: Counter[int] = Counter()
        for counted, _ in everyone:
            total.update(counted)
        return {
            "sent_bytes": max(sent for _, sent in everyone),
            "staleness": dict(sorted(total.items())),
            "applied": total.total(),
        }


def mean_and_largest(report: dict[str, Any]) -> tuple[float, int] | None:
    """Return the mean and maximum staleness from a strategy's report, or None."""
    counted = {int(late): times for late, times in report.get("staleness", {}).items()}
    total = sum(counted.values())
    if not total:
        return None
    return sum(late * times for late, times in counted.items()) / total, max(counted)
