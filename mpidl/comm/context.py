"""The ranks of a job: placement, threads, and how all ranks stop together when one fails."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, overload

from mpidl.comm import mpi, objects
from mpidl.comm.channels import CHANNELS
from mpidl.comm.monitoring.activity import Activity, watched
from mpidl.comm.objects import ErrorRecord
from mpidl.comm.startup import allocation, binding, launcher
from mpidl.comm.startup.arrival import meet
from mpidl.comm.startup.binding import Cores
from mpidl.comm.startup.own_environment import hold_environment
from mpidl.comm.startup.patience import ABORT_LIMIT, ends_process, set_limit
from mpidl.environment import CHANNEL
from mpidl.errors import ConfigError, MpidlError, SecurityError, notice, print_traceback, wrap
from mpidl.former import with_former_names

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes
    from numpy.typing import NDArray

T = TypeVar("T")
HEAD_START = 2.0  # seconds in which all ranks come to their end with an error that all have
# One per process, as MPI itself: it can be initialized once, and the except hook needs to find it.
_context: Context | None = None


@with_former_names
@dataclass(frozen=True)
class Context:
    """One rank's view of the job.

    Attributes:
        comm: A private clone of the communicator mpidl was started with.
        rank: Rank of this process in `comm`.
        local_rank: Rank of this process among those of its node.
        local_size: Number of ranks on this node.
        node: Index of this rank's node.
        threads: Number of threads that BLAS and kernels of this rank use.
        cores: Cores of the rank that may use the smallest part of its share, of all ranks of the
            job.
        thread_level: The level of thread support that MPI has granted.
        channel: What is encrypted: "off", "nodes" or "all".
    """

    comm: MPITypes.Intracomm
    rank: int
    size: int
    local_rank: int
    local_size: int
    node: int
    nodes: int
    threads: int
    cores: Cores
    thread_level: int
    channel: str = "off"

    @property
    def is_root(self) -> bool:
        """Whether this is rank 0, which prints and writes files."""
        return self.rank == 0

    @property
    def threads_allowed(self) -> bool:
        """Whether several threads of this process may call MPI at once."""
        return bool(self.thread_level >= mpi.load().THREAD_MULTIPLE)

    def select(self, color: int) -> Context:
        """The ranks that give the same color, in order. Collective."""
        comm: Any = self.comm.Split(color, self.rank)
        return replace(self, comm=comm, rank=comm.Get_rank(), size=comm.Get_size())

    def alone(self) -> Context:
        """This rank by itself, for what others may not do at the same time. Not collective."""
        return replace(self, comm=mpi.load().COMM_SELF, rank=0, size=1, channel="off")

    def barrier(self) -> None:
        """Wait for all ranks."""
        self.comm.Barrier()

    def bcast_object(self, value: Any, kind: type[T], root: int = 0) -> T:
        """`value` of rank `root`, of type `kind`, on every rank (see `mpidl.comm.objects`)."""
        return objects.bcast(self.comm, value, kind, root)

    def allgather_object(self, value: Any, kind: type[T]) -> list[T]:
        """The values of all ranks, each of type `kind`, in rank order, on every rank."""
        return objects.allgather(self.comm, value, kind)

    def join_arrays(self, arrays: dict[str, NDArray[Any]]) -> None:
        """Put the arrays (n,) of all ranks behind one another, in place of the own. Collective."""
        objects.join_arrays(self.comm, arrays)

    def raise_on_all(self, error: Exception | None, activity: str) -> None:
        """Raise on every rank if any rank passes an error. Collective.

        Args:
            activity: What was going on ("reading shards"), for errors that do not say so.

        Raises:
            MpidlError: The error of the lowest failing rank.
        """
        first = objects.smallest(self.comm, self.size if error is None else self.rank)
        if first == self.size:
            return
        if error is not None and not isinstance(error, (MpidlError, OSError, MemoryError)):
            traceback.print_exception(error)
        record = None
        if error is not None:
            record = ErrorRecord.of(_shared_error(wrap(error, activity), self.rank))
        raise self.bcast_object(record, ErrorRecord, root=first).error() from error

    @contextmanager
    def fail_together(self, activity: str) -> Iterator[None]:
        """Collective block: an exception of one rank inside is raised on all ranks at its end.

        The block itself must not wait for other ranks.

        Args:
            activity: What was going on, as in `raise_on_all`.
        """
        error: Exception | None = None
        try:
            yield
        except Exception as caught:
            error = caught
        self.raise_on_all(error, activity)

    @overload
    def on_root(self, function: Callable[[], object], activity: str) -> None: ...

    @overload
    def on_root(self, function: Callable[[], T], activity: str, kind: Any) -> T: ...

    def on_root(self, function: Callable[[], Any], activity: str, kind: Any = None) -> Any:
        """Run `function` on rank 0 only; its error reaches every rank.

        Args:
            function: Function that rank 0 calls without arguments.
            activity: What was going on, as in `raise_on_all`.
            kind: The type of its result; None: the result does not travel.

        Returns:
            The result, on every rank.
        """
        result: Any = None
        with self.fail_together(activity):
            if self.is_root:
                result = function()
        return None if kind is None else self.bcast_object(result, kind)

    def abort(self, status: int = 1) -> NoReturn:
        """End the whole job immediately; for errors that the other ranks cannot know of."""
        sys.stdout.flush()
        sys.stderr.flush()
        self.comm.Abort(status)
        os._exit(status)


def _shared_error(error: MpidlError, rank: int) -> MpidlError:
    """A copy of `error` for all ranks, which names the rank that raised it."""
    shared = error.replace(agreed=True)
    return shared if error.where.startswith("rank ") else shared.with_rank(rank)


def current() -> Context | None:
    """The context of this process if `init` has been called."""
    return _context


def init(comm: MPITypes.Intracomm | None = None, *, patience: float | None = None) -> Context:
    """Initialize MPI once and describe this rank. Collective at the first call.

    Processor cores and BLAS threads are divided among the ranks of a node (see
    mpidl.comm.startup.binding). Later calls without `comm` return the context of the first one, and
    wait for nobody.

    Args:
        comm: Used, as a clone, instead of COMM_WORLD: a part of the ranks.
        patience: Seconds after which the ranks that wait name those that have not come; after ten
            times as many the job ends. 0: never; None: MPIDL_WATCHDOG or 300.

    Raises:
        ConfigError: `comm` is no communicator, or does not have this rank.
    """
    global _context
    hold_environment()
    if _context is not None and comm is None:
        return _context
    context = _make_context(comm, patience)
    if CHANNEL.value != CHANNEL.default:
        # before any value of the job travels
        context = CHANNELS["tls-like"].from_environment().open(context)
    if context.is_root and (problem := context.cores.problem()):
        notice(str(problem))
    is_first_and_single = _context is None and mpi.load().COMM_WORLD.Get_size() == 1
    if is_first_and_single and (warning := allocation.missing_launcher_warning()):
        notice(warning, "warning", framed=True)
    if _context is None or comm is None:
        _context = context
        if mpi.load().COMM_WORLD.Get_size() > 1:
            sys.excepthook = _abort_job
    return context


def single_rank() -> Context:
    """Return a context of this process alone, for work that other ranks need not take part in.

    Unlike `init(COMM_SELF)`, it neither becomes the context of the job nor binds the process to
    cores, so a later `init` still finds all ranks and all their cores.
    """
    if _context is not None:
        return _context.alone()
    hold_environment()
    MPI = mpi.initialize(set_limit(None))
    cores, threads = binding.bind(0, [binding.allowed_cores()], pin=False)
    return Context(
        comm=MPI.COMM_SELF,
        rank=0,
        size=1,
        local_rank=0,
        local_size=1,
        node=0,
        nodes=1,
        threads=threads,
        cores=cores,
        thread_level=MPI.Query_thread(),
    )


def renew(comm: MPITypes.Intracomm) -> Context:
    """Describe the ranks that are left, also for those who call `init` later. Collective.

    Args:
        comm: Communicator of the ranks that are left; it is cloned.
    """
    global _context
    _context = _make_context(comm)
    return _context


def protect(context: Context, comm: Any, channel: str) -> Context:
    """The same ranks with another communicator, also for those who call `init` later.

    Args:
        comm: Communicator that protects their messages.
        channel: Which messages are protected, as in `Context.channel`.
    """
    global _context
    protected = replace(context, comm=comm, channel=channel)
    if _context is context:
        _context = protected
    return protected


def _make_context(comm: MPITypes.Intracomm | None, patience: float | None = None) -> Context:
    limit = set_limit(patience)
    MPI = mpi.initialize(limit)
    launcher.check(MPI.COMM_WORLD.Get_size(), MPI.Get_library_version())
    given = MPI.COMM_WORLD if comm is None else comm
    _check_usable(given)
    meet(given, limit)
    own = given.Clone()
    own = watched(own, Activity(own, "job"))
    node_comm = own.Split_type(MPI.COMM_TYPE_SHARED, own.Get_rank())
    allowed = objects.allgather(node_comm, binding.allowed_cores(), tuple[int, ...])
    cores, threads = binding.bind(node_comm.Get_rank(), allowed)
    mine = node_comm.Get_rank() == 0, cores, CHANNEL.value
    ranks = objects.allgather(own, mine, tuple[bool, Cores, str])
    _check_channels([channel for _, _, channel in ranks])
    leaders = [rank for rank, (leads, _, _) in enumerate(ranks) if leads]
    context = Context(
        comm=own,
        rank=own.Get_rank(),
        size=own.Get_size(),
        local_rank=node_comm.Get_rank(),
        local_size=node_comm.Get_size(),
        node=leaders.index(objects.bcast(node_comm, own.Get_rank(), int)),
        nodes=len(leaders),
        threads=threads,
        cores=min((cores for _, cores, _ in ranks), key=lambda cores: cores.used / cores.allotted),
        thread_level=MPI.Query_thread(),
    )
    node_comm.Free()
    return context


def _check_usable(comm: Any) -> None:
    """Refuse what is no communicator, or one without this rank."""
    MPI = mpi.load()
    if isinstance(comm, MPI.Intracomm) and comm != MPI.COMM_NULL:
        return
    none = isinstance(comm, MPI.Comm) and comm == MPI.COMM_NULL
    raise ConfigError(
        "this rank is not in the communicator" if none else f"{comm!r} is no communicator of ranks",
        where="init(comm)",
        remedy="call init only on the ranks that take part"
        if none
        else "pass one of mpi4py, such as COMM_WORLD.Split(color)",
    )


def _check_channels(channels: list[str]) -> None:
    """Refuse ranks that would encrypt differently: they would wait for each other for ever."""
    for rank, channel in enumerate(channels):
        if channel != channels[0]:
            raise SecurityError(
                f"rank 0 has {CHANNEL.name}={channels[0]}, rank {rank} has {channel}",
                where=CHANNEL.name,
                remedy="give all ranks the same environment (Open MPI: mpirun -x; SLURM: --export)",
                agreed=True,
            )


def _abort_job(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """End all ranks after an uncaught exception on one: the others would wait for it forever.

    Where all of them raise the same error, they end in order: launchers have less to say then.
    """
    agreed = isinstance(error, MpidlError) and error.agreed
    prints = not agreed or _context is None or _context.is_root  # rank 0 what all ranks raise
    if prints:
        print_traceback(error)
    if _context is None:
        return
    sys.stdout.flush()
    sys.stderr.flush()
    if agreed and mpi.all_end(HEAD_START):
        with ends_process(ABORT_LIMIT):
            mpi.finalize()
        os._exit(1)  # as `abort` does: nothing of the program runs any more
    if not prints:  # rank 0 may have caught it
        print_traceback(error)
    _context.abort(1)
