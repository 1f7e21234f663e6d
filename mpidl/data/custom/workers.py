"""Worker processes that prefetch samples of a custom dataset for an MPI rank.

Like the workers of a PyTorch DataLoader, they are forked by default, so they share the dataset's
memory and need not construct or pickle the dataset. A spawned worker is a new interpreter, which
constructs the dataset again. Workers never call MPI. They exit through `os._exit`, which skips the
exit handlers of MPI and HDF5.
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
import select
import signal
import socket
import stat
import struct
import subprocess
import sys
import tempfile
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import numpy as np

from mpidl.comm.hangs.watchdog import await_helper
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
        # `socket.send_fds` ignores its flags
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", file.fileno())
        connection.sendmsg([b"\0"], [rights], getattr(socket, "MSG_NOSIGNAL", 0))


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
        return open(os.memfd_create("mpidl-batch"), "w+b")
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
STARTING = -2  # in `CustomDataset.progress`
_SPAWNED = (
    "import sys; sys.path[:] = sys.argv[4:]; from mpidl.data.custom.workers import run_spawned; "
    "run_spawned(*map(int, sys.argv[1:4]))"
)


class PendingRead:
    """A future for the result of a job that was submitted to a worker process."""

    def __init__(self, worker: _Worker) -> None:
        self._worker = worker
        self.outcome: tuple[Any, MpidlError | None] | None = None

    def result(self) -> Any:
        """Wait for the result.

        Raises:
            DataError: The job failed, or its worker died or is stuck.
        """
        while self.outcome is None:
            self._worker.receive()
        result, error = self.outcome
        if error is not None:
            raise error
        return result


class WorkerPool:
    """Calls a function in worker processes, round-robin. One thread creates and uses the pool.

    Args:
        function: Reads `dataset`. Its arguments and its result must be picklable.
        spawn: Start new interpreters instead of forking. `function` must then be picklable too.

    Raises:
        DataError: The dataset cannot be passed to a spawned worker.
    """

    def __init__(
        self, function: Callable[..., Any], dataset: CustomDataset, count: int, *, spawn: bool
    ) -> None:
        self._workers: deque[_Worker] = deque()
        self.close = weakref.finalize(self, _stop, self._workers, os.getpid())
        for _ in range(count):
            self._workers.append(_Worker(function, dataset, spawn=spawn))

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
    def __init__(
        self, function: Callable[..., Any], dataset: CustomDataset, *, spawn: bool
    ) -> None:
        self._name = dataset.name
        self._pending: deque[PendingRead] = deque()
        self._status: int | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._connection, remote = socket.socketpair()
        self._poll = select.poll()
        self._poll.register(self._connection, select.POLLIN)
        with remote, _anonymous_file() as shared:
            shared.truncate(_COUNT.size)
            self._progress = _map_progress(shared.fileno())
            self._progress[0] = STARTING if spawn else IDLE
            if spawn:
                self._pid = self._spawn(function, dataset, (remote.fileno(), shared.fileno()))
            else:
                self._pid = self._fork(function, dataset, remote)

    def _fork(
        self, function: Callable[..., Any], dataset: CustomDataset, remote: socket.socket
    ) -> int:
        parent, offsets = os.getpid(), _file_offsets()
        for stream in filter(None, (sys.stdout, sys.stderr)):
            stream.flush()  # else the child would print buffered text again
        if pid := os.fork():
            return pid
        try:
            self._connection.close()
            _detach(parent, offsets)
            dataset.progress = self._progress
            _serve(function, remote, dataset)
        finally:
            os._exit(1)

    def _spawn(
        self, function: Callable[..., Any], dataset: CustomDataset, descriptors: tuple[int, int]
    ) -> int:
        try:
            send_result(self._connection, (function, dataset))
        except Exception as error:
            self._connection.close()
            raise _cannot_spawn(error) from error
        command = [
            sys.executable,
            "-c",
            _SPAWNED,
            *map(str, (os.getpid(), *descriptors)),
            *sys.path,
        ]
        # The child inherits the mask, which protects it until it ignores these signals.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.Signals[n] for n in STOP_SIGNALS])
        try:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, pass_fds=descriptors
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return self._process.pid

    def submit(self, arguments: tuple[Any, ...]) -> PendingRead:
        with suppress(OSError):  # `receive` reports a dead worker
            send_result(self._connection, arguments)
        self._pending.append(PendingRead(self))
        return self._pending[-1]

    def receive(self) -> None:
        """Complete the oldest pending job."""
        try:
            limit = await_helper(self._has_answered, self._describe)
            outcome = (None, self._give_up(limit)) if limit else receive_result(self._connection)
        except (EOFError, OSError):
            outcome = None, self._describe_death()
        self._pending.popleft().outcome = outcome

    def _has_answered(self, seconds: float) -> bool:
        return self._status is not None or bool(self._poll.poll(1000 * seconds))

    def _describe(self) -> str:
        index = self._progress[0]
        if index == STARTING:  # it counts as progress while the worker imports or constructs
            with suppress(OSError):
                ticks = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()[11]
                return f"data worker {self._pid} of {self._name} at start-up ({ticks} CPU ticks)"
        activity = f"at sample {index}" if index >= 0 else "between reads"
        return f"data worker {self._pid} of {self._name} {activity}"

    def _give_up(self, limit: float) -> DataError:
        worker = self._describe()
        self.stop()
        return DataError(
            f"{worker} has made no progress for {limit:g} s",
            setting="data.workers",
            remedy="if the dataset uses threads, which a fork does not copy, set data.start_method "
            '= "spawn" or data.workers = 0; if it is only slow, raise sync.watchdog or '
            "MPIDL_WATCHDOG",
        )

    def stop(self) -> int:
        """Kill the process if it still runs, and return its exit code."""
        if self._status is None:
            self._status = 0
            with suppress(ProcessLookupError, ChildProcessError):  # if SIGCHLD is ignored
                os.kill(self._pid, signal.SIGKILL)
                self._status = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
            if self._process is not None:
                self._process.returncode = self._status  # it must not wait for the pid again
            self._connection.close()
        return self._status

    def _describe_death(self) -> DataError:
        status, index = self.stop(), self._progress[0]
        cause = f"exited with status {status}"
        if status < 0:
            cause = f"was killed by signal {-status} ({signal.strsignal(-status)})"
        activity = {IDLE: "between reads", STARTING: "at start-up"}.get(index, f"at sample {index}")
        return DataError(
            f"data worker {self._pid} {cause} {activity} of {self._name}",
            setting="data.workers",
            remedy="if the node ran out of memory, lower data.workers; to debug a crash, set "
            "data.workers = 0",
        )


def _map_progress(descriptor: int) -> Any:
    return memoryview(mmap.mmap(descriptor, _COUNT.size)).cast("q")


def _cannot_spawn(error: Exception) -> DataError:
    failure = user_code_error("a spawned worker cannot get its dataset", error, "data.start_method")
    remedy = 'name its code, as in "data.py:NAME", or set data.start_method = "fork"'
    return failure.replace(remedy=remedy)


def run_spawned(parent: int, descriptor: int, shared: int) -> NoReturn:
    """Run a spawned worker, given the descriptors of its socket and of its progress counter."""
    connection = socket.socket(fileno=descriptor)
    try:
        _detach(parent, {})
        function, dataset = receive_result(connection)
    except Exception as error:
        send_result(connection, (None, _cannot_spawn(error)))
        while True:  # the rank reads the error, and then stops this process
            signal.pause()
    try:
        dataset.progress = _map_progress(shared)
        _serve(function, connection, dataset)
    finally:
        os._exit(1)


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
    """Set up a worker: give it its own signal handlers and file offsets.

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


def _serve(
    function: Callable[..., Any], connection: socket.socket, dataset: CustomDataset
) -> NoReturn:
    """Run the jobs that arrive from the parent rank, until closing the socket raises EOFError."""
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)  # the OpenMP threads of the rank do not exist in a fork
    while True:
        arguments = receive_result(connection)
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
