"""Hogwild!: the ranks of a node change one set of parameters in shared memory, without locks."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.collectives import Group, all_reduce, broadcast
from mpidl.collectives.api import ENCRYPTED
from mpidl.collectives.shared import map_one_array
from mpidl.comm.context import Context
from mpidl.comm.protected import unencrypted_comm
from mpidl.comm.transport import is_device
from mpidl.nn import FlatParameters, WholeStorage
from mpidl.nn.rows import TableRows
from mpidl.optim import SGD
from mpidl.options import Positive, Section
from mpidl.sync.asynchronous.mirror import HostMirror
from mpidl.sync.asynchronous.node_average import DeferredAverage, repeat_when_due
from mpidl.sync.asynchronous.node_rows import ChangedRows
from mpidl.sync.asynchronous.progress import ProgressEngine, Transfer
from mpidl.sync.asynchronous.strategy import AsynchronousStrategy, Update
from mpidl.sync.asynchronous.tickets import Tickets
from mpidl.sync.conflicts import ActiveFeatures
from mpidl.sync.node_levels import split_leaders
from mpidl.sync.strategy import RunInfo, StepScalars

MIN_JUDGED_AVERAGES = 32  # fewer say little about the fraction that is skipped


class Hogwild(AsynchronousStrategy):
    """Lock-free SGD on parameters in a node's shared memory (Recht et al., 2011).

    Sparse updates rarely collide. Dense updates partly overwrite each other, which adds noise that
    grows with the number of ranks. Nodes claim steps from one budget, and are averaged
    periodically in the background. Without MPI thread support, each node has a fixed fraction of
    the steps, and averages block.

    Each rank has a local optimizer state. The learning rate is divided by the mean number of ranks
    per node, because the steps of a node's ranks add up, whereas nodes are averaged.

    A rank with a GPU reads the shared parameters before each step, updates its copy on the GPU,
    and adds the change to the shared parameters.
    """

    uses_windows = True
    updates_in_step = True
    host_only = False

    class Options(Section, frozen=True):
        """Options of hogwild.

        Attributes:
            sparse: Update only elements with a nonzero gradient (plain SGD only).
            average_every: Number of steps between parameter averages across nodes; 1 by default.
        """

        sparse: bool = False
        average_every: Positive | None = None

    options: Options

    @classmethod
    def _features(cls, options: Any) -> ActiveFeatures:
        return super()._features(options) | {
            "sparse_hogwild": options.sparse,
            "remote_windows": False,
            "shared_windows": True,
        }

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        self.node: Any = self.group.node_comm
        self._interval = self.options.average_every or 1
        self.leads = self.node.Get_rank() == 0
        self.leaders = split_leaders(self.group) if self.group.node_count > 1 else None
        self._engine = ProgressEngine(context, self.group)
        self._node_counters = Tickets(self._engine, node=self.node)
        self._tickets = Tickets(self._engine) if self._engine.is_threaded else self._node_counters
        self._sharers: int = self._tickets.comm.Get_size()  # ranks that claim from one budget
        node = unencrypted_comm(self.node, "one-sided access to memory", ENCRYPTED)
        # Not a window, because the model and the user's views of it outlive the strategy.
        self._shared = map_one_array(node, parameters.length, parameters.dtype)
        self._mirror = HostMirror(parameters)
        if self.leads:
            self._shared[...] = self._mirror.download()
        self.node.Barrier()
        # The parameters that the GPU's current step has started from
        self._before = self._shared.copy() if self._mirror.is_copy else None
        if self._before is None:
            parameters.use(WholeStorage(self._shared, parameters.message))
        has_remote_rows = parameters.tables and self.group.node_count > 1
        self._changed = ChangedRows(parameters, self.node) if has_remote_rows else None
        self._rounds = 0  # blocking averages in this epoch
        self._round_limit = 0
        self._has_ended = False
        self._seen = 0
        self._is_in_burst = False
        self._average = DeferredAverage(self._shared)
        self._done_averages = self._due_averages = 0  # in the background, in all epochs
        self._has_warned = False

    def start(self) -> None:
        start = self._mirror.download().copy()
        broadcast(start, comm=self.group, name="parameters")
        self.load_values(start)

    @property
    def _master_copy_version(self) -> int | None:
        return self._mirror.assignments if self._mirror.is_copy else None

    def load_values(self, whole: Any) -> None:
        if self.leads:
            self._shared[...] = self._to_host(whole)
        self.node.Barrier()
        self._read_shared()

    def _to_host(self, array: Any) -> Any:
        return self.parameters.ops.to_host(array) if is_device(array) else array

    def _read_shared(self) -> None:
        """Copy the shared parameters to this rank's GPU, if it has one."""
        if self._before is not None:
            self._before[...] = self._shared
            self._mirror.assign(self._before)

    def _write_shared(self) -> None:
        """Add the change of this rank's GPU to the shared parameters, without locking."""
        if self._before is None:
            return
        values = self._mirror.download()
        change = np.subtract(values, self._before, out=self._before)
        np.add(self._shared, change, out=self._shared, where=not self.options.sparse or change != 0)
        self._before[...] = values

    def begin_epoch(self, budget: int) -> None:
        self._tickets.open(budget * self._sharers // self.workers)
        self._engine.open()
        self._has_ended = False
        self._rounds = 0
        if self.leaders is None:
            return
        if not self._engine.is_threaded:
            self._round_limit = budget // self.workers // self._interval
            return
        averages = repeat_when_due(
            self._average_nodes,
            self.leaders,
            due=lambda: self._averages_due(self._tickets.taken()),
            has_ended=lambda: self._has_ended,
        )
        self._engine.start(averages)

    def next_step(self) -> int | None:
        number = self._tickets.take()
        self._average_blocking(min(self._averages_due(number), self._round_limit))
        if number >= self._tickets.budget:
            return None
        self._seen = self._node_counters.updates()
        self._read_shared()
        self._is_claimed = True
        return number * self.workers // self._sharers

    def _begin_burst(self, length: int) -> range:
        """Claim up to `length` steps at once, on the CPUs of one node."""
        first = self._tickets.claim(length)
        self._seen = self._node_counters.updates()
        self._is_in_burst = True
        return range(first, min(first + length, self._tickets.budget))

    def _end_burst(self, steps: int) -> None:
        """Count the updates of a burst, each with the mean staleness."""
        self._is_in_burst = False
        if steps:
            others = self._node_counters.count_update(by=steps) - self._seen
            self.staleness[round(others / steps)] += steps

    def _describe_arithmetic(self) -> list[str]:
        return self._corrections.describe(self.optimizer, divides=True, nodes=self.group.node_count)

    def apply_gradients(self, lr: float, update: Update) -> None:
        if self.group.node_count > 1:  # only claimed steps lead to averages between the nodes
            self._require_claim()
        nodes = self._corrections.node_factor(self.group.node_count)
        rate = lr * self._corrections.rate_factor(self.optimizer) * nodes / self.workers
        if self.options.sparse:
            self._apply_nonzero(rate)
        else:
            self.parameters.tables.rate_divisor = lr / rate if rate else 1.0
            update(rate)
        self._write_shared()
        self._average.apply()
        if self._changed is not None:
            self._changed.mark()
        if self._is_in_burst:
            return
        self.staleness[self._node_counters.count_update() - self._seen] += 1
        if not self._is_claimed:
            self._read_shared()  # for a loop that does not call `next_step`
        self._is_claimed = False

    def _apply_nonzero(self, rate: float) -> None:
        """Take a step of plain SGD that writes only to elements with a gradient."""
        parameters = self.parameters
        values = parameters.values
        for start, stop in parameters.tables.dense_ranges:
            parameters.ops.sparse_sgd(values[start:stop], parameters.gradients[start:stop], rate)
        for name, rows in parameters.tables.gradients.items():
            change = TableRows(rows.ids, rows.values * -rate)
            change.add_to(parameters.tables.view(name, values), parameters.ops)

    def add(self, indices: NDArray[np.integer[Any]], values: NDArray[Any]) -> None:
        """Add `values` to the flat buffer at `indices`, without locking.

        This is the paper's sparse update, for custom training loops. It does not count as a step.
        """
        self._shared[self._to_host(indices)] += self._to_host(values)

    def end_epoch(self) -> None:
        """End the epoch. Between nodes, also complete the averages that other nodes expect."""
        if self._must_cancel():
            self._tickets.cancel()
        self._has_ended = True
        self._average_blocking(self._round_limit)
        self._engine.finish()
        self._average.apply()
        if self.leaders is not None and self._engine.is_threaded:
            self._due_averages += self._averages_due(self._tickets.budget)
            self._warn_if_skipping()

    @property
    def _skipped_fraction(self) -> float:
        if not self._due_averages:
            return 0.0
        return max(1 - self._done_averages / self._due_averages, 0.0)

    def _warn_if_skipping(self) -> None:
        if self._has_warned or self._due_averages < MIN_JUDGED_AVERAGES:
            return
        if self._skipped_fraction > 0.5 and self.context.is_root:
            self._has_warned = True
            logger.warning(
                f"hogwild has skipped {self._skipped_fraction:.0%} of the averages between nodes, "
                "because each takes several steps; the loss may stay higher than with "
                'sync.strategy = "allreduce". A larger batch gives them more time'
            )

    def _averages_due(self, steps: int) -> int:
        return steps // (self._interval * self._sharers)

    def _average_blocking(self, rounds: int) -> None:
        """Average the nodes until this epoch has had `rounds` blocking averages."""
        while self._rounds < rounds:
            self._rounds += 1
            self._engine.run(self._average_nodes(), "the parameters of other nodes")
            self._average.apply()

    def _average_nodes(self) -> Transfer[None]:
        assert self.leaders is not None
        values = self._shared
        for start, stop in self.parameters.tables.dense_ranges:
            yield from self._average.run(start, stop, self.leaders)
            self.count_all_reduce(values[start:stop], self.leaders)
        yield from self._average_rows(self.leaders)
        self._done_averages += 1

    def _average_rows(self, leaders: Group) -> Transfer[None]:
        if self._changed is not None:
            is_adaptive = not isinstance(self.optimizer, SGD)
            self.sent += yield from self._changed.average(leaders, is_adaptive=is_adaptive)

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True only directly after `synchronize`."""
        return synchronized

    def synchronize(self) -> StepScalars:
        self.context.barrier()
        if self.leaders is not None:
            self._engine.run(self._average_rows(self.leaders), "the rows of other nodes")
            all_reduce(self._shared, comm=self.leaders, op="mean", name="parameters of nodes")
        self.average_optimizers()
        self.context.barrier()
        self._read_shared()
        return StepScalars()

    def report(self) -> dict[str, Any]:
        report = super().report()
        if self.group.node_count > 1:
            local = self.sent, self._skipped_fraction
            sent, skipped = self.context.bcast_object(local, tuple[int, float])
            report |= {"link_bytes": sent, "skipped_averages": skipped}
        return report
