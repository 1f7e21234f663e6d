"""Observers that keep snapshots of a run in memory, for when ranks or the whole job are lost."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from mpidl.backend import Array
from mpidl.checkpoint import Snapshot
from mpidl.checkpoint.stores.node_memory import NodeStore
from mpidl.checkpoint.stores.partner import PartnerStore
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.train.observers.events import EvaluationRecord, Observer, RunResult, RunStart, StepRecord


class NodeSnapshots(Observer):
    """Keeps the newest states in the memory of the nodes. All ranks make one.

    Args:
        config: `checkpoint.memory_steps` is the interval.
        take_snapshot: Returns a copy of the state of this rank. Collective.
    """

    def __init__(
        self, config: Config, context: Context, take_snapshot: Callable[[], Snapshot]
    ) -> None:
        self._config = config
        self._context = context
        self._take_snapshot = take_snapshot
        self._every = config.checkpoint.memory_steps
        self._store: NodeStore | None = None

    def run_started(self, start: RunStart) -> None:
        """Delete what nobody goes on from."""
        output, local = Path(self._config.train.output), self._config.checkpoint.local
        self._store = NodeStore(output, self._context, local)
        self._store.start(start.step)

    def step_finished(self, record: StepRecord) -> None:
        """Write a state, where it is time."""
        if self._store is not None and record.step % self._every == 0 and self._store.is_ready():
            self._store.save(self._take_snapshot())

    def run_finished(self, result: RunResult) -> None:
        """Delete the states: the last checkpoint has everything."""
        if self._store is not None:
            self._store.clear()

    def close(self) -> None:
        """Leave the states to the next job after an error."""
        if self._store is not None:
            self._store.close()


class PartnerSnapshots(Observer):
    """Gives partners copies every few steps, where ranks do not all hold the whole run.

    Ranks of asynchronous strategies have a common state only when they meet: then these are made.

    Args:
        every: Interval in steps; 0: only when the ranks synchronize.
        take_snapshot: Returns a copy of the state of this rank. Collective.
    """

    def __init__(
        self, store: PartnerStore, every: int, take_snapshot: Callable[[], Snapshot]
    ) -> None:
        self._store = store
        self._every = every
        self._take_snapshot = take_snapshot

    def run_started(self, start: RunStart) -> None:
        """From here on there is something to go back to."""
        self._store.save(self._take_snapshot())

    def step_finished(self, record: StepRecord) -> None:
        """Exchange copies, where it is time."""
        if self._every and record.step % self._every == 0:
            self._store.save(self._take_snapshot())

    def ranks_met(self) -> None:
        """The only time when there is a state to copy."""
        self._store.save(self._take_snapshot())


class LayerState(Observer):
    """Keeps the running statistics of batch norms as they were between two steps.

    The next step changes them before the ranks meet in it. Parameters and optimizer change only
    after that.

    Args:
        state: Those of the model.
        varying: Returns the ranges of `state` that may have changed; None: all.
    """

    def __init__(
        self, state: Array, varying: Callable[[], list[tuple[int, int]]] | None = None
    ) -> None:
        self._state = state
        self._varying = varying or (lambda: [(0, state.size)])
        self._kept: Array = state.copy()

    def _keep(self) -> None:
        for start, stop in self._varying() if self._state.size else ():
            self._kept[start:stop] = self._state[start:stop]

    def epoch_started(self) -> None:
        """After the ranks have averaged them."""
        self._keep()

    def step_finished(self, record: StepRecord) -> None:
        """After the update."""
        self._keep()

    def evaluated(self, record: EvaluationRecord) -> None:
        """After the ranks have averaged them."""
        self._keep()

    def restore(self) -> None:
        """Undo what an unfinished step has changed."""
        self._state[...] = self._kept
