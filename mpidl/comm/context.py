"""Opens the `Context` of a job: MPI start-up and rank placement.

This module owns the communicators that mpidl takes from a program. It clones them, gives their
ranks a watchdog, and knows which one is the default.
"""

from __future__ import annotations

import fcntl
import io
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np

from mpidl.base.accelerator.gpus import explain_invalid_index
from mpidl.base.accelerator.process import this_process
from mpidl.base.environment import CHANNEL, SECURITY, THREAD_LEVEL
from mpidl.base.log import flush_logs, logger, print_traceback
from mpidl.comm import binding, launcher, mpi, objects
from mpidl.comm.activity import Activity, numbers_in_world, watched
from mpidl.comm.binding import Cores
from mpidl.comm.hangs import watchdog
from mpidl.comm.mpi import ABORT_LIMIT, ends_process, set_limit
from mpidl.comm.nodes import software
from mpidl.comm.protected import CHANNELS, is_protected
from mpidl.comm.rank_context import Context as Context
from mpidl.comm.rank_context import with_communicator
from mpidl.comm.rendezvous import barrier_at_start
from mpidl.comm.reservation import find_reservation, reserve_group
from mpidl.errors import (
    ConfigError,
    MpidlError,
    SecurityError,
)

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


@cache
def hold_environment(prefix: str = sys.prefix) -> None:
    """Lock the Python environment against deletion, if it is a copy made by `mpidl stage-env`.

    The lock is shared, and lasts until the process exits.
    """
    with suppress(OSError):  # no copy
        using = os.open(f"{Path(prefix).parent}.use", os.O_RDWR | os.O_CLOEXEC)
        fcntl.flock(using, fcntl.LOCK_SH)


CLOCK_TAG = 77
CLOCK_TRIES = 50  # round trips per rank; the fastest is used


def clock_offset(
    context: Context, ranks: Iterable[int], clock: Callable[[], float] = time.time
) -> tuple[float, float]:
    """Estimate how far this rank's clock is ahead of rank 0's (Cristian, 1989). Collective.

    Args:
        ranks: Ranks that measure their offset, one after another. Must not include rank 0.
        clock: Function that returns the time in seconds.

    Returns:
        The offset and its error bound in seconds; zeros on ranks that are not in `ranks`.
    """
    comm: Any = context.comm
    sent, root_time = np.zeros(1), np.zeros(1)
    estimates: list[tuple[float, float]] = []
    for rank in ranks:
        for _ in range(CLOCK_TRIES):
            if context.rank == rank:
                before = clock()
                comm.Sendrecv(sent, 0, CLOCK_TAG, root_time, 0, CLOCK_TAG)
                after = clock()
                estimates.append(((before + after) / 2 - float(root_time[0]), (after - before) / 2))
            elif context.is_root:
                comm.Recv(root_time, rank, CLOCK_TAG)
                comm.Send(np.array([clock()]), rank, CLOCK_TAG)
    return min(estimates, key=lambda estimate: estimate[1], default=(0.0, 0.0))


T = TypeVar("T")
HEAD_START = 2.0  # seconds to wait for all ranks to exit after an error that all of them raised
# Process-wide, as MPI itself
_context: Context | None = None  # the default: what `init()` returns
_first: Context | None = None  # the default that each `release` restores
_latest: Context | None = None  # of any communicator, for the except hook
_is_released = False  # whether the next communicator becomes the default
_has_warned = False  # since the last `release`
# The results of `join_ranks`, by their ranks in the job
_joined: dict[tuple[int, ...], Context] = {}
# Called once on rank 0 with the numbers of ranks and nodes, as soon as MPI has connected them
start_checks: list[Callable[[int, int], None]] = []


def current() -> Context | None:
    """Return the context of this process, or None if `init` has not been called."""
    return _context


def init(comm: MPITypes.Comm | Context | None = None, *, timeout: float | None = None) -> Context:
    """Initialize MPI and return this rank's context. The first call is collective.

    The cores of each node are partitioned among its ranks, and the BLAS thread count is set to
    match. All nodes must have the same versions of mpidl and PyTorch, and of the program's loaded
    modules. Later calls without `comm` return the first context without communicating.

    From now on, a collective ends the job if it waits for a rank whose program has ended. The
    program may call `MPI.Finalize` itself.

    Args:
        comm: The communicator or `Context` to use instead of COMM_WORLD, to run on a subset of
            the ranks. It is cloned.
        timeout: Seconds after which ranks that have not called `init` are reported. The job is
            aborted after ten times as long. 0 disables the timeout. Defaults to MPIDL_WATCHDOG or
            300.

    Raises:
        ConfigError: `comm` is not a communicator, or does not contain this rank.

    Example:
        >>> import mpidl
        >>> context = mpidl.init()
        >>> context.rank, context.size
        (0, 1)
    """
    if _context is not None and comm is None:
        _warn_if_kept(_context)
        return _context
    given = None if comm is None else get_communicator(comm)
    context = _open_context(given, timeout)
    _reserve_groups(context, mpi.load().COMM_WORLD if given is None else given)
    return _offer_default(context)


