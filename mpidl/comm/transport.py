"""Streams of a GPU: one beside that which computes, and the one that a caller works on."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Any

import numpy as np
from numpy.typing import NDArray

CHUNK = 8 << 20  # bytes of each of the two pinned buffers
# Elements of one message: MPI libraries count them in 32 bits (Open MPI 5 refuses 2^31).
MOST = 1 << 30


def is_device(buffer: Any) -> bool:
    """Whether `buffer` lies in the memory of a GPU."""
    return hasattr(buffer, "__cuda_array_interface__")


def array_module(buffer: Any) -> Any:
    """numpy, or cupy for a device array."""
    if not is_device(buffer):
        return np
    import cupy

    return cupy


def has_device() -> bool:
    """Whether this process works with a GPU, as far as CuPy was imported."""
    cupy = sys.modules.get("cupy")
    try:
        return cupy is not None and cupy.cuda.runtime.getDeviceCount() > 0
    except Exception:  # no driver
        return False


def settle(buffer: Any) -> None:
    """Wait until everything that was queued for a device array on the current stream is done."""
    array_module(buffer).cuda.get_current_stream().synchronize()


@contextmanager
def host_view(buffer: Any, aware: bool = False) -> Iterator[Any]:
    """`buffer` where MPI can read it: itself, or a pinned copy that is copied back at the end.

    The device stream is synchronized before MPI may read, and before the copy returns to the pool.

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
    """Do elementwise `work` on a device array chunk by chunk in host memory, in place.

    Double buffering: while one chunk is worked on, the next one comes from the device, and the
    previous one returns. One stream does all copies, so that a buffer is not refilled before it
    has been emptied.

    Args:
        buffer: (n,) device array.
        work: Function that changes a chunk in host memory in place; called for each in turn.
        chunk: Bytes of each of the two pinned buffers.
    """
    settle(buffer)
    stream = array_module(buffer).cuda.Stream(non_blocking=True)
    step = max(1, chunk // buffer.dtype.itemsize)
    pieces = [buffer[at : at + step] for at in range(0, buffer.size, step)]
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
    """Start a copy from the device; returns the event that marks its end."""
    piece.get(out=host, stream=stream, blocking=False)
    return stream.record()


def _pinned_like(buffer: Any) -> NDArray[Any]:
    """Pinned memory from CuPy's pool, which is thread-safe; it returns there when released."""
    import cupyx

    host: NDArray[Any] = cupyx.empty_pinned(buffer.shape, buffer.dtype)
    return host


class SideStream:
    """A stream of this thread's GPU, for what goes on while the current one computes."""

    def __init__(self) -> None:
        from cupy.cuda import Device, Stream

        self._device = Device()
        self._stream = Stream(non_blocking=True)

    def run(self, work: Callable[[], None]) -> None:
        """Queue `work` here, behind all that the current stream has now. It may be captured."""
        self._stream.wait_event(mark())
        with self._stream:
            work()

    def mark(self) -> Any:
        """An event behind all that is queued here."""
        with self._stream:
            return mark()

    def join(self) -> None:
        """Later work of the current stream waits for what is queued here."""
        follow(self.mark())

    def enter(self) -> None:
        """Make GPU and stream those of this thread, which has the first GPU else."""
        self._device.use()
        self._stream.use()

    def finish(self, work: Callable[[], None], event: Any) -> None:
        """In a thread that has entered: do `work` after an event, and wait until it is done."""
        self._stream.wait_event(event)
        work()
        self._stream.synchronize()


def mark() -> Any:
    """An event behind all that the current stream has now."""
    from cupy.cuda import Event

    event = Event(disable_timing=True)
    event.record()
    return event


def follow(event: Any) -> None:
    """Later work of the current stream waits for an event."""
    from cupy.cuda import get_current_stream

    get_current_stream().wait_event(event)


class ThreadDevice:
    """The GPU and the stream that a thread works on, for a thread that goes on in its place."""

    def __init__(self) -> None:
        from cupy.cuda import Device, get_current_stream

        self._device, self._stream = Device(), get_current_stream()

    @classmethod
    def here(cls) -> ThreadDevice | None:
        """That of this thread; None without a GPU."""
        return cls() if "cupy" in sys.modules and has_device() else None

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Context manager: work there; at its end all is done."""
        self._device.use()
        with self._stream:
            yield
            mark().synchronize()
