"""Observers that keep in-memory snapshots, to recover from rank failures and job crashes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from mpidl.backend import Array
from mpidl.checkpoint import Snapshot
from mpidl.checkpoint.stores.node_memory import NodeStore
from mpidl.checkpoint.stores.partner import PartnerStore
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.sync import AsynchronousStrategy
from mpidl.train.observers.events import Observer, RunResult, RunStart, StepRecord


class NodeSnapshots(Observer):
    """Save a snapshot to node memory every `checkpoint.memory_steps` steps. On all ranks.

    Args:
        take_snapshot: Returns a copy of the state of this rank. Collective.
        current_step: Returns the step at which the ranks of an asynchronous strategy have paused.
    """

    def __init__(
        self,
        config: Config,
        context: Context,
        take_snapshot: Callable[[], Snapshot],
        current_step: Callable[[], int],
    ) -> None:
        self._current_step = current_step
        self._is_asynchronous = issubclass(config.sync.chosen, AsynchronousStrategy)
        self._config = config
        self._context = context
        self._take_snapshot = take_snapshot
        self._every = config.checkpoint.memory_steps
        self._store: NodeStore | None = None

    def run_started(self, start: RunStart) -> None:
        """Open the store and delete stale snapshots."""
        output, local = Path(self._config.train.output), self._config.checkpoint.local
        self._store = NodeStore(output, self._context, local)
        self._store.start(start.step)

    @property
    def _step_interval(self) -> int | None:
        return 0 if self._is_asynchronous else None

    def step_finished(self, record: StepRecord) -> None:
        if not self._is_asynchronous:
            self._save_if_due(record.step)

    def ranks_met(self) -> None:
        self._save_if_due(self._current_step())

    def _save_if_due(self, step: int) -> None:
        if self._store is not None and step % self._every == 0 and self._store.is_ready():
            self._store.save(self._take_snapshot())

    def run_finished(self, result: RunResult) -> None:
        """Delete the snapshots, which the final checkpoint supersedes."""
        if self._store is not None:
            self._store.clear()

    def close(self) -> None:
        """Close the store. After an error, the snapshots remain for the next job."""
        if self._store is not None:
            self._store.close()


class PartnerSnapshots(Observer):
    """Periodically back up this rank's training state in the memory of another rank.

    This is needed if the ranks do not all hold the full state. Asynchronous strategies have a
    consistent state only when the ranks synchronize, so their snapshots are taken then.

    Args:
        every: Interval in steps. If 0, snapshots are taken only when the ranks synchronize.
        take_snapshot: Returns a copy of the state of this rank. Collective.
    """

    def __init__(
        self, store: PartnerStore, every: int, take_snapshot: Callable[[], Snapshot]
    ) -> None:
        self._store = store
        self._every = every
        self._take_snapshot = take_snapshot

    def run_started(self, start: RunStart) -> None:
        self._store.save(self._take_snapshot())

    def step_finished(self, record: StepRecord) -> None:
        if self._every and record.step % self._every == 0:
            self._store.save(self._take_snapshot())

    def ranks_met(self) -> None:
        self._store.save(self._take_snapshot())


class LayerState(Observer):
    """Keep a copy of the batch norm running statistics from the end of the last finished step.

    A step that fails has already changed them in its forward pass. Parameters and optimizer state
    need no copy, because they change only after a successful all-reduce.

    Args:
        state: The model's flat state buffer.
        varying: Returns the ranges of `state` that may have changed. If None, all of it.
    """

    def __init__(
        self, state: Array, varying: Callable[[], list[tuple[int, int]]] | None = None
    ) -> None:
        self._state = state
        self._varying = varying or (lambda: [(0, state.size)])
        self._kept: Array = state.copy()

    def _keep(self, record: object = None) -> None:
        for start, stop in self._varying() if self._state.size else ():
            self._kept[start:stop] = self._state[start:stop]

    # The statistics are consistent after an update, and after the ranks have averaged them.
    epoch_started = step_finished = evaluated = _keep

    def restore(self) -> None:
        """Undo the changes of an unfinished step."""
        self._state[...] = self._kept