def _reserve_groups(context: Context, given: MPITypes.Comm) -> None:
    """Allow calls between some ranks, with either form of `comm=`. Collective."""
    for comm in (context.comm, given):
        reserve_group(comm, context.comm, context.node, find_reservation(context.comm))


def get_communicator(ranks: MPITypes.Comm | Context | Activity) -> MPITypes.Comm:
    """Return the communicator of a `comm=` argument: a communicator, a `Context` or a `Group`."""
    if isinstance(ranks, Activity):  # the base class of `Group`
        return cast("MPITypes.Comm", vars(ranks)["comm"])
    return ranks.comm if isinstance(ranks, Context) else ranks


def resolve_ranks(
    comm: MPITypes.Comm | Context | Activity | None, *, is_collective: bool = True
) -> Context | None:
    """Return the context of a call's `comm=`.

    The default ranks do not change, and repeated calls create no further communicator.

    Args:
        is_collective: If False, do not communicate. For a communicator, only the rank, the size
            and the threads of the result are then valid.
    """
    if comm is None or isinstance(comm, Context):
        return comm
    mpi.require_running()
    if is_collective:
        return _find_context(get_communicator(comm), None)
    return with_communicator(single_rank(), _check_usable(get_communicator(comm)))


def join_ranks(
    comm: MPITypes.Comm | Context | None, timeout: float | None = None, *, is_world: bool = False
) -> Context:
    """Do as `init`, but share one context among all calls for the same ranks. Collective.

    Args:
        is_world: The ranks become the world group, which fixes the default until a shutdown.
    """
    global _is_released
    mpi.require_running()
    if comm is None:
        context = init(timeout=timeout)
    else:
        context = _offer_default(_find_context(get_communicator(comm), timeout))
        _reserve_groups(context, get_communicator(comm))
    if is_world:
        _is_released = False
    return context


@contextmanager
def using_ranks(ranks: MPITypes.Comm | Context | None) -> Iterator[Context]:
    """Make `ranks` the default within a `with` block, and yield their context. Collective."""
    global _context
    mpi.require_running()
    context = resolve_ranks(ranks)
    if context is None:
        yield init()
        return
    before = _context
    _context = context
    try:
        yield _context
    finally:
        _context = before


def release_default() -> None:
    """Let the next `init(comm)` set the default context. Until then it is the first one."""
    global _context, _is_released, _has_warned
    if _first is not None:
        _context = _first
        _publish_place(_first)
    _is_released = True
    _has_warned = False


def _offer_default(context: Context) -> Context:
    global _context, _first, _is_released
    # A default of all ranks stays, since programs use it to combine the results of their groups.
    is_partial = _context is not None and _context.size < mpi.load().COMM_WORLD.Get_size()
    if _context is None or (_is_released and is_partial):
        if _context is not None and _context.size != context.size and context.is_root:
            sizes = f"{context.size} ranks instead of {_context.size}"
            logger.notice(f"after shutdown(), calls without comm= now use {sizes}")
        _context = context
        _first = _first or context
        _is_released = False
        _publish_place(context)
    return context


def _publish_place(context: Context) -> None:
    this_process.rank = context.rank
    this_process.size = context.size
    this_process.local_rank = context.local_rank
    this_process.node_index = context._node_index
    this_process.threads = context.threads


def _warn_if_kept(context: Context) -> None:
    global _has_warned
    if not _is_released or _has_warned or context is not _first or mpi.is_finalized:
        return
    _has_warned = True
    size = mpi.load().COMM_WORLD.Get_size()
    if context.size < size and context.is_root:
        logger.warning(
            f"init() after shutdown() keeps the first communicator, with {context.size} of the "
            f"job's {size} ranks\n  what to do: to use all ranks, call init(MPI.COMM_WORLD)"
        )


