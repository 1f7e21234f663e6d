"""Makes device buffers accessible to MPI, and overlaps communication using streams and a thread.

Host memory is passed directly. Device memory is passed directly to a GPU-aware MPI, and is
otherwise staged through pinned host memory. Each caller takes its own staging buffer from a
pinned memory pool, so threads may communicate concurrently.

A device array is a CuPy array or a `TensorArray`. An argument `like` is such an array, and selects
the streams of its library and device. Without it, they are those of CuPy's current device.
"""

from __future__ import annotations

import queue
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from itertools import cycle
from typing import Any, ParamSpec, TypeVar

import numpy as np
from numpy.typing import NDArray

from mpidl.base.accelerator.array import TensorArray, tensor_module
from mpidl.base.accelerator.capture import ignoring_captures
from mpidl.base.accelerator.gpus import current_gpu
from mpidl.base.accelerator.process import has_cuda_context, is_cupy, using_gpu
from mpidl.base.accelerator.streams import TensorEvent, TensorStream, using_stream
from mpidl.comm import mpi

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class CommunicationThread:
    """Runs submitted jobs in order on a background thread.

    `drain` raises the first error; the jobs after it are skipped.

    One thread calls `submit` and `drain`. Whatever a job uses (its bucket, the group, the
    compressor) belongs to the communication thread from `submit` until `drain` returns.

    Args:
        enter: Called in the new thread before its first job, to select its GPU.
    """

    def __init__(self, enter: Callable[[], None] | None = None) -> None:
        self._enter = enter
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._done = threading.Semaphore(0)
        self._pending = 0
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._work, name="mpidl-exchange", daemon=True)
        self._thread.start()
        mpi.before_finalize(self.close)

    def submit(self, job: Callable[[], None]) -> None:
        """Enqueue a job; returns immediately."""
        self._pending += 1
        self._jobs.put(job)

    def wait(self) -> None:
        """Wait until all submitted jobs are done."""
        while self._pending:  # counted one by one: Ctrl-C can interrupt the wait
            self._done.acquire()
            self._pending -= 1

    def drain(self) -> None:
        """Wait until all submitted jobs are done; raise the first error among them."""
        self.wait()
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def close(self) -> None:
        """End the thread after the jobs that are queued."""
        mpi.cancel_hook(self.close)
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join(timeout=5)

    def _work(self) -> None:
        enter = self._enter
        while (job := self._jobs.get()) is not None:
            try:
                if self._error is None:
                    if enter is not None:  # inside the try, so that `drain` raises its error
                        enter()
                        enter = None
                    job()
            except BaseException as error:
                self._error = error
            finally:
                self._done.release()


CHUNK = 8 << 20  # bytes of each of the two pinned buffers
# Larger host copies use pageable memory. CuPy and PyTorch round pinned blocks up to a power of two,
# and keep them for the life of the process.
MAX_PINNED = 256 << 20
# Maximum elements per message: MPI counts are 32-bit (Open MPI 5 refuses 2^31).
MAX_COUNT = 1 << 30


def is_device(buffer: Any) -> bool:
    """Return whether `buffer` is a CuPy array or a `TensorArray`, even one on the device "cpu"."""
    return type(buffer) is TensorArray or hasattr(buffer, "__cuda_array_interface__")


