"""Asynchronous gossip: after a step, a rank averages with one peer without blocking it."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np

from mpidl.collectives import all_reduce
from mpidl.comm.context import Context
from mpidl.nn import FlatParameters
from mpidl.options import Positive, Section
from mpidl.sync.asynchronous.memory import ADD, GET, MemoryAccess, open_parameter_memory
from mpidl.sync.asynchronous.mirror import HostMirror
from mpidl.sync.asynchronous.progress import ProgressEngine, RunningTransfer, Transfer, run_local
from mpidl.sync.asynchronous.strategy import AsynchronousStrategy, Update
from mpidl.sync.asynchronous.tickets import UPDATES, Tickets
from mpidl.sync.conflicts import ActiveFeatures
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.topology import Graph


class AsyncGossip(AsynchronousStrategy):
    """Pairwise averaging by one-sided communication (AD-PSGD: Lian et al., 2018).

    Each rank exposes its parameters to the others. An average atomically adds opposite amounts to
    both ranks, so it preserves the global mean however the operations interleave. Between nodes,
    it overlaps the next pass, and is skipped if this rank's previous average is still in progress.

    Attributes:
        graph: The topology from which peers are chosen.
    """

    uses_windows = True
    updates_in_step = True
    host_only = False

    class Options(Section, frozen=True):
        """Options of async_gossip.

        Attributes:
            graph: Topology from which peers are chosen: "random", "exponential" or "complete".
            period: Number of steps between gossip rounds.
        """

        graph: Literal["random", "exponential", "complete"] = "exponential"
        period: Positive = 1

    options: Options

    @classmethod
    def _features(cls, options: Any) -> ActiveFeatures:
        return super()._features(options) | {"remote_windows": False}  # see `MessageMemory`

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        self.graph = Graph(self.options.graph, context.size, self.run.seed)
        self._engine = ProgressEngine(context, self.group, exposes_memory=True)
        self._memory = open_parameter_memory(self._engine, parameters.length, parameters.dtype)
        self._tickets = Tickets(self._engine, everywhere=True)
        self._averaging: RunningTransfer[None] | None = None
        self._rounds = 0
        self._mirror = HostMirror(parameters)
        self._before = np.empty_like(self._mirror.values)  # the parameters of the current pass
        self._local = np.empty_like(self._before) if self._engine.is_threaded else self._before
        self._other = np.empty_like(self._before)
        self._rng = np.random.default_rng([self.run.seed, context.rank])
        self._steps = 0
        self._seen = 0

    @property
    def _master_copy_version(self) -> int | None:
        return self._mirror.assignments

    def load_values(self, whole: Any) -> None:
        self._mirror.assign(whole)
        self._put_own(self._mirror.values)

    def _put_own(self, values: Any) -> None:
        """Overwrite this rank's exposed parameters. Collective."""
        self.context.barrier()
        self._memory.fill(values)
        self.context.barrier()

    def _access_own(self, kind: MemoryAccess) -> None:
        run_local(self._memory.access(kind, self.context.rank, self._before))

    def begin_epoch(self, budget: int) -> None:
        self._tickets.open(budget)
        self._engine.open()

    def end_epoch(self) -> None:
        if self._must_cancel():
            self._tickets.cancel()
        self._engine.finish()

    def next_step(self) -> int | None:
        number = self._tickets.take()
        if number >= self._tickets.budget:
            return None
        self._seen = self._tickets.updates(self.context.rank)
        self._access_own(GET)
        self._mirror.assign(self._before)
        self._is_claimed = True
        return number

    def _describe_arithmetic(self) -> list[str]:
        return self._corrections.describe(self.optimizer, divides=False)

    def apply_gradients(self, lr: float, update: Update) -> None:
        self._require_claim()
        self._is_claimed = False
        update(lr * self._corrections.rate_factor(self.optimizer))
        np.subtract(self._mirror.download(), self._before, out=self._before)
        self._access_own(ADD)
        self.staleness[self._tickets.updates(self.context.rank) - self._seen] += 1
        self._steps += 1
        is_due = self._steps % self.options.period == 0 and self.context.size > 1
        if is_due and (self._averaging is None or self._averaging.is_done):
            self._rounds += 1
            self._averaging = self._engine.start(self._average(self._partner()))

    def _partner(self) -> int:
        rank, size = self.context.rank, self.context.size
        if self.graph.kind == "exponential":
            return (rank + (1 << self._rounds % self.graph.period)) % size
        return int((rank + self._rng.integers(1, size)) % size)

    def _average(self, partner: int) -> Transfer[None]:
        yield from self._memory.access(GET, partner, self._other)
        yield from self._memory.access(GET, self.context.rank, self._local)
        self._other -= self._local
        # Background averages often coincide. Two ranks that each moved half of their difference
        # would swap their parameters; with a third, the difference shrinks in either case.
        self._other *= self._other.dtype.type(1 / 3 if self._engine.is_threaded else 1 / 2)
        yield from self._memory.access(ADD, self.context.rank, self._other)
        np.negative(self._other, out=self._other)
        self._engine.start(self._tickets.add(UPDATES, 1, partner))
        yield from self._memory.access(ADD, partner, self._other)
        self.sent += 2 * self._other.nbytes

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return whether all ranks have equal parameters, which holds only after `synchronize`."""
        return synchronized

    def synchronize(self) -> StepScalars:
        """Replace every rank's parameters with the mean over all ranks."""
        self._engine.finish()
        self.context.barrier()
        self._access_own(GET)
        values = self._mirror.values
        values[...] = self._before
        all_reduce(values, comm=self.group, op="mean", name="parameters")
        self._mirror.upload()
        self._put_own(values)
        self.average_optimizers()
        return StepScalars()

    def report(self) -> dict[str, Any]:
        return super().report() | {"spectral_gap": self.graph.spectral_gap()}