def _find_context(comm: MPITypes.Comm, timeout: float | None) -> Context:
    """Return the shared context of the ranks of `comm`, so that a loop cannot use up MPI's."""
    if is_protected(comm):
        return _open_context(comm, timeout)
    limit = set_limit(timeout)
    MPI = mpi.initialize(limit)
    comm = _check_usable(comm)
    world = tuple(numbers_in_world(comm))
    if world in _joined and MPI.UNDEFINED not in world:
        barrier_at_start(comm, limit)
    else:
        _joined[world] = _open_context(comm, timeout)
    return _joined[world]


def spans_nodes(context: Context) -> bool:
    """Return whether the ranks are on several nodes, and can communicate."""
    return context.nodes > 1 and context.size > 1 and context.is_connected


def require_same(
    context: Context, values: Mapping[str, Any], error: Callable[[str, Any, Any], MpidlError]
) -> None:
    """Raise on all ranks if a value differs from rank 0's value of the same name. Collective.

    Args:
        values: Plain values by name. A name that either rank lacks is not compared.
        error: Builds the error from the name, rank 0's value and this rank's value.
    """
    expected = context.bcast_object(dict(values), dict[str, Any])
    with context.fail_together("comparing the ranks"):
        for name, value in values.items():
            if expected.get(name, value) != value:
                raise error(name, expected[name], value)


def _agree_on_software(context: Context) -> None:
    """Adopt rank 0's job-wide variables, and compare versions and loaded user code. Collective."""
    if context.size == 1:
        return
    variables = context.bcast_object(software.read_job_variables(), dict[str, bytes])
    software.adopt_job_variables(variables)
    if spans_nodes(context):
        is_first = context.local_rank == 0
        local = software.describe_software(software.find_loaded_code()) if is_first else {}
        if local.get(software.PYTORCH) == software.MISSING:  # built-in models do not need it
            del local[software.PYTORCH]
        require_same(context, local, software.explain_difference)


def _open_context(comm: MPITypes.Comm | None, timeout: float | None) -> Context:
    global _latest
    if is_protected(comm):  # it comes from a context that is already open
        known = [each for each in (_context, _latest, *_joined.values()) if each is not None]
        owner = max(known, key=lambda each: (each.comm is comm, each.channel != "off"))
        return with_communicator(owner, _check_usable(comm))
    hold_environment()
    context = _make_context(comm, timeout)
    if CHANNEL.value != CHANNEL.default:
        # enable encryption before any job data is sent
        context = CHANNELS["tls-like"].from_environment().open(context)
    if context.size > 1 and objects.largest(context.comm, int(bool(SECURITY.value))):
        from mpidl.storage.settings import open_site_channel

        context = open_site_channel(context)
    _agree_on_software(context)
    context = _with_common_thread_level(context)
    if context.is_root and (problem := context.cores.problem()):
        logger.notice(str(problem))
    is_first_and_single = _latest is None and mpi.load().COMM_WORLD.Get_size() == 1
    if is_first_and_single and (warning := launcher.missing_launcher_warning()):
        logger.warning(warning, framed=True)
    watchdog.watch(context.comm)
    if _latest is None and mpi.load().COMM_WORLD.Get_size() > 1:
        sys.excepthook = _abort_job
    _latest = context
    return context


def _with_common_thread_level(context: Context) -> Context:
    """Return the context with the lowest level of its ranks, so that all take the same paths."""
    levels = context.allgather_object(context.thread_level, int)
    if min(levels) == max(levels):
        return context
    if context.is_root:
        logger.warning(
            f"rank {levels.index(min(levels))} has a lower MPI thread level than rank "
            f"{levels.index(max(levels))}, so mpidl uses the lower level on all ranks\n  what to "
            f"do: give all ranks the same {THREAD_LEVEL.name} (Open MPI: mpirun -x)"
        )
    return replace(context, thread_level=min(levels))


def single_rank() -> Context:
    """Return a context that contains only this process, for work that needs no other ranks.

    Unlike `init(COMM_SELF)`, this function does not set the job's context and does not bind the
    process to cores. A later `init` therefore still sees all ranks and all their cores.
    """
    mpi.require_running()
    if (context := _context or _latest) is not None:
        return context.alone()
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
    """Replace the process's context after ranks have failed, and return it. Collective.

    Args:
        comm: Communicator of the surviving ranks. It is cloned.
    """
    global _context, _first
    _joined.clear()
    _context = _first = _make_context(comm)
    return _context


def protect(context: Context, comm: Any, channel: str) -> Context:
    """Return a copy of `context` that uses the encrypted communicator `comm`.

    If `context` is this process's context, later calls to `init` return the copy.

    Args:
        comm: Encrypted communicator of the same ranks.
        channel: Which messages are encrypted: "nodes" or "all".
    """
    global _context, _first
    protected = replace(context, comm=comm, channel=channel)
    if _context is context:
        _context = protected
        watchdog.watch(comm)
    if _first is context:
        _first = protected
    return protected


