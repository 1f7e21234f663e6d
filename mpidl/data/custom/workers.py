"""Worker processes that prefetch samples of a custom dataset for an MPI rank.

Like the workers of a PyTorch DataLoader, they are forked, so they share the dataset's memory and
need not construct or pickle the dataset. Workers never call MPI. They exit through `os._exit`,
which skips the exit handlers of MPI and HDF5.
"""

from __future__ import annotations

import ctypes
import faulthandler
import fcntl
import gc
import io
import mmap
import os
import pickle
import signal
import socket
import stat
import struct
import sys
import tempfile
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import numpy as np

from mpidl.data.custom.dataset import IDLE, CustomDataset, user_code_error
from mpidl.errors import DataError, MpidlError

# PyTorch aligns tensors like this, and the rounding of some BLAS kernels depends on the alignment.
ALIGNMENT = 64
MAP_BYTES = 1 << 20  # smaller results are copied, because a mapping keeps a descriptor open
_COUNT = struct.Struct("q")


class _TensorPickler(pickle.Pickler):
    """Pickles dense CPU tensors as out-of-band buffers, many times faster than PyTorch does."""

    def reducer_override(self, value: Any) -> Any:
        torch = sys.modules.get("torch")
        if torch is None or type(value) is not torch.Tensor:
            return NotImplemented
        is_dense = value.layout == torch.strided and not (value.is_nested or value.is_quantized)
        if not (is_dense and value.is_cpu and value.numel()) or value.requires_grad:
            return NotImplemented
        value = value.resolve_conj().resolve_neg()
        dense = value if value.is_contiguous() else value.clone()  # keeps the order of the strides
        flat = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()
        return _rebuild_tensor, (
            pickle.PickleBuffer(flat),
            dense.dtype,
            dense.shape,
            dense.stride(),
        )


def _rebuild_tensor(buffer: Any, dtype: Any, shape: Any, strides: tuple[int, ...]) -> Any:
    import torch

    return torch.frombuffer(buffer, dtype=dtype).as_strided(shape, strides)


def send_result(connection: socket.socket, result: Any) -> None:
    """Pickle an object into an anonymous file, and send the file descriptor over the socket.

    The call does not wait for the receiver.
    """
    buffers: list[pickle.PickleBuffer] = []
    stream = io.BytesIO()
    _TensorPickler(stream, 5, buffer_callback=buffers.append).dump(result)
    parts = [stream.getbuffer(), *(buffer.raw() for buffer in buffers)]
    header = np.array([len(parts), *map(len, parts)], np.int64)
    with _anonymous_file() as file:
        for part in (header.data.cast("B"), *parts):
            file.write(part)
            file.write(bytes(-len(part) % ALIGNMENT))
        file.flush()
        socket.send_fds(connection, [b"\0"], [file.fileno()])


def receive_result(connection: socket.socket) -> Any:
    """Wait for the next object sent by `send_result`, and return it.

    Raises:
        EOFError: The sender has exited.
    """
    _, descriptors, _, _ = socket.recv_fds(connection, 1, 1)
    if not descriptors:
        raise EOFError
    try:
        memory = _load(descriptors[0])
    finally:
        os.close(descriptors[0])
    (count,) = _COUNT.unpack_from(memory)
    position, parts = _COUNT.size * (count + 1), []
    for size in struct.unpack_from(f"{count}q", memory, _COUNT.size):
        position += -position % ALIGNMENT
        parts.append(memory[position : position + size])
        position += size
    return pickle.loads(parts[0], buffers=parts[1:])


def _anonymous_file() -> Any:
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("mpidl-batch"), "wb")
    return tempfile.TemporaryFile()


def _load(descriptor: int) -> memoryview:
    size = os.fstat(descriptor).st_size
    if size >= MAP_BYTES:
        return memoryview(mmap.mmap(descriptor, size))
    spare = np.empty(size + ALIGNMENT, np.uint8)
    start = -spare.ctypes.data % ALIGNMENT
    memory = spare[start : start + size].data
    os.preadv(descriptor, [memory], 0)
    return memory


PR_SET_PDEATHSIG = 1
# Batch systems and terminals signal every process of a job. The rank then takes some more steps.
STOP_SIGNALS = "SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGXCPU"
CRASH_SIGNALS = "SIGSEGV", "SIGBUS", "SIGFPE", "SIGILL", "SIGABRT"  # MPI installs handlers for them
DESCRIPTORS = Path("/proc/self/fd")


class PendingRead:
    """A future for the result of a job that was submitted to a worker process."""

    def __init__(self, worker: _Worker) -> None:
        self._worker = worker
        self.outcome: tuple[Any, MpidlError | None] | None = None

    def result(self) -> Any:
        """Wait for the result.

        Raises:
            DataError: The job failed, or its worker died.
        """
        while self.outcome is None:
            self._worker.receive()
        result, error = self.outcome
        if error is not None:
            raise error
        return result


