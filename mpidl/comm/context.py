"""The ranks of a job: placement, threads, and how all ranks stop together when one fails."""

from __future__ import annotations

import fcntl
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, overload

import numpy as np

from mpidl.comm import binding, launcher, mpi, objects
from mpidl.comm.binding import Cores
from mpidl.comm.monitoring.activity import Activity, watched
from mpidl.comm.mpi import ABORT_LIMIT, PATIENCE, ends_process, say_waiting, set_limit
from mpidl.comm.objects import ErrorRecord
from mpidl.comm.protected import CHANNELS
from mpidl.environment import CHANNEL
from mpidl.errors import LOST, ConfigError, MpidlError, SecurityError, wrap
from mpidl.former import with_former_names
from mpidl.log import logger, print_traceback

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes
    from numpy.typing import NDArray


@cache
def hold_environment(prefix: str = sys.prefix) -> None:
    """Share the lock on the copy that this process runs from, if it is one, until it ends.

    Args:
        prefix: Folder of the Python environment (`sys.prefix`).
    """
    with suppress(OSError):  # no copy
        using = os.open(f"{Path(prefix).parent}.use", os.O_RDWR | os.O_CLOEXEC)
        fcntl.flock(using, fcntl.LOCK_SH)


CALLERS = 2  # ranks that know of all others
PAUSE = 0.005  # seconds between two looks
NAMED = 20  # ranks in a message


class _Meeting:
    """Who has come, by collectives that are begun and not waited for.

    The first two ranks get a byte of each rank as it comes, and each rank one of them.
    """

    def __init__(self, comm: MPITypes.Intracomm) -> None:
        MPI, size, rank = mpi.load(), comm.Get_size(), comm.Get_rank()
        layout = [1] * size, list(range(size)), MPI.BYTE
        self.rank = rank
        self._one, self._came = np.ones(size, np.uint8), np.zeros(size, np.uint8)
        self._called = np.zeros((CALLERS, 1), np.uint8)
        self._requests = []
        for caller in range(min(CALLERS, size)):
            calling = (self._one, *layout) if rank == caller else None
            told = (self._came, *layout) if rank == caller else None
            self._requests += [
                comm.Iscatterv(calling, self._called[caller], root=caller),
                comm.Igatherv(self._one[:1], told, root=caller),
            ]
        self._requests.append(comm.Ibarrier())

    def is_complete(self) -> bool:
        """Whether all ranks have come."""
        return bool(mpi.load().Request.Testall(self._requests))

    @property
    def missing(self) -> list[int]:
        """Who has not come, as far as this rank knows."""
        known = self._came if self.rank < CALLERS else self._called
        return [int(rank) for rank in np.flatnonzero(known == 0)]

    @property
    def knows_best(self) -> bool:
        """Whether no rank has come that knows more."""
        return not self._called[: min(self.rank, CALLERS)].any()


def meet(comm: MPITypes.Intracomm, limit: float) -> None:
    """Return once all ranks have come.

    Args:
        limit: Seconds after which it is said who has not come; after `PATIENCE` times as many the
            job ends. 0: never.
    """
    if comm.Get_size() == 1 or not limit:
        return
    meeting, begun, said = _Meeting(comm), time.monotonic(), False
    while not meeting.is_complete():
        waited = time.monotonic() - begun
        if waited > limit and not said:
            said = True
            if meeting.knows_best and meeting.rank <= CALLERS:
                _say_missing(comm, meeting.missing, limit, "warning")
        if waited > PATIENCE * limit and meeting.knows_best:
            _say_missing(comm, meeting.missing, PATIENCE * limit, "error")
            with ends_process(ABORT_LIMIT):
                comm.Abort(LOST)
        time.sleep(0 if waited < PAUSE else PAUSE)


def _say_missing(comm: MPITypes.Intracomm, missing: list[int], limit: float, kind: str) -> None:
    MPI, size = mpi.load(), comm.Get_size()
    world = MPI.Group.Translate_ranks(comm.Get_group(), missing, MPI.COMM_WORLD.Get_group())
    part = size < MPI.COMM_WORLD.Get_size()
    names = [
        f"{one} (rank {there} of the job)" if part else str(one)
        for one, there in zip(missing[:NAMED], world[:NAMED], strict=True)
    ]
    more = f" and {len(missing) - NAMED} others" if len(missing) > NAMED else ""
    who = f"rank{'s' * (len(missing) > 1)} {', '.join(names)}{more} of {size}"
    logger.notice(f"init {say_waiting(limit, who, kind)}", f"{kind} on rank {comm.Get_rank()}")


CLOCK_TAG = 77
CLOCK_TRIES = 50  # messages of a rank: the fastest one counts


def clock_offset(
    context: Context, ranks: Iterable[int], clock: Callable[[], float] = time.time
) -> tuple[float, float]:
    """How far the clock of this rank is ahead of that of rank 0, and the error. Collective.

    Args:
        ranks: Those that ask rank 0, one after another; it is none of them.
        clock: Gives seconds.

    Returns:
        Both in seconds; zeros on ranks that do not ask.
    """
    comm: Any = context.comm
    sent, there = np.zeros(1), np.zeros(1)
    found: list[tuple[float, float]] = []
    for rank in ranks:
        for _ in range(CLOCK_TRIES):
            if context.rank == rank:
                before = clock()
                comm.Sendrecv(sent, 0, CLOCK_TAG, there, 0, CLOCK_TAG)
                after = clock()
                found.append(((before + after) / 2 - float(there[0]), (after - before) / 2))
            elif context.is_root:
                comm.Recv(there, rank, CLOCK_TAG)
                comm.Send(np.array([clock()]), rank, CLOCK_TAG)
    return min(found, key=lambda one: one[1], default=(0.0, 0.0))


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
    mpidl.comm.binding). Later calls without `comm` return the context of the first one, and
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
        logger.notice(str(problem))
    is_first_and_single = _context is None and mpi.load().COMM_WORLD.Get_size() == 1
    if is_first_and_single and (warning := launcher.missing_launcher_warning()):
        logger.warning(warning, framed=True)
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