def _make_context(comm: MPITypes.Comm | None, timeout: float | None = None) -> Context:
    limit = set_limit(timeout)
    MPI = mpi.initialize(limit)
    launcher.check(MPI.COMM_WORLD.Get_size(), MPI.Get_library_version())
    given = _check_usable(MPI.COMM_WORLD if comm is None else comm)
    barrier_at_start(given, limit)
    job_comm = given.Clone()
    job_comm = watched(job_comm, Activity(job_comm, "job"))
    node_comm = job_comm.Split_type(MPI.COMM_TYPE_SHARED, job_comm.Get_rank())
    allowed = objects.allgather(node_comm, binding.allowed_cores(), tuple[int, ...])
    cores, threads = binding.bind(node_comm.Get_rank(), allowed)
    this_process.selects_gpus = bool(objects.largest(node_comm, this_process.has_selected_gpu()))
    local = node_comm.Get_rank() == 0, cores, CHANNEL.value
    ranks = objects.allgather(job_comm, local, tuple[bool, Cores, str])
    _check_channels([channel for _, _, channel in ranks])
    leaders = [rank for rank, (leads, _, _) in enumerate(ranks) if leads]
    context = Context(
        comm=job_comm,
        rank=job_comm.Get_rank(),
        size=job_comm.Get_size(),
        local_rank=node_comm.Get_rank(),
        local_size=node_comm.Get_size(),
        node=leaders.index(objects.bcast(node_comm, job_comm.Get_rank(), int)),
        nodes=len(leaders),
        threads=threads,
        cores=min((cores for _, cores, _ in ranks), key=lambda cores: cores.used / cores.allotted),
        thread_level=MPI.Query_thread(),
    )
    node_comm.Free()
    while start_checks and comm is None and context.is_root:
        start_checks.pop()(context.size, context.nodes)
    return context


def _check_usable(comm: object) -> MPITypes.Intracomm:
    """Return `comm`; raise ConfigError unless it is an intracommunicator with this rank."""
    MPI = mpi.load()
    if is_protected(comm) or (isinstance(comm, MPI.Intracomm) and comm != MPI.COMM_NULL):
        return cast("MPITypes.Intracomm", comm)
    none = isinstance(comm, MPI.Comm) and comm == MPI.COMM_NULL
    raise ConfigError(
        "this rank is not in the communicator, or it has been freed"
        if none
        else f"{comm!r} is not an MPI communicator",
        option="comm",
        remedy="make this call only on the ranks that take part"
        if none
        else "pass an mpi4py communicator, such as COMM_WORLD.Split(color), or a Context",
    )


def _check_channels(channels: list[str]) -> None:
    """Reject different encryption settings among ranks, which would deadlock."""
    for rank, channel in enumerate(channels):
        if channel != channels[0]:
            raise SecurityError(
                f"the encryption settings differ: rank 0 has {CHANNEL.name}={channels[0]}, rank "
                f"{rank} has {channel}",
                where=CHANNEL.name,
                remedy="give all ranks the same environment (Open MPI: mpirun -x; SLURM: --export)",
                agreed=True,
            )


def _abort_job(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """Abort the job after an uncaught exception, since other ranks would wait forever.

    If all ranks raise the same error, they finalize MPI instead, which keeps the launcher quiet.
    """
    context = _context or _latest
    if context is not None and isinstance(sys.stderr, io.StringIO):
        # The hook of torch.distributed buffers stderr until this one returns, which it never does.
        sys.stderr = sys.__stderr__ or sys.stderr
    agreed = isinstance(error, MpidlError) and error.agreed and not mpi.is_finalized
    prints = not agreed or context is None or context.is_root  # print a shared error once
    if prints:
        print_traceback(error)
    if explained := explain_invalid_index(error):
        print_traceback(explained)
    if context is None or mpi.is_finalized:
        return
    if prints:
        watchdog.flush_warnings()
    flush_logs()
    if agreed and mpi.all_end(HEAD_START):
        with ends_process(ABORT_LIMIT):
            mpi.finalize()
        os._exit(1)  # like `abort`, skip the program's exit handlers
    if not prints:  # rank 0 may have caught it
        print_traceback(error)
    context.abort(1)


def together(context: Context | None, activity: str) -> AbstractContextManager[None]:
    """Return a context manager that raises any rank's error on all ranks. Collective.

    If `context` is None, the context manager does nothing.
    """
    return nullcontext() if context is None else context.fail_together(activity)
