"""Defines `Context`: a rank's place in its job, and its basic collectives. `context` opens one."""

from __future__ import annotations

import os
import socket
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, overload

from mpidl.base.accelerator.process import this_process
from mpidl.base.log import flush_logs
from mpidl.comm import launcher, losses, mpi, objects
from mpidl.comm.binding import Cores
from mpidl.comm.objects import ErrorRecord
from mpidl.comm.reservation import find_reservation, reserve_group
from mpidl.errors import (
    MissedCollectiveError,
    MpidlError,
    is_memory_error,
    wrap,
)

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes
    from numpy.typing import NDArray

T = TypeVar("T")


@dataclass(frozen=True)
class Context:
    """This process's rank and placement in the job, and its communicator. Returned by `init`.

    Attributes:
        comm: A private clone of the communicator mpidl was started with.
        rank: Rank of this process in `comm`.
        local_rank: Index of this process among the ranks of `comm` on its node.
        local_size: Number of ranks on this node.
        node: Index of this rank's node.
        threads: Number of BLAS and kernel threads of this rank.
        cores: Used and allotted core counts of the worst-off rank: the rank that can use the
            smallest fraction of its allotted cores.
        thread_level: The level of thread support that MPI has granted to all ranks.
        channel: Which messages are encrypted: "off" (none), "nodes" (between nodes) or "all".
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
    def gpu(self) -> int:
        """The GPU index for `create_ops`: the one selected with CuPy, or else one per process.

        Unlike `local_rank`, it also counts the node's processes outside `comm`. GPU 0, CuPy's
        default, counts as selected if a rank of the node had selected another GPU before `init`.
        """
        return this_process.choose_gpu(self._node_index)

    @property
    def _node_index(self) -> int:
        if self.size == launcher.size():
            return self.local_rank
        return launcher.local_rank() or 0

    @property
    def is_connected(self) -> bool:
        """Return whether `comm` can be used; False during the dry run of `mpidl submit`."""
        return True

    @property
    def threads_allowed(self) -> bool:
        """Whether several threads of this process may call MPI at once."""
        return bool(self.thread_level >= mpi.load().THREAD_MULTIPLE)

    def select(self, color: int) -> Context:
        """Split the ranks by `color`, and return the context of this rank's subset. Collective."""
        comm: Any = self.comm.Split(color, self.rank)
        if parent := find_reservation(self.comm):
            reserve_group(comm, comm, self.node, parent)
        return with_communicator(self, comm)

    def alone(self) -> Context:
        """Return a context that contains only this rank. Not collective."""
        return replace(self, comm=mpi.load().COMM_SELF, rank=0, size=1, channel="off")

    def barrier(self) -> None:
        """Wait for all ranks."""
        mpi.require_running()
        self.comm.Barrier()

    def bcast_object(self, value: Any, kind: type[T], root: int = 0) -> T:
        """Broadcast `value`, of type `kind`, from rank `root` and return it. Collective."""
        mpi.require_running()
        return objects.bcast(self.comm, value, kind, root)

    def allgather_object(self, value: Any, kind: type[T]) -> list[T]:
        """Return every rank's `value`, of type `kind`, in rank order. Collective."""
        mpi.require_running()
        return objects.allgather(self.comm, value, kind)

    def join_arrays(self, arrays: dict[str, NDArray[Any]]) -> None:
        """Replace each 1-D array in `arrays` by its concatenation over all ranks. Collective."""
        mpi.require_running()
        objects.join_arrays(self.comm, arrays)

    def raise_on_all(self, error: Exception | None, activity: str) -> None:
        """Raise on every rank if any rank passes an error. Collective.

        Args:
            activity: Description of the operation ("reading shards"), added to the error message.

        Raises:
            MpidlError: The error of the lowest failing rank.
        """
        if isinstance(error, MissedCollectiveError):  # uncaught, it aborts the job
            raise error
        mpi.require_running()
        first = objects.smallest(self.comm, self.size if error is None else self.rank)
        if first == self.size:
            return
        is_explained = isinstance(error, MpidlError | OSError) or is_memory_error(error)
        if error is not None and not is_explained:
            traceback.print_exception(error)
        record = None
        if error is not None:
            record = ErrorRecord.of(_shared_error(wrap(error, activity), self))
        raise self.bcast_object(record, ErrorRecord, root=first).error() from error

    @contextmanager
    def fail_together(self, activity: str) -> Iterator[None]:
        """Run a `with` block, and raise on all ranks if it raised on any rank. Collective.

        The code in the `with` block must not wait for other ranks.

        Args:
            activity: Description of the operation ("reading shards"), added to the error message.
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
        """Run `function` on rank 0 only, and raise its error on every rank. Collective.

        Args:
            function: Function that rank 0 calls without arguments.
            activity: Description of the operation ("reading shards"), added to the error message.
            kind: Type of the result. If None, the result is not broadcast and None is returned.

        Returns:
            The result, on every rank.
        """
        result: Any = None
        with self.fail_together(activity):
            if self.is_root:
                result = function()
        return None if kind is None else self.bcast_object(result, kind)

    def abort(self, status: int = 1) -> NoReturn:
        """Abort the whole job immediately. Use it for errors that cannot be raised on all ranks."""
        flush_logs()
        if not mpi.is_finalized:
            losses.exit_if_ranks_lost(status)
            self.comm.Abort(status)
        os._exit(status)


def _shared_error(error: MpidlError, context: Context) -> MpidlError:
    """Return a copy of `error` that names the rank and node it came from, for all ranks."""
    shared, node = error.replace(agreed=True), f"node {socket.gethostname()}"
    if context.node and context.rank and node not in str(error):
        shared.what += f" (on {node}; rank 0 had no such error)"
    return shared if error.where.startswith("rank ") else shared.with_rank(context.rank)


def with_communicator(context: Context, comm: MPITypes.Intracomm) -> Context:
    """Return the context of the same process in another communicator."""
    return replace(context, comm=comm, rank=comm.Get_rank(), size=comm.Get_size())
