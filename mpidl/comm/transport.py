"""Makes device buffers accessible to MPI, and overlaps communication using streams and a thread.

Host memory is passed directly. Device memory is passed directly to a GPU-aware MPI, and is
otherwise staged through pinned host memory. Each caller takes its own staging buffer from CuPy's
pinned memory pool, so threads may communicate concurrently.
"""

from __future__ import annotations

import queue
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm import mpi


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

    def drain(self) -> None:
        """Wait until all submitted jobs are done; raise the first error among them."""
        while self._pending:  # counted one by one: Ctrl-C can interrupt the wait
            self._done.acquire()
            self._pending -= 1
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def close(self) -> None:
        """End the thread after the jobs that are queued."""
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
# Maximum elements per message: MPI counts are 32-bit (Open MPI 5 refuses 2^31).
MOST = 1 << 30


def is_device(buffer: Any) -> bool:
    """Return whether `buffer` is in GPU memory."""
    return hasattr(buffer, "__cuda_array_interface__")


def array_module(buffer: Any) -> Any:
    """Return cupy for a device array, else numpy."""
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


def settle(buffer: Any) -> None:
    """Synchronize the current stream of a device array."""
    array_module(buffer).cuda.get_current_stream().synchronize()


@contextmanager
def host_view(buffer: Any, aware: bool = False) -> Iterator[Any]:
    """Yield an array that MPI can read: `buffer` itself, or a pinned host copy of it.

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
    host = _pinned_like(buffer)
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
    stream = array_module(buffer).cuda.Stream(non_blocking=True)
    step = max(1, chunk // buffer.dtype.itemsize)
    pieces = [buffer[offset : offset + step] for offset in range(0, buffer.size, step)]
    turns = _pinned_like(buffer[:step]), _pinned_like(buffer[:step])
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


def _pinned_like(buffer: Any) -> NDArray[Any]:
    """Allocate a host array like `buffer` from CuPy's thread-safe pinned memory pool."""
    import cupyx

    host: NDArray[Any] = cupyx.empty_pinned(buffer.shape, buffer.dtype)
    return host


class SideStream:
    """A second CUDA stream, for overlapping communication with computation."""

    def __init__(self) -> None:
        from cupy.cuda import Device, Stream

        self._device = Device()
        self._stream = Stream(non_blocking=True)

    def run(self, work: Callable[[], None]) -> None:
        """Enqueue `work` after the current stream's pending work. Supports graph capture."""
        self._stream.wait_event(mark())
        with self._stream:
            work()

    def mark(self) -> Any:
        """Record and return an event on the side stream."""
        with self._stream:
            return mark()

    def join(self) -> None:
        """Make the current stream wait for the side stream's pending work."""
        follow(self.mark())

    def enter(self) -> None:
        """Make this device and stream current in the calling thread."""
        self._device.use()
        self._stream.use()

    def finish(self, work: Callable[[], None], event: Any) -> None:
        """Run `work` on the side stream after `event`, and wait for it. Call `enter` first."""
        self._stream.wait_event(event)
        work()
        self._stream.synchronize()


def mark() -> Any:
    """Record and return an event on the current stream."""
    from cupy.cuda import Event

    event = Event(disable_timing=True)
    event.record()
    return event


def follow(event: Any) -> None:
    """Make the current stream wait for `event`."""
    from cupy.cuda import get_current_stream

    get_current_stream().wait_event(event)


class ThreadDevice:
    """A thread's current device and stream, saved so that a worker thread can use them."""

    def __init__(self) -> None:
        from cupy.cuda import Device, get_current_stream

        self._device, self._stream = Device(), get_current_stream()

    @classmethod
    def here(cls) -> ThreadDevice | None:
        """Return the calling thread's device and stream, or None without a GPU."""
        return cls() if "cupy" in sys.modules and has_device() else None

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Use the saved device and stream inside a `with` block, and synchronize on exit."""
        self._device.use()
        with self._stream:
            yield
            mark().synchronize()
