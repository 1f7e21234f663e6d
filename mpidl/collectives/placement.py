"""Finds out whether some ranks of a group have fallen back to the CPU since it was created.

The first collective on CuPy arrays connects the GPUs, which needs all ranks. A rank on the CPU
would never join. It cannot announce that in a blocking call either, because `create_ops` is not
collective. Each rank therefore starts nonblocking all-reduces when it gets its backend, and only
ranks with device arrays wait for the result.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING

import numpy as np

from mpidl.backend.select import has_gpus
from mpidl.base.accelerator.process import this_process
from mpidl.comm import mpi
from mpidl.comm.protected import clone
from mpidl.comm.transport import has_device

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

# The first round compares each rank's first backend. If all are CPUs, they may be helpers of a
# program for GPUs, and the second round decides.
ROUNDS = 2


def may_use_cupy() -> bool:
    """Return whether this process may get a CuPy GPU, without importing CuPy."""
    if "cupy" in sys.modules:
        return has_device()
    return _has_cupy_and_gpus()


@cache
def _has_cupy_and_gpus() -> bool:
    return has_gpus() and find_spec("cupy") is not None


class BackendSurvey:
    """Compares the backends of the ranks. Creating and freeing it are collective.

    Args:
        on_late_loss: Called if this rank falls back to its CPU after the GPUs were connected.
    """

    def __init__(self, comm: MPITypes.Intracomm, on_late_loss: Callable[[], None]) -> None:
        self._on_late_loss = on_late_loss
        self._has_only_gpus = False  # the result of `wait`
        self.comm = clone(comm)  # the ranks start their rounds between different collectives
        self._rank, self._size = comm.Get_rank(), comm.Get_size()
        # Python must never free this memory: a round may still be pending when the program ends.
        self._memory = mpi.load().Alloc_mem(ROUNDS * 2 * 8)
        self._lowest = np.ndarray((ROUNDS, 2), np.int64, self._memory)  # rank on a CPU, on a GPU
        self._lowest[...] = self._size
        self._requests: list[MPITypes.Request] = []
        self._lock = threading.Lock()
        self._follow_backend()
        this_process.backend_listeners.append(self._follow_backend)

    def _follow_backend(self) -> None:
        if self._has_only_gpus and this_process.is_settled and not this_process.has_gpu:
            self._has_only_gpus = False
            self._on_late_loss()
        if this_process.has_gpu is not None and not mpi.is_finalized:
            self._start(ROUNDS if this_process.is_settled else 1, has_gpu=this_process.has_gpu)

    def _start(self, rounds: int, *, has_gpu: bool) -> None:
        MPI = mpi.load()
        with self._lock:
            for lowest in self._lowest[len(self._requests) : rounds]:
                lowest[int(has_gpu)] = self._rank
                self._requests.append(self.comm.Iallreduce(MPI.IN_PLACE, lowest, MPI.MIN))

    def _finish(self) -> None:
        self._start(ROUNDS, has_gpu=True)

    def wait(self) -> tuple[int, int] | None:
        """Wait until each rank has a backend or a device array.

        Returns:
            The lowest rank on a CPU and the lowest on a GPU, or None if the ranks do not differ.
        """
        self._finish()
        for request, lowest in zip(self._requests, self._lowest, strict=True):
            request.Wait()
            on_cpu, on_gpu = lowest.tolist()
            if on_gpu < self._size:
                self._has_only_gpus = on_cpu == self._size
                return None if self._has_only_gpus else (on_cpu, on_gpu)
        return None

    def Revoke(self) -> None:
        """Interrupt the rounds and start no others. Called like `Comm.Revoke` when ranks fail."""
        self._detach()
        self.comm.Revoke()

    def _detach(self) -> None:
        if self._follow_backend in this_process.backend_listeners:
            this_process.backend_listeners.remove(self._follow_backend)

    def free(self) -> None:
        """Complete the rounds, and free the communicator."""
        if self._follow_backend in this_process.backend_listeners:  # else it was revoked
            self._detach()
            self._finish()
            mpi.wait_in_hook(self._requests)
            mpi.load().Free_mem(self._memory)
            self.comm.Free()
