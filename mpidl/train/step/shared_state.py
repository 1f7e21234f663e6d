"""Layer state that is synchronized across ranks: batch norm statistics and random keys."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.python_state import SECTION, PythonReplicas, average_statistics
from mpidl.backend import Array
from mpidl.collectives import Group
from mpidl.collectives.group import share_within_run
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.nn import Model
from mpidl.nn.ranks import connect_runtime
from mpidl.optim import RunState
from mpidl.sync import AnyStrategy, AsynchronousStrategy

STATISTICS = "statistics"
RANGES = "ranges"  # of the statistics that are saved, if they include frozen parameters


class SharedState:
    """Manage `model.runtime` and the running statistics of batch norm layers.

    Synchronized layers all-reduce their batch statistics in each pass. The running statistics of
    the other layers are averaged in `synchronize`, over the ranks that have trained.

    Args:
        passes_match: See `NormOrder`.

    Attributes:
        python: The Python state of PyTorch modules and of a custom loss.
    """

    def __init__(
        self,
        model: Model,
        context: Context,
        seed: int,
        strategy: AnyStrategy | None = None,
        *,
        passes_match: bool = False,
    ) -> None:
        self._workers = strategy.workers if isinstance(strategy, AsynchronousStrategy) else 0
        self._has_trained = False
        self.model = model
        self.context = context
        model.runtime.key = seed, 0, 0
        several = context.size > 1 and (model.parameters.state.size > 0 or model.needs_collective)
        self.group = (
            free_with_run(share_within_run(Group(context.comm, name="statistics")))
            if several and context.is_connected
            else None
        )
        self._has_local_statistics = any(layer.state_differs for layer in model.walk())
        self.python = PythonReplicas(model, context, self.group)
        if self.group is not None and model.needs_collective:
            self.group.is_in_step = True
        connect_runtime(model, context.size, self.group, passes_match=passes_match)

    @property
    def replicas_differ(self) -> bool:
        """Whether `synchronize` may change the state of this rank."""
        return self._has_local_statistics or (self.python.is_active and self.context.size > 1)

    def begin(self, step: int, index: int, count: int) -> None:
        """Set the step and micro-batch that seed the random layers of the next pass.

        Args:
            step: Zero-based index of the step in the run.
            index: Index of the micro-batch on this rank.
            count: Micro-batches per step on this rank.
        """
        self.model.runtime.step = step
        self.model.runtime.micro_batch = self.context.rank * count + index
        self.python.begin()
        self._has_trained = True

    def state(self) -> RunState:
        """Return a copy of the layer state that `synchronize` or an evaluation may change."""
        state = self.python.state()
        is_local = self.group is not None and self._has_local_statistics
        if is_local or (self.python.has_modules and self._statistics.size):
            size = self._statistics.size
            ranges = np.minimum(np.array(self.varying(), np.int64).reshape(-1, 2), size)
            state.own[STATISTICS] = self._read(ranges)
            if state.own[STATISTICS].size != size:
                state.own[RANGES] = ranges
        return state

    def varying(self) -> list[tuple[int, int]]:
        """Return the ranges of the model's state buffer, except for unchanged frozen weights."""
        self.python.constants.check(self.python.unfrozen)
        return self.python.constants.ranges(constant=False)

    def _read(self, ranges: NDArray[np.int64] | None) -> NDArray[Any]:
        """Return a host copy of the given ranges of the statistics, or of all if None."""
        pairs = [(0, None)] if ranges is None else [(0, 0), *ranges.tolist()]
        return np.concatenate([self.model.ops.to_host(self._statistics[a:b]) for a, b in pairs])

    def complete(self, state: RunState) -> RunState:
        """Return the run state in the form that a checkpoint stores. Collective.

        Call this after `synchronize`. It adds the Python state that all ranks now have in common,
        and drops the per-rank entries that equal the common state.

        Args:
            state: Includes the result of `state` as the section "statistics".
        """
        state = RunState(dict(state.shared), dict(state.own))
        section = state.take_section(SECTION)
        self.python.complete(section)
        local = section.own.get(STATISTICS) if self.python.has_modules else None
        if local is not None and np.array_equal(local, self._read(section.own.get(RANGES))):
            del section.own[STATISTICS]
            section.own.pop(RANGES, None)
        state.add(SECTION, section)
        return state

    def load_state(self, state: RunState) -> None:
        """Restore the batch norm statistics and the Python attributes of the user's modules."""
        is_used = self._has_local_statistics or self.python.has_modules
        saved = state.take(STATISTICS) if is_used else None
        ranges = state.take(RANGES)
        if saved is not None:
            for start, stop in [(0, saved.size)] if ranges is None else ranges.tolist():
                self._statistics[start:stop] = self.model.ops.to_device(saved[: stop - start])
                saved = saved[stop - start :]
        self.python.load_state(state)

    def synchronize(self) -> None:
        """Average the running statistics over the ranks before they are used. Collective."""
        if self.group is not None and self._workers:  # servers take no step, and slow ranks may not
            flags = self.context.allgather_object(self._has_trained, bool)
            workers = range(self._workers)
            self.python.contributors = [rank for rank in workers if flags[rank]] or workers
        if self.group is not None and self._has_local_statistics:
            average_statistics(self._statistics, self.group, self.python.contributors)
        self.python.synchronize()

    @property
    def _statistics(self) -> Array:
        """The part of the layer state that training changes."""
        return self.model.parameters.statistics
