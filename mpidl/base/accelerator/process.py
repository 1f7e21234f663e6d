"""This process's place in the job and its CuPy GPU, for code that knows nothing of MPI."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

from mpidl.base.environment import RANK_VARIABLES, SIZE_VARIABLES


@dataclass
class ProcessPlace:
    """The place of this process in the default communicator, which `mpidl.init` fills in.

    Attributes:
        rank: Its rank; None before `init`.
        size: The number of ranks; None before `init`.
        local_rank: Its index among the communicator's ranks on its node.
        node_index: Its index among all the job's processes on its node.
        threads: Its share of the node's cores; 1 before `init`.
        ops_gpu: The GPU that is current only because `create_ops` has switched to it.
        gpu: The GPU that the ranks have assigned to it together. After a rank failure, survivors
            keep their GPUs: their arrays are there, and the failed rank's GPU may be faulty.
        selects_gpus: Whether the program selects the GPUs of this node with CuPy. If one rank has
            selected a GPU, a rank that is on GPU 0 has selected that.
        has_gpu: Whether its backend is a GPU; None before it has a backend.
        is_settled: False until it has requested a backend other than "numpy", which may be a
            helper in a program for GPUs.
        backend_listeners: Functions that are called after it has got a backend.
    """

    rank: int | None = None
    size: int | None = None
    local_rank: int = 0
    node_index: int = 0
    threads: int = 1
    ops_gpu: int | None = None
    gpu: int | None = None
    selects_gpus: bool = False
    has_gpu: bool | None = None
    is_settled: bool = False
    backend_listeners: list[Callable[[], None]] = field(default_factory=list)
    _main_gpu: int = 0

    def find_rank(self) -> int:
        """Return `rank`. In an mpi4py program that has not called `init`, ask the launcher."""
        if self.rank is not None:
            return self.rank
        return _read_count(RANK_VARIABLES, 0)

    def find_size(self) -> int:
        """Return `size`, or before `init` the number of ranks that the launcher has started."""
        return self.size or _read_count(SIZE_VARIABLES, 1)

    def current_gpu(self) -> int:
        """Return CuPy's current GPU. A thread without one inherits the main thread's GPU."""
        gpu = _find_thread_gpu()
        if threading.current_thread() is threading.main_thread():
            self._main_gpu = gpu or 0
        return self._main_gpu if gpu is None else gpu

    def has_selected_gpu(self) -> bool:
        """Return whether the current GPU is known to be the program's own choice."""
        return self.current_gpu() not in (0, self.gpu, self.ops_gpu) or self.selects_gpus

    def choose_gpu(self, node_index: int) -> int:
        """Return the GPU that the program has selected, else the assigned GPU or `node_index`."""
        if self.has_selected_gpu():
            return self.current_gpu()
        return node_index if self.gpu is None else self.gpu

    def record_backend(self, requested: str, backend: str) -> None:
        """Record the backend that this process has got, for its process groups."""
        if requested == "numpy" and self.is_settled:
            return
        self.is_settled = requested != "numpy"
        self.has_gpu = backend in ("cupy", "torch")
        self.current_gpu()  # for threads that start later
        for listener in list(self.backend_listeners):
            listener()


this_process = ProcessPlace()


def _read_count(variables: tuple[str, ...], default: int) -> int:
    values = (os.environ.get(name, "") for name in variables)
    return int(next(filter(str.isdecimal, values), default))


def is_cupy(value: object) -> bool:
    """Return whether `value` is a CuPy array, without importing CuPy."""
    return isinstance(value, getattr(sys.modules.get("cupy"), "ndarray", ()))


def using_gpu(gpu: int) -> AbstractContextManager[object]:
    """Return a context in which a GPU is current in CuPy.

    A new thread keeps that GPU afterwards: switching back would open another rank's GPU 0.
    """
    current = _find_thread_gpu()
    if current == gpu:
        return nullcontext()
    device = sys.modules["cupy"].cuda.Device(gpu)
    if current is None:
        device.use()
    context: AbstractContextManager[object] = device
    return context


def identify_gpu(gpu: int) -> str:
    """Return "PCI ADDRESS/UUID" of one of CuPy's GPUs, without opening it.

    The MIG instances of a GPU share its address. The UUID alone is not enough either, because CuPy
    14.2 truncates it at its first zero byte; this function does so for every version.
    """
    cuda = sys.modules["cupy"].cuda
    uuid = cuda.runtime.getDeviceProperties(gpu)["uuid"][:16].partition(b"\0")[0]
    return f"{cuda.Device(gpu).pci_bus_id}/{uuid.hex()}"


def is_mig_instance(gpu: int) -> bool:
    """Return whether one of CuPy's GPUs is a MIG instance, such as "NVIDIA A100 MIG 3g.40gb"."""
    return b" MIG " in sys.modules["cupy"].cuda.runtime.getDeviceProperties(gpu)["name"]


def has_cuda_context() -> bool:
    """Return whether this thread has opened a GPU, in a process that has imported CuPy."""
    try:
        # Unlike the runtime's functions, this raises instead of initializing CUDA, so the program
        # can still set CUDA_VISIBLE_DEVICES.
        return bool(sys.modules["cupy"].cuda.driver.ctxGetCurrent())
    except Exception:
        return False


def _find_thread_gpu() -> int | None:
    """Return CuPy's current GPU, or None if this thread has neither selected nor used one."""
    if not has_cuda_context():  # since CUDA 12, selecting a GPU opens it
        return None
    return int(sys.modules["cupy"].cuda.runtime.getDevice())
