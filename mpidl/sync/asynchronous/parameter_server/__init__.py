"""Parameter servers: some ranks hold the parameters, the others compute gradients."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Literal

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce, broadcast
from mpidl.collectives.schedule import block_range
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.optim import RunState
from mpidl.options import NotNegative, NotNegativeNumber, Place, Positive, Section
from mpidl.sync.asynchronous.memory import GET, open_parameter_memory
from mpidl.sync.asynchronous.mirror import HostMirror
from mpidl.sync.asynchronous.parameter_server.layout import (
    ServerLayout,
    narrow_optimizer,
    narrow_shard,
    pair_slices,
)
from mpidl.sync.asynchronous.parameter_server.one_sided import OneSidedWorker, await_update
from mpidl.sync.asynchronous.parameter_server.protocol import GradientWorker, ShardServer
from mpidl.sync.asynchronous.parameter_server.rows import RowClient, RowServer
from mpidl.sync.asynchronous.progress import ProgressEngine, run_local
from mpidl.sync.asynchronous.strategy import AsynchronousStrategy, Update
from mpidl.sync.asynchronous.tickets import Tickets
from mpidl.sync.conflicts import ActiveFeatures
from mpidl.sync.strategy import RunInfo, StepScalars


class ServerOptions(Section, frozen=True):
    """Options of parameter servers.

    Attributes:
        servers: Number of ranks that act as parameter servers; these are the highest ranks.
        staleness: Maximum number of steps that a worker may be ahead of the slowest.
        overlap: Push and pull during the next pass. This adds one step of staleness.
    """

    servers: Positive = 1
    staleness: NotNegative | Literal["unbounded"] = "unbounded"
    overlap: bool = False

    @classmethod
    def read_values(cls, tree: Mapping[str, Any], place: Place) -> dict[str, Any]:
        """Ignore the values of all-reduce's `overlap`, which stored settings may contain."""
        overlap = tree.get("overlap")
        if overlap in ("thread", "layers"):
            place.note(f"sync.overlap = {overlap!r} has no effect on servers: set it to true")
        if overlap in ("auto", "off", "thread", "layers"):
            tree = {**tree, "overlap": False}
        return super().read_values(tree, place)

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
    host_only = False

    @classmethod
    def training_ranks(cls, options: Any, ranks: int) -> int:
        return int(ranks - options.servers)

    def _describe_arithmetic(self) -> list[str]:
        if isinstance(self, ParameterServer) and self.options.bound == 0:  # it averages
            return []
        return self._corrections.describe(self.optimizer, divides=True, looks_ahead=True)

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
        self._engine = ProgressEngine(
            context, self.group, overlap=self.options.overlap, exposes_memory=self.uses_windows
        )
        self._overlaps = self.options.overlap and self._engine.is_threaded
        self._corrections.overlap = self._overlaps

    def _follow_steps(self) -> Callable[[int], None]:
        """Return a function that advances a server's phase, given the gradients of this epoch.

        A server runs no step, so the flight recorder and simulated faults would otherwise stay at
        the step in whose phase "reduce" a run has begun to serve.
        """
        phase, first = phases.current()

        def advance(gradients: int) -> None:
            if self._on_served_gradient is not None:
                self._on_served_gradient(gradients)
            elif phase == "reduce" and gradients:
                phases.enter("update", first + (gradients - 1) // self.workers)
                phases.enter("reduce")

        return advance

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True only directly after `synchronize`."""
        return synchronized


class ParameterServer(ServerStrategy):
    """Workers send gradients to servers, which hold the parameters and the optimizer state.

    With staleness 0, the gradients of a round are weighted by their samples, clipped and applied
    once. Otherwise each is applied on arrival, with the learning rate divided by the number of
    workers, and with a separate momentum for each worker. Delay compensation (DC-ASGD: Zheng et
    al., 2017) is optional.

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

    @classmethod
    def _features(cls, options: Any) -> ActiveFeatures:
        return super()._features(options) | {
            "optimizing_server": True,
            "server_overlap": options.overlap,
            "no_staleness": options.bound == 0,
            "several_servers": options.servers > 1,
        }

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        servers = self.options.servers
        self._layouts = [ServerLayout.of(parameters, index, servers) for index in range(servers)]
        layout = self._layouts[context.rank - self.workers] if self.serves else ServerLayout([], [])
        self._slices = pair_slices(layout.pieces)
        self.shard = shard = parameters.make_shard(layout.pieces)
        self._table_counts: Counter[str] = Counter()
        if tables := parameters.tables:
            self.partition = layout.pieces  # checkpoints then gather no optimizer state
        self._master_copy_loads = 0
        self.server: ShardServer | None = None
        self.worker: GradientWorker | None = None
        if self.serves:
            bound, factor = self.options.bound, self.options.delay_compensation
            dense = narrow_shard(shard, 0, layout.dense_length) if tables else shard
            self.server = ShardServer(dense, self._engine, self._corrections, bound, factor)
            self.staleness = self.server.staleness
            if tables:
                self.server.rows = RowServer(tables, shard, self.group, self._table_counts)
        else:
            self.worker = GradientWorker(
                parameters, self._engine, self.workers, self._layouts, self._overlaps
            )
            if tables:
                ranks = range(self.workers, context.size)
                self.worker.rows = RowClient(parameters, self._engine, ranks)
                tables.fetch = self.worker.rows.fetch
        self.is_bulk_synchronous = self.options.bound == 0
        self.sums = StepScalars(count=1)  # of this worker's step; the caller may set it
        if self.is_bulk_synchronous and servers > 1:
            comm = self.group.comm.Split(int(self.serves), context.rank)
            if self.server is not None:
                self.server.servers = free_with_run(Group(comm, name="servers"))
            comm.Free()

    @property
    def _master_copy_version(self) -> int | None:
        return self._master_copy_loads

    def load_values(self, whole: Any) -> None:
        self._master_copy_loads += 1
        self.parameters.values[...] = whole
        for flat, packed in self._slices:
            self.shard.values[packed] = whole[flat]

    # --- an epoch ---
    def begin_epoch(self, budget: int) -> None:
        self.context.barrier()  # or a fast worker's requests could count for the previous epoch
        if self.server is not None:
            self.server.begin_epoch(budget)
        if self.worker is not None:
            self.worker.begin_epoch()

    def serve(self) -> None:
        if self.server is not None:
            assert self.optimizer is not None, "set before the first epoch"
            dense = self.optimizer
            if self.server.rows is not None:
                self.server.rows.attach(self.optimizer)
                dense = narrow_optimizer(self.optimizer, self.server.shard, 0)
            self.server.serve(dense, self._follow_steps(), self._must_cancel)
            self.optimizer.count = dense.count

    def next_step(self) -> int | None:
        self._master_copy_loads += 1
        number = None
        if self.worker is not None:
            number = self.worker.next_step()
        self._is_claimed = number is not None
        return number

    def apply_gradients(self, lr: float, update: Update) -> None:
        self._require_claim()  # each push claims a further step
        if self.worker is not None:
            self.worker.push(lr, self.sums if self.is_bulk_synchronous else None)

    def end_epoch(self) -> None:
        self._is_claimed = False
        if self.worker is not None:
            self.worker.end_epoch(cancels=self._must_cancel())

    def pause(self) -> None:
        """Let the other workers continue without waiting for this rank, until its next step."""
        if self.worker is not None:
            self.worker.pause()

    # --- consistency ---
    def synchronize(self) -> StepScalars:
        """Broadcast the servers' parameters to all ranks."""
        self._master_copy_loads += 1
        self._gather(self.shard.values, self.parameters.values)
        return StepScalars()

    def gather_full(self, array: Array) -> Array:
        full: Array = self.parameters.ops.xp.zeros(self.parameters.length, self.parameters.dtype)
        self._gather(array, full)
        return full

    def _gather(self, array: Array, full: Array) -> None:
        for flat, packed in self._slices:
            full[flat] = array[packed]
        for root, layout in enumerate(self._layouts, self.workers):
            for start, stop in layout.pieces:
                broadcast(full[start:stop], comm=self.group, root=root, name="parameters")

    def load_shard(self, whole: Any, array: Array) -> None:
        for flat, packed in self._slices:
            array[packed] = self.parameters.ops.to_device(np.ascontiguousarray(whole[flat]))

    def meet(self, scalars: StepScalars) -> StepScalars:
        """Also give all ranks the servers' update counts: any rank may serve after a resume."""
        local = self.optimizer.count if self.optimizer else 0, dict(self._table_counts)
        count, tables = self.context.bcast_object(local, tuple[int, dict[str, int]], self.workers)
        self._table_counts |= Counter(tables)
        if self.optimizer is not None:
            self.optimizer.count = count
        return super().meet(scalars)

    def state(self) -> RunState:
        state = super().state()
        for name, slot in self.parameters.tables.slots.items():
            state.shared[f"table_updates:{slot.start}"] = np.array(
                [self._table_counts[name]], float
            )
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        count = self.optimizer.count if self.optimizer else 0
        for name, slot in self.parameters.tables.slots.items():
            self._table_counts[name] = int(state.take_number(f"table_updates:{slot.start}", count))

    # --- figures ---
    def report_sent(self) -> int:
        role = self.server or self.worker
        assert role is not None
        return role.sent + (role.rows.sent if role.rows is not None else 0)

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


class OneSidedParameterServer(ServerStrategy):
    """A parameter server that workers access one-sidedly; servers run no optimizer.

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
        if self.serves:
            self.shard = parameters.make_shard([])  # no optimizer here
        start, stop = self.own
        self._memory = open_parameter_memory(self._engine, stop - start, parameters.dtype)
        self.tickets = Tickets(self._engine, self.workers, workers=self.workers)
        self._mirror = HostMirror(parameters)
        self._worker = OneSidedWorker(
            self._mirror.values,
            self._engine,
            self._memory,
            self.tickets,
            self.ranges,
            self.options.bound,
            self._overlaps,
            self.staleness,
        )

    @property
    def _master_copy_version(self) -> int | None:
        return self._mirror.assignments

    def load_values(self, whole: Any) -> None:
        self._mirror.assign(whole)
        self.context.barrier()
        if self.serves:
            self._memory.fill(self._mirror.values[slice(*self.own)])
        self.context.barrier()

    # --- an epoch ---
    def begin_epoch(self, budget: int) -> None:
        self.tickets.open(budget)
        self._engine.open()

    def serve(self) -> None:
        """Answer the workers' accesses until all workers have finished."""
        is_serving = self.serves
        advance = self._follow_steps()
        while is_serving:  # each update restarts the watchdog's timeout
            if self._must_cancel():
                self.tickets.cancel()
            waiting = await_update(self.tickets)
            is_serving = self._engine.run(waiting, "updates from the workers")
            advance(min(self.tickets.taken(), self.tickets.budget))

    def end_epoch(self) -> None:
        self._is_claimed = False
        if not self.serves:
            if self._must_cancel():
                self.tickets.cancel()
            self._worker.end_epoch()
            self._mirror.upload()
        self._engine.finish()

    def next_step(self) -> int | None:
        number = None if self.serves else self._worker.next_step()
        self._is_claimed = number is not None
        if number is not None:
            self._mirror.upload()
        return number

    def apply_gradients(self, lr: float, update: Update) -> None:
        self._require_claim()
        self._is_claimed = False
        update(lr * self._corrections.rate_factor(self.optimizer) / self.workers)
        self._mirror.download()
        self._worker.push(self._corrections.look_ahead(self.optimizer))
        self.sent += 2 * self.parameters.values.nbytes

    # --- consistency ---
    def synchronize(self) -> StepScalars:
        self.context.barrier()
        values = self._worker.values
        if self.serves:
            run_local(self._memory.access(GET, self.context.rank, values[slice(*self.own)]))
        for root, (start, stop) in enumerate(self.ranges, self.workers):
            broadcast(values[start:stop], comm=self.group, root=root, name="parameters")
        self._mirror.upload()
        return StepScalars()

    def gather_full(self, array: Array) -> Array:
        """Return the mean of an optimizer buffer over the workers."""
        full: Array = self.parameters.ops.xp.zeros(self.parameters.length, self.parameters.dtype)
        if not self.serves:
            full += array / self.workers
        all_reduce(full, comm=self.group, name="optimizer state")
        if not self.serves:
            array[...] = full  # as after a resume
        return full

    def load_shard(self, whole: Any, array: Array) -> None:
        if not self.serves:
            super().load_shard(whole, array)


__all__ = ["OneSidedParameterServer", "ParameterServer"]
