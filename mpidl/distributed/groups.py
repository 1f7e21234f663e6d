"""Initialization, process groups, and launching synchronous and asynchronous operations."""

from __future__ import annotations

import itertools
import operator
import threading
import zlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from mpidl.collectives import Group, checks
from mpidl.comm import context as ranks
from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.comm.hangs import watchdog
from mpidl.distributed import devices
from mpidl.distributed.channel import Channel, Handle, Operation
from mpidl.errors import CollectiveError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


def poll(handle: Handle) -> bool:
    """Return whether an asynchronous operation has completed or failed."""
    return _handle(handle).done()


def synchronize(handle: Handle) -> Any:
    """Wait for an asynchronous operation and return its result."""
    return _handle(handle).wait()


def _handle(handle: Any) -> Handle:
    if not isinstance(handle, Handle):
        raise CollectiveError(
            f"expected a handle, got {type(handle).__name__}",
            remedy="pass what an operation with async_op=True returns",
        )
    return handle


def launch(operation: Operation, group: ProcessGroup, async_op: bool, like: Any = None) -> Any:
    """Run `operation` on `group`, or enqueue it and return a `Handle` if `async_op` is true.

    If MPI lacks THREAD_MULTIPLE, the operation completes before the handle is returned.

    Args:
        like: An array of the operation, as the caller passed it. It determines the stream, and
            whether the operation uses NCCL.
    """
    if not async_op:
        return operation(group.group())
    if like is not None and type(like) is not np.ndarray and devices.uses_nccl(like, group.group()):
        return group.async_channel().enqueue(operation, group.group(), devices.device_like(like))
    return group.async_channel().submit(operation)


GROUP_TAGS = 32767  # the tag range that every MPI library supports

# One per process, as COMM_WORLD: the functions of this package have no object to find it in.
_world: ProcessGroup | None = None
_context: Context | None = None  # of the ranks of that group, which may be a part of the job's
_numbers = itertools.count(1)
_starting = threading.Lock()  # several threads may submit a first asynchronous operation at once


class ProcessGroup:
    """A set of ranks that run collectives together.

    Synchronous and asynchronous operations have separate communicators, so that their messages
    cannot be mixed up.

    Args:
        comm: Communicator of the members; None on a process that is not a member.
        members: World ranks of the members, ascending.
        name: Name of the group in error messages.
        threads: Whether asynchronous operations may run on a background thread.
        joinable: Whether ranks may run out of data before others (see `join`).

    Attributes:
        ranks: The members' ranks in the world.
        nranks: Paddle's name of `size`.
        rank: Rank of this process in the group, -1 if it is not a member.
        active: (P,) booleans: True for each rank that had not called `join` when the ranks last
            announced an operation. Applies to a joinable world group.
    """

    def __init__(
        self,
        comm: MPITypes.Comm | None,
        members: Sequence[int],
        name: str,
        *,
        threads: bool,
        joinable: bool = False,
    ) -> None:
        self.ranks = tuple(members)
        self.nranks = len(self.ranks)
        self.name = name
        self.joinable = joinable
        self._group: Group | None = None
        self._async_group: Group | None = None
        if comm is not None:
            self._group = Group(comm, name=name)
            self._async_group = Group(comm, name=f"{name}, asynchronous") if threads else None
        self._async_channel: Channel | None = None
        self.negotiator: Any = None  # set by `negotiation.negotiator_of`
        self._freed = False
        self.rank = self._group.rank if self._group is not None else -1
        self.active = np.ones(len(self.ranks), bool)

    @property
    def size(self) -> int:
        """Number of ranks."""
        return len(self.ranks)

    def is_member(self) -> bool:
        """Return `included()`; this is Paddle's name."""
        return self.included()

    def included(self) -> bool:
        """Return whether this process is a member of the group."""
        return self._group is not None

    def group(self) -> Group:
        """Return the underlying `Group` for synchronous collectives.

        Raises:
            CollectiveError: This process is not a member, the group has been freed, or an
                asynchronous operation failed whose handle was never waited for.
        """
        if self._group is None:
            raise self._unusable()
        if self._async_channel is not None and self._async_channel.failed:
            self._async_channel.raise_failed()
        return self._group

    def _unusable(self) -> CollectiveError:
        where = f"rank {rank()}"
        if self._freed:
            what = f"group {self.name!r} has been freed"
            return CollectiveError(what, where=where, remedy="make a new group")
        return CollectiveError(
            f"this process is not in group {self.name!r} of ranks {list(self.ranks)}",
            where=where,
            remedy="check group.included() before calling an operation of the group",
        )

    def async_channel(self) -> Channel:
        """Return the queue for asynchronous operations, starting it on first use."""
        group = self.group()
        if self._async_channel is None:
            with _starting:
                if self._async_channel is None:
                    threaded = self._async_group is not None
                    self._async_channel = Channel(self._async_group or group, thread=threaded)
        return self._async_channel

    def free(self) -> None:
        """Free communicators and memory. Collective among the ranks of the group.

        Raises:
            CollectiveError: An asynchronous operation failed whose handle was never waited for.
        """
        if self.negotiator is not None:
            self.negotiator.close()
            self.negotiator = None
        if self._async_channel is not None:
            self._async_channel.close()
        for group in (self._async_group, self._group):
            if group is not None:
                group.free()
        self._group = None
        self._async_group = None
        self._freed = True
        if self._async_channel is not None:
            self._async_channel.raise_failed()


