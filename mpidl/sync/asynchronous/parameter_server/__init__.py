"""Parameter servers: some ranks hold the parameters, the others compute gradients."""

from __future__ import annotations

import time
from typing import Any, Literal

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import all_reduce, broadcast
from mpidl.collectives.api import Window
from mpidl.collectives.schedule import block_range
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.options import NotNegative, NotNegativeNumber, Positive, Section
from mpidl.sync.asynchronous.parameter_server.protocol import GradientWorker, ShardServer
from mpidl.sync.asynchronous.strategy import AsynchronousStrategy, Update
from mpidl.sync.asynchronous.tickets import Tickets
from mpidl.sync.strategy import RunInfo, StepScalars


class ServerOptions(Section, frozen=True):
    """Options of parameter servers.

    Attributes:
        servers: Number of ranks that act as parameter servers; these are the highest ranks.
        staleness: Maximum number of steps that a worker may be ahead of the slowest.
    """

    servers: Positive = 1
    staleness: NotNegative | Literal["unbounded"] = "unbounded"

    @property
    def bound(self) -> int | None:
        """Return the staleness bound; None if unbounded."""
        return None if isinstance(self.staleness, str) else self.staleness


class ServerStrategy(AsynchronousStrategy):
    """Base class of strategies that shard the flat buffer over server ranks.

    Attributes:
        serves: Whether this rank is a server.
        ranges: Elements [start, stop) of the flat buffer that each server holds.
        own: The range that this rank holds; empty on a worker.
    """

    options: ServerOptions

    @classmethod
    def training_ranks(cls, options: Any, ranks: int) -> int:
        return int(ranks - options.servers)

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Also check that at least one rank is left as a worker."""
        super().check(options, run)
        if run.ranks and options.servers >= run.ranks:
            remedy = f"set servers to at most {run.ranks - 1}"
            raise ConfigError(
                f"{options.servers} parameter server(s) among {run.ranks} rank(s) leave no worker",
                setting="sync.servers",
                remedy=remedy if run.ranks > 1 else "start 2 ranks or more",
            )

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        servers = self.options.servers
        self.ranges = [block_range(index, servers, parameters.length) for index in range(servers)]
        self.serves = context.rank >= self.workers
        self.own = self.ranges[context.rank - self.workers] if self.serves else (0, 0)

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True only directly after `synchronize`."""
        return synchronized


class ParameterServer(ServerStrategy):
    """Workers send gradients to servers, which hold the parameters and the optimizer state.

    With staleness 0, the gradients of a round are averaged and applied once. Otherwise each is
    applied on arrival, with the learning rate divided by the number of workers. Stale gradients can
    be corrected by delay compensation (DC-ASGD: Zheng et al., 2017).

    Attributes:
        server: The server loop; None on workers.
        worker: The worker client; None on servers.
    """

    class Options(ServerOptions, frozen=True):
        """Options of parameter_server.

        Attributes:
            staleness: Maximum number of steps that a worker may be ahead of the slowest. 0 is
                synchronous and "unbounded" is fully asynchronous.
            delay_compensation: Strength of the correction of stale gradients (DC-ASGD). 0 disables
                it.
        """

        delay_compensation: NotNegativeNumber = 0.0

    options: Options
    host_only = False

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Also reject momentum schedules, and per-tensor optimizers on several servers."""
        super().check(options, run)
        if run.changes_momentum:
            raise ConfigError(
                "parameter_server does not support a schedule that changes the momentum",
                setting="optim.one_cycle",
                remedy="set optim.one_cycle.cycle_momentum = false, or another sync.strategy",
            )
        if options.servers > 1 and run.per_tensor:
            raise ConfigError(
                f"the optimizer {run.optimizer} needs whole parameter tensors, but with several "
                "parameter servers each has only a slice",
                setting="sync.servers",
                remedy='set servers = 1, strategy = "one_sided_server", or another optimizer',
            )

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        self.shard = shard = parameters.make_shard([self.own])
        self.server: ShardServer | None = None
        self.worker: GradientWorker | None = None
        if self.serves:
            bound, factor = self.options.bound, self.options.delay_compensation
            self.server = ShardServer(shard, self.group, self.workers, bound, factor)
            self.staleness = self.server.staleness
        else:
            self.worker = GradientWorker(parameters, self.group, self.workers, self.ranges)

    def load_values(self, whole: Any) -> None:
        self.parameters.values[...] = whole
        self.shard.values[...] = whole[slice(*self.own)]

    # --- an epoch ---
    def begin_epoch(self, budget: int) -> None:
        if self.server is not None:
            self.server.begin_epoch(budget)
        if self.worker is not None:
            self.worker.begin_epoch()

    def serve(self) -> None:
        if self.server is not None:
            assert self.optimizer is not None, "set before the first epoch"
            self.server.serve(self.optimizer)

    def next_step(self) -> int | None:
        return self.worker.next_step() if self.worker is not None else None

    def apply_gradients(self, lr: float, update: Update) -> None:
        if self.worker is not None:
            self.worker.push(lr)

    def end_epoch(self) -> None:
        if self.worker is not None:
            self.worker.end_epoch()

    def pause(self) -> None:
        """Let the other workers continue without waiting for this rank, until its next step."""
        if self.worker is not None:
            self.worker.pause()

    # --- consistency ---
    def synchronize(self) -> StepScalars:
        """Broadcast the servers' parameters to all ranks."""
        self.parameters.values[...] = self.gather_full(self.shard.values)
        return StepScalars()

    def gather_full(self, array: Array) -> Array:
        full: Array = self.parameters.ops.xp.zeros(self.parameters.length, self.parameters.dtype)
        full[slice(*self.own)] = array
        for root, (start, stop) in enumerate(self.ranges, self.workers):
            broadcast(full[start:stop], comm=self.group, root=root, name="parameters")
        return full

    def load_shard(self, whole: Any, array: Array) -> None:
        array[...] = self.parameters.ops.to_device(np.ascontiguousarray(whole[slice(*self.own)]))

    # --- figures ---
    def report_sent(self) -> int:
        return (self.server or self.worker).sent  # type: ignore[union-attr]

    def report(self) -> dict[str, Any]:
        applied = sum(self.server.clocks.applied.values()) if self.server is not None else 0
        everyone = self.context.allgather_object(
            (dict(self.staleness), applied, self.report_sent()), tuple[dict[int, int], int, int]
        )
        staleness, applied, _ = everyone[self.workers]  # every server sees the same gradients
        return {
            "sent_bytes": max(sent for _, _, sent in everyone),
            "staleness": dict(sorted(staleness.items())),
            "applied": applied,
        }


