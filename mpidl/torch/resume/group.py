"""Connects the ranks of a `State`: through MPI if it spans them, else through `torch.distributed`.

Under torchrun, `torch.multiprocessing.spawn` and srun without a PMI plugin, every process would be
an MPI job of its own. MPI is then neither loaded nor started.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from weakref import ref

import numpy as np
import torch
import torch.distributed as c10d
from numpy.typing import NDArray

from mpidl.base.environment import CHANNEL
from mpidl.base.log import logger
from mpidl.comm import context as job
from mpidl.comm import launcher, mpi, objects
from mpidl.comm.binding import Cores
from mpidl.comm.context import Context
from mpidl.comm.nodes.encryption import has_traffic, requested_scope
from mpidl.errors import ConfigError

_WAIT_SECONDS = 20.0  # after which other processes probably do not use State
_PMI_RANKS = ("OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK")
# The script's default group, and its context; None if MPI connects its ranks
_chosen: tuple[ref[Any], Context | None] | None = None


def _as_tensor(array: NDArray[Any]) -> torch.Tensor:
    return torch.from_numpy(np.require(array, requirements="W"))


class GlooCommunicator:
    """The methods of an mpi4py communicator that checkpoints need. Creating one is collective.

    It has a Gloo group of its own, so it neither waits for a GPU nor disturbs the script's
    collectives. It remains usable after `destroy_process_group`.

    Attributes:
        constants: Stands for the module `mpi4py.MPI` in calls of `Allreduce`.
    """

    constants = SimpleNamespace(IN_PLACE=None, MIN="MIN", MAX="MAX")

    def __init__(self) -> None:
        self._group = c10d.new_group(backend="gloo")

    def Get_rank(self) -> int:
        """Return the rank of this process."""
        return int(self._group.rank())

    def Get_size(self) -> int:
        """Return the number of ranks."""
        return int(self._group.size())

    def Barrier(self) -> None:
        """Wait for all ranks."""
        objects.largest(self, 0)  # type: ignore[arg-type]

    def Allreduce(self, in_place: None, array: NDArray[Any], op: str) -> None:
        """Reduce an array in place."""
        options = c10d.AllreduceOptions()
        options.reduceOp = getattr(c10d.ReduceOp, op)
        self._group.allreduce([_as_tensor(array)], options).wait()

    def Bcast(self, array: NDArray[Any], root: int) -> None:
        """Copy the array of rank `root` to all ranks."""
        options = c10d.BroadcastOptions()
        options.rootRank = root
        self._group.broadcast([_as_tensor(array)], options).wait()

    def Allgather(self, local: NDArray[Any], whole: NDArray[Any]) -> None:
        """Concatenate (n,) arrays of equal length."""
        rows = _as_tensor(whole).view(self.Get_size(), -1)
        self._group.allgather([list(rows)], [_as_tensor(local)]).wait()

    def Allgatherv(self, local: NDArray[Any], target: Sequence[Any]) -> None:
        """Concatenate (n,) arrays; `target` is the result and the length on each rank."""
        whole, counts = target
        rows = np.empty((len(counts), max(1, *counts)), local.dtype)
        self.Allgather(np.pad(local, (0, rows.shape[1] - local.size)), rows)
        np.concatenate([row[:count] for row, count in zip(rows, counts, strict=True)], out=whole)

    def Send(self, array: NDArray[Any], dest: int, tag: int = 0) -> None:
        """Send an array."""
        self._group.send([_as_tensor(array)], dest, tag).wait()

    def Recv(self, array: NDArray[Any], source: int, tag: int = 0) -> None:
        """Receive an array."""
        self._group.recv([_as_tensor(array)], source, tag).wait()


def loop_context() -> Context:
    """Return the context of the ranks that save together. The first call is collective."""
    global _chosen
    has_group = c10d.is_available() and c10d.is_initialized()
    if has_group and (_chosen is None or _chosen[0]() is not c10d.group.WORLD):
        context = None if _mpi_connects(c10d.get_world_size()) else _connect_gloo()
        _chosen = ref(c10d.group.WORLD), context
    return gloo_context() or job.init()


def gloo_context() -> Context | None:
    """Return the latest result of `loop_context`, unless it uses MPI."""
    return None if _chosen is None else _chosen[1]


def is_first_rank() -> bool:
    """Return whether this process prints the messages of a loop. Not collective."""
    if c10d.is_available() and c10d.is_initialized():
        return bool(c10d.get_rank() == 0)
    context = gloo_context() or job.current()
    return launcher.rank() == 0 if context is None else context.is_root


def _mpi_connects(size: int) -> bool:
    """Return whether MPI has, or would have, at least `size` ranks. MPI is not started."""
    if (context := job.current()) is not None:
        return context.size >= size
    if size == 1:
        return True
    # torchrun's workers inherit the variables of the srun or mpirun that has started torchrun.
    is_torchrun = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    if is_torchrun or launcher.size() < size or os.environ.keys().isdisjoint(_PMI_RANKS):
        return False
    return launcher.can_connect(mpi.load().Get_library_version())


def _connect_gloo() -> Context:
    job.hold_environment()
    text = "State is waiting for the other processes of the process group: each must use State"
    waiting = threading.Timer(_WAIT_SECONDS, logger.warning, [text])
    waiting.start()
    try:
        comm: Any = GlooCommunicator()
    finally:
        waiting.cancel()
    rank = comm.Get_rank()
    hosts = objects.allgather(comm, socket.gethostname(), str)
    nodes = list(dict.fromkeys(hosts))
    scopes = objects.allgather(comm, requested_scope(), str)
    if any(has_traffic(scope, len(hosts), len(nodes)) for scope in scopes):
        raise ConfigError(
            "State can encrypt its messages only if MPI connects the ranks",
            where=CHANNEL.name,
            remedy="start the script with mpirun, or unset the variable",
            agreed=True,
        )
    threads = torch.get_num_threads()
    return Context(
        comm=comm,
        rank=rank,
        size=len(hosts),
        local_rank=hosts[:rank].count(hosts[rank]),
        local_size=hosts.count(hosts[rank]),
        node=nodes.index(hosts[rank]),
        nodes=len(nodes),
        threads=threads,
        cores=Cores(threads, threads),
        thread_level=0,
    )