def init(
    comm: MPITypes.Comm | None = None,
    *,
    watchdog_seconds: float | None = None,
    joinable: bool = False,
) -> None:
    """Initialize MPI and the world group. Collective. Has no effect again until `shutdown`.

    Args:
        comm: Communicator to use as the world group instead of COMM_WORLD. Other ranks need not
            call `init`.
        watchdog_seconds: Timeout of collectives, after which the job is aborted. 0 disables it.
            Defaults to MPIDL_WATCHDOG or 300.
        joinable: Allow ranks that run out of data to call `join`. Adds a small message to every
            all-reduce.

    Example:
        >>> import mpidl.distributed as dist
        >>> dist.init()
        >>> dist.rank(), dist.size()
        (0, 1)
    """
    if _world is None:
        context = ranks.join_ranks(comm, watchdog_seconds, is_world=True)
        watchdog.start(context.comm, watchdog_seconds)
        init_world(context, joinable=joinable)


def init_world(context: Context, *, joinable: bool = False) -> None:
    """Create the world group from the ranks of `context`, unless it exists. Collective."""
    global _world, _context
    if _world is not None:
        return
    _context = context
    with watchdog.bounded():
        _world = ProcessGroup(
            context.comm,
            range(context.size),
            "world",
            threads=context.threads_allowed,
            joinable=joinable,
        )


def shutdown() -> None:
    """Free the world group. Collective. MPI stays initialized.

    Afterwards, `init(comm)` takes a new communicator, and `init()` the first one of this process.
    """
    global _world
    group, _world = world(), None
    ranks.release_default()
    group.free()


def is_initialized() -> bool:
    """Return whether `init` has been called."""
    return _world is not None


def world() -> ProcessGroup:
    """Return the group of all ranks."""
    if _world is None:
        raise CollectiveError(
            "mpidl.distributed is not initialized",
            remedy="call mpidl.distributed.init() first; in a Paddle script, init_parallel_env()",
        )
    return _world


def rank(group: ProcessGroup | None = None) -> int:
    """Return this process's rank in `group` (default: the world), or -1 if it is not a member."""
    return resolve_group(group).rank


def size(group: ProcessGroup | None = None) -> int:
    """Return the number of ranks in `group` (default: the world)."""
    return resolve_group(group).size


def resolve_group(group: ProcessGroup | None) -> ProcessGroup:
    """Validate a `group` argument, returning the world group for None.

    Raises:
        CollectiveError: `group` is not a `ProcessGroup`, or `init` has not been called.
    """
    if group is None:
        return world()
    if not isinstance(group, ProcessGroup):
        raise CollectiveError(
            f"group must be a ProcessGroup, got {type(group).__name__}",
            remedy="pass what mpidl.distributed.new_group returns, or None for all ranks",
        )
    return group


def rank_in(group: ProcessGroup | None, world_rank: int) -> int:
    """Return the rank in `group` of a member that is given by its rank in the world."""
    resolved = resolve_group(group)
    if world_rank not in resolved.ranks:
        raise CollectiveError(
            f"src or dst must be a member of the group {resolved.name!r}, got {world_rank!r}",
            remedy="pass a global rank, one of group.ranks",
        )
    return resolved.ranks.index(world_rank)


def world_context() -> Context:
    """Return the `Context` of the world group's ranks."""
    world()
    assert _context is not None, "set together with the world"
    return _context


def local_rank() -> int:
    """Return this process's index among the world's ranks on its node."""
    return world_context().local_rank


def local_size() -> int:
    """Return the number of the world's ranks on this node."""
    return world_context().local_size


def new_group(members: Iterable[int] | None = None, name: str = "") -> ProcessGroup:
    """Create a group from a subset of ranks. All ranks of the world must call this.

    Args:
        members: World ranks, the same on all ranks. They are sorted. None selects all ranks.
        name: Name of the group in error messages, the same on all ranks.

    Raises:
        CollectiveError: A member is out of range or repeated, or the ranks pass different
            arguments.
    """
    everyone = world().group()
    named = _ranks(range(everyone.size) if members is None else members, everyone.size)
    included = everyone.rank in named
    MPI = mpi.load()
    with everyone.during("new_group", None, f"ranks {named}", name):
        checks.agreement(everyone)
        comm = everyone.comm.Split(0 if included else MPI.UNDEFINED, everyone.rank)
    threads = world_context().threads_allowed
    group = ProcessGroup(
        comm if included else None, named, name or f"group {next(_numbers)}", threads=threads
    )
    if included:
        comm.Free()
    return group


def communicator_of_members(members: Sequence[int], name: str) -> Any:
    """Create a communicator of the world ranks `members`, in that order. Only they call this."""
    everyone = world().group().comm
    chosen = everyone.Get_group().Incl(members)
    return everyone.Create_group(chosen, zlib.crc32(name.encode()) % GROUP_TAGS)


def _ranks(members: Any, size: int) -> list[int]:
    try:
        given = [operator.index(member) for member in members]
    except TypeError:
        given = []
    named = sorted(set(given))
    if not named or named[0] < 0 or named[-1] >= size or len(named) != len(given):
        raise CollectiveError(
            f"cannot make a group of ranks {members!r}",
            remedy=f"name each of 0 to {size - 1} at most once",
        )
    return named