FINISHED = 1 << 40  # on the clock of a worker that has finished the epoch
POLL = 0.0002  # polling interval in seconds


class OneSidedParameterServer(ServerStrategy):
    """A parameter server that workers access by one-sided MPI; servers compute nothing.

    Each worker has a local optimizer. It reads the parameters, takes a step with the learning rate
    divided by the number of workers, and atomically adds the difference on the servers. Workers
    enforce the staleness bound themselves, using clocks stored on the first server.
    """

    uses_windows = True
    updates_in_step = True

    class Options(ServerOptions, frozen=True):
        """Options of one_sided_server.

        Attributes:
            staleness: Maximum number of steps that a worker may be ahead of the slowest: at least
                1, or "unbounded".
        """

        staleness: Positive | Literal["unbounded"] = "unbounded"  # type: ignore[assignment]

    options: Options

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        if self.serves:
            self.shard = parameters.make_shard([])  # no optimizer here
        start, stop = self.own
        self._memory = Window(self.group.comm, stop - start, parameters.dtype)
        self.tickets = Tickets(self.group.comm, self.workers, workers=self.workers)
        self._before = np.empty_like(parameters.values)
        self._clock = 0
        self._seen = 0

    def load_values(self, whole: Any) -> None:
        self.parameters.values[...] = whole
        self.context.barrier()
        if self.serves:
            self._memory.replace(self.context.rank, whole[slice(*self.own)])
        self.context.barrier()

    def _read(self) -> None:
        """Get the parameters from all servers."""
        values = self.parameters.ops.to_host(self.parameters.values)  # the same memory
        for server, (start, stop) in enumerate(self.ranges, self.workers):
            self._memory.get(server, values[start:stop])

    # --- an epoch ---
    def begin_epoch(self, budget: int) -> None:
        self._clock = 0
        self.tickets.open(budget)

    def serve(self) -> None:
        """Drive MPI progress until all workers have finished."""
        if self.serves:
            self._wait_for_all()

    def end_epoch(self) -> None:
        if not self.serves:
            self.tickets.advance(FINISHED)
            self._wait_for_all()

    def _wait_for_all(self) -> None:
        done = self.group.comm.Ibarrier()
        while not done.Test():
            time.sleep(POLL)

    def next_step(self) -> int | None:
        if self.serves:
            return None
        self._keep_the_bound()
        number = self.tickets.take()
        if number >= self.tickets.budget:
            return None
        self._seen = self.tickets.updates()
        self._read()
        self._before[...] = self.parameters.values
        return number

    def _keep_the_bound(self) -> None:
        """Wait while this worker is further ahead of the slowest than `staleness` allows."""
        bound = self.options.bound
        if bound is None:
            return
        with self.group.during("a slower worker", name="clocks"):
            while self._clock - self.tickets.slowest() > bound:
                time.sleep(POLL)

    def apply_gradients(self, lr: float, update: Update) -> None:
        update(lr / self.workers)
        self._before -= self.parameters.values
        self._before *= -1
        for server, (start, stop) in enumerate(self.ranges, self.workers):
            self._memory.accumulate(server, self._before[start:stop])
            self.sent += 2 * (stop - start) * self._before.itemsize
        self._clock += 1
        self.tickets.advance()
        self.staleness[self.tickets.count_update() - self._seen] += 1

    # --- consistency ---
    def synchronize(self) -> StepScalars:
        self.context.barrier()
        self._read()
        self.context.barrier()
        return StepScalars()

    def gather_full(self, array: Array) -> Array:
        """Return the mean of an optimizer buffer over the workers."""
        full = np.zeros(self.parameters.length, self.parameters.dtype)
        if not self.serves:
            full += array / self.workers
        all_reduce(full, comm=self.group, name="optimizer state")
        if not self.serves:
            array[...] = full  # as after a resume
        return full

    def load_shard(self, whole: Any, array: Array) -> None:
        if not self.serves:
            array[...] = whole


__all__ = ["OneSidedParameterServer", "ParameterServer"]