def on_its_gpu(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Decorate a function, so that the GPU of its first CuPy argument is current while it runs."""

    @wraps(function)
    def call(*args: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
        if "cupy" in sys.modules:
            values = [*args, *options.values()]
            if values and isinstance(values[0], list | tuple):  # of a grouped collective
                values += values[0]
            array: Any = next(filter(is_cupy, values), None)
            if array is not None:
                with using_gpu(array.device.id):
                    return function(*args, **options)
        return function(*args, **options)

    return call


def array_module(buffer: Any) -> Any:
    """Return the module that creates arrays like `buffer`: numpy, cupy or a `TensorModule`."""
    if type(buffer) is TensorArray:
        return tensor_module(buffer.device)
    if not is_device(buffer):
        return np
    import cupy

    return cupy


def has_device() -> bool:
    """Return whether CuPy is imported and finds a GPU."""
    cupy = sys.modules.get("cupy")
    try:
        return cupy is not None and cupy.cuda.runtime.getDeviceCount() > 0
    except Exception:  # no driver
        return False


def current_stream(like: Any = None) -> Any:
    """Return this thread's current stream."""
    if type(like) is TensorArray:
        return TensorStream(like.device)
    from cupy.cuda import get_current_stream

    return get_current_stream()


def _new_stream(like: Any) -> Any:
    if type(like) is TensorArray:
        return TensorStream(like.device, new=True)
    from cupy.cuda import Stream

    try:  # communication should not wait for the queued blocks of a large kernel
        return Stream(non_blocking=True, priority=-1)
    except TypeError:  # before CuPy 14
        return Stream(non_blocking=True)


def device_selector(like: Any) -> Callable[[], None]:
    """Return a function that makes the device of `like` current in another thread."""
    if type(like) is TensorArray:
        return TensorStream(like.device).use
    from cupy.cuda import Device

    use: Callable[[], None] = Device().use
    return use


def settle(buffer: Any) -> None:
    """Synchronize the current stream of a device array."""
    current_stream(buffer).synchronize()


@contextmanager
def host_view(buffer: Any, aware: bool = False) -> Iterator[Any]:
    """Yield an array that MPI can read: `buffer` itself, or a host copy of it.

    A host copy is written back to `buffer` on exit. The CUDA stream is synchronized before MPI
    reads the array, and again before the copy is freed.

    Args:
        buffer: Host or device array.
        aware: Whether MPI can read device memory.
    """
    if not is_device(buffer):
        yield buffer
        return
    if aware:
        settle(buffer)
        yield buffer
        return
    is_large = buffer.nbytes > MAX_PINNED
    host = np.empty(buffer.shape, buffer.dtype) if is_large else empty_pinned_like(buffer)
    buffer.get(out=host)
    yield host
    buffer.set(host)
    settle(buffer)


def in_chunks(buffer: Any, work: Callable[[NDArray[Any]], None], chunk: int = CHUNK) -> None:
    """Apply an elementwise host function to a device array in place, chunk by chunk.

    Double buffering overlaps the work on one chunk with the copies of the previous and next chunks.
    All copies use one stream, so a pinned buffer is never refilled before it is copied back.

    Args:
        buffer: (n,) device array.
        work: Function that modifies a host chunk in place.
        chunk: Size in bytes of each of the two pinned buffers.
    """
    settle(buffer)
    stream = _new_stream(buffer)
    step = max(1, chunk // buffer.dtype.itemsize)
    pieces = [buffer[offset : offset + step] for offset in range(0, buffer.size, step)]
    turns = empty_pinned_like(buffer[:step]), empty_pinned_like(buffer[:step])
    hosts = [turn[: piece.size] for turn, piece in zip(cycle(turns), pieces, strict=False)]
    try:
        arrived = [_fetch(pieces[0], hosts[0], stream)]
        for index, piece in enumerate(pieces):
            if index + 1 < len(pieces):
                arrived.append(_fetch(pieces[index + 1], hosts[index + 1], stream))
            arrived[index].synchronize()
            work(hosts[index])
            piece.set(hosts[index], stream=stream)
    finally:
        stream.synchronize()


def _fetch(piece: Any, host: NDArray[Any], stream: Any) -> Any:
    """Start a device-to-host copy, and return the CUDA event that marks its end."""
    piece.get(out=host, stream=stream, blocking=False)
    return stream.record()


def empty_pinned_like(buffer: Any) -> NDArray[Any]:
    """Allocate a host array like `buffer` from a thread-safe pinned memory pool."""
    if type(buffer) is TensorArray:
        return tensor_module(buffer.device).empty_pinned(buffer.shape, buffer.dtype)
    import cupyx

    host: NDArray[Any] = cupyx.empty_pinned(buffer.shape, buffer.dtype)
    return host


class SideStream:
    """A second stream of a GPU, for overlapping communication with computation."""

    def __init__(self, like: Any = None) -> None:
        self._like = array_module(like).empty(0) if type(like) is TensorArray else None
        self._select_device = device_selector(like)
        self._stream = _new_stream(like)

    def ready(self) -> Any:
        """Record and return an event on the current stream of this stream's device."""
        return mark(self._like)

    def run(self, work: Callable[[], None]) -> None:
        """Enqueue `work` after the current stream's pending work. Supports graph capture."""
        self._stream.wait_event(self.ready())
        with using_stream(self._stream):
            work()

    def mark(self) -> Any:
        """Record and return an event on the side stream."""
        if type(self._stream) is TensorStream:  # making it current takes long
            return self._stream.record()
        with using_stream(self._stream):
            return self.ready()

    def join(self) -> None:
        """Make the current stream wait for the side stream's pending work."""
        follow(self.mark())

    def enter(self) -> None:
        """Make this device and stream current in the calling thread."""
        self._select_device()
        self._stream.use()

    def finish(self, work: Callable[[], None], event: Any) -> None:
        """Run `work` on the side stream after `event`, and wait for it. Call `enter` first."""
        self._stream.wait_event(event)
        work()
        self._stream.synchronize()


def mark(like: Any = None) -> Any:
    """Record and return an event on the current stream."""
    if type(like) is TensorArray:
        return TensorStream(like.device).record()
    from cupy.cuda import Event

    event = Event(disable_timing=True)
    event.record()
    return event


def follow(event: Any) -> None:
    """Make the current stream wait for `event`."""
    stream = TensorStream(event.device) if type(event) is TensorEvent else current_stream()
    stream.wait_event(event)


class ThreadDevice:
    """A thread's current devices and streams in CuPy and PyTorch, saved for a worker thread."""

    def __init__(self, in_cupy: bool, gpu: Any) -> None:
        self._cupy = (device_selector(None), current_stream()) if in_cupy else None
        self._torch = None if gpu is None else TensorStream(gpu)

    @classmethod
    def here(cls) -> ThreadDevice | None:
        """Return the calling thread's devices and streams, or None if it uses no GPU."""
        in_cupy, gpu = has_cuda_context(), current_gpu()
        return cls(in_cupy, gpu) if in_cupy or gpu is not None else None

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Use the saved streams inside a `with` block, and synchronize CuPy's on exit."""
        if self._torch is not None:
            self._torch.use()
        stream = None
        if self._cupy is not None:
            select_device, stream = self._cupy
            select_device()
        with ignoring_captures(), using_stream(stream):
            yield
            if stream is not None:
                mark().synchronize()