class WorkerPool:
    """Calls a function in forked processes, round-robin. One thread creates and uses the pool.

    Args:
        function: Reads `dataset`. Its arguments and its result must be picklable.
    """

    def __init__(self, function: Callable[..., Any], dataset: CustomDataset, count: int) -> None:
        self._workers: deque[_Worker] = deque()
        self.close = weakref.finalize(self, _stop, self._workers, os.getpid())
        for _ in range(count):
            self._workers.append(_Worker(function, dataset))

    def __len__(self) -> int:
        return len(self._workers)

    def submit(self, *arguments: Any) -> PendingRead:
        """Give a job to the next worker."""
        self._workers.rotate(-1)
        return self._workers[0].submit(arguments)


def _stop(workers: deque[_Worker], owner: int) -> None:
    while workers and os.getpid() == owner:  # the user's program may have forked too
        workers.pop().stop()


class _Worker:
    def __init__(self, function: Callable[..., Any], dataset: CustomDataset) -> None:
        self._name = dataset.name
        self._pending: deque[PendingRead] = deque()
        self._progress = memoryview(mmap.mmap(-1, 8)).cast("q")
        self._progress[0] = IDLE
        self._status: int | None = None
        parent, offsets = os.getpid(), _file_offsets()
        self._connection, remote = socket.socketpair()
        for stream in filter(None, (sys.stdout, sys.stderr)):
            stream.flush()  # else the child would print buffered text again
        self._pid = os.fork()
        if not self._pid:
            try:
                self._connection.close()
                _detach(parent, offsets)
                dataset.progress = self._progress
                _serve(function, remote, dataset)
            finally:
                os._exit(1)
        remote.close()

    def submit(self, arguments: tuple[Any, ...]) -> PendingRead:
        with suppress(OSError):  # `receive` reports a dead worker
            self._connection.sendall(pickle.dumps(arguments), getattr(socket, "MSG_NOSIGNAL", 0))
        self._pending.append(PendingRead(self))
        return self._pending[-1]

    def receive(self) -> None:
        """Complete the oldest pending job."""
        try:
            outcome = receive_result(self._connection)
        except (EOFError, OSError):
            outcome = None, self._describe_death()
        self._pending.popleft().outcome = outcome

    def stop(self) -> int:
        """Kill the process if it still runs, and return its exit code."""
        if self._status is None:
            self._status = 0
            with suppress(ProcessLookupError, ChildProcessError):  # if SIGCHLD is ignored
                os.kill(self._pid, signal.SIGKILL)
                self._status = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
            self._connection.close()
        return self._status

    def _describe_death(self) -> DataError:
        status, index = self.stop(), self._progress[0]
        cause = f"exited with status {status}"
        if status < 0:
            cause = f"was killed by signal {-status} ({signal.strsignal(-status)})"
        activity = "between reads" if index == IDLE else f"at sample {index}"
        return DataError(
            f"data worker {self._pid} {cause} {activity} of {self._name}",
            setting="data.workers",
            remedy="if the node ran out of memory, lower data.workers; to debug a crash, set "
            "data.workers = 0",
        )


def _file_offsets() -> dict[int, int]:
    """Return the offset of each regular file that is open for reading."""
    offsets = {}
    for descriptor in (int(path.name) for path in DESCRIPTORS.glob("*")):
        with suppress(OSError):
            mode = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
            is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
            if descriptor > 2 and is_file and mode != os.O_WRONLY:
                offsets[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
    return offsets


def _detach(parent: int, offsets: dict[int, int]) -> None:
    """Set up a forked worker: give it its own signal handlers and file offsets.

    The worker is also made to exit when its parent process does.
    """
    gc.freeze()  # the rank's garbage may have destructors that call MPI or close its files
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    signal.set_wakeup_fd(-1)
    faulthandler.disable()
    for names, action in ((STOP_SIGNALS, signal.SIG_IGN), (CRASH_SIGNALS, signal.SIG_DFL)):
        for name in names:
            signal.signal(getattr(signal, name), action)
    # Forked processes share file offsets, so seek() and read() would return each other's bytes.
    for descriptor, offset in offsets.items():
        with suppress(OSError):
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
            reopened = os.open(DESCRIPTORS / str(descriptor), flags)
            os.lseek(reopened, offset, os.SEEK_SET)
            os.dup2(reopened, descriptor, inheritable=False)
            os.close(reopened)
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)  # the OpenMP threads of the rank do not exist here


def _serve(
    function: Callable[..., Any], connection: socket.socket, dataset: CustomDataset
) -> NoReturn:
    """Run the jobs that arrive from the parent rank, until closing the socket raises EOFError."""
    jobs = connection.makefile("rb")
    while True:
        arguments = pickle.load(jobs)
        try:
            send_result(connection, (function(*arguments), None))
        except MpidlError as error:
            send_result(connection, (None, error))
        except Exception as error:
            what = f"a worker cannot pass a batch of {dataset.name} to its rank"
            remedy = "return objects that can be pickled, or set data.workers = 0"
            failure = user_code_error(what, error, "data.workers").replace(remedy=remedy)
            send_result(connection, (None, failure))
        dataset.progress[0] = IDLE
        for stream in filter(None, (sys.stdout, sys.stderr)):
            stream.flush()
