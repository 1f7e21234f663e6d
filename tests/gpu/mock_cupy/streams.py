"""`cupy.cuda.Stream`, `Event` and `Device` on the queues of `device`."""

from __future__ import annotations

import os
import time
from typing import Any

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.capture import Capture, Graph
from tests.gpu.mock_cupy.device import Queue, queue_of, thread
from tests.gpu.mock_cupy.errors import (
    CAPTURE_UNMATCHED,
    CAPTURED_EVENT,
    INVALID_HANDLE,
    INVALID_VALUE,
    CUDARuntimeError,
)
from tests.gpu.mock_cupy.settings import settings


class Event:
    """A point in the work of a stream; one that was never recorded has happened."""

    def __init__(
        self, block: bool = False, disable_timing: bool = False, interprocess: bool = False
    ) -> None:
        device.gpu()
        self.device = thread.device
        self.timed = not disable_timing
        self.time = 0.0
        self._mark: tuple[Queue, int] | None = None
        self._capture: Capture | None = None
        self._captured: tuple[int, ...] = ()

    def record(self, stream: Any = None) -> None:
        """Mark the end of what the stream has now."""
        queue = queue_of(stream)
        if queue.device != self.device or thread.device != self.device:
            raise CUDARuntimeError(INVALID_HANDLE)
        self._capture = queue.capture
        if queue.capture is not None:
            self._captured = queue.capture.tails[queue]
            return
        device.push(queue, self._note, ())
        self._mark = queue, queue.issued
        if not settings.late:
            device.advance(queue, queue.issued)

    @property
    def ptr(self) -> Event:
        """The handle that functions of the runtime take."""
        return self

    def _note(self) -> None:
        self.time = time.perf_counter()

    @property
    def done(self) -> bool:
        """Whether it has happened. Asking lets the device go on, so that a loop ends."""
        self._check()
        if self._mark is None:
            return True
        queue, number = self._mark
        if queue.done < number:
            device.nudge(queue)
            return False
        return True

    def synchronize(self) -> None:
        """The host waits for it."""
        self._check()
        if self._mark is not None:
            device.wait(self._mark[0], "Event.synchronize", self._mark[1])

    def follow(self, queue: Queue) -> None:
        """Let later work of `queue` wait for it."""
        if self._capture is not None and queue.capture is None:
            queue.capture = self._capture  # the stream joins the capture
        if queue.capture is not None:
            queue.capture.follow(queue, self._capture, self._captured)
        elif self._mark is not None:
            device.push(queue, int, (self._mark,))

    def _check(self) -> None:
        if self._capture is not None:
            self._capture.refuse(CAPTURED_EVENT)


class Stream:
    """A stream of the device that was current when it was made; `Stream.null` is of any."""

    null: Any = None
    owner: Any = None

    def __init__(
        self, null: bool = False, non_blocking: bool = False, ptds: bool = False, priority: Any = 0
    ) -> None:
        assert not ptds, "the stand-in has no default streams for each thread"
        self.ptr, self.device_id = 0, -1
        self.is_non_blocking = non_blocking
        if not null:
            queue = device.create_queue(not non_blocking)
            self.ptr, self.device_id = queue.pointer, queue.device

    @classmethod
    def from_external(cls, owner: Any) -> Stream:
        """Return a view of another library's stream, which implements the CUDA stream protocol."""
        view = cls(null=True)
        view.ptr, view.owner = owner.__cuda_stream__()[1], owner
        return view

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Stream) and self.ptr == other.ptr

    def __hash__(self) -> int:
        return self.ptr

    def __del__(self) -> None:
        if self.ptr and self.owner is None:
            queue_of(self).dropped = True

    def use(self) -> Stream:
        """Make it the current stream of this thread."""
        if self.device_id not in (-1, thread.device):
            raise RuntimeError(
                f"The device that the stream is created on ({self.device_id})"
                f" does not match with the current device ({thread.device})"
            )
        thread.streams[thread.device] = self
        return self

    def __enter__(self) -> Stream:
        thread.stream_blocks.append((thread.device, self.use()))
        return self

    def __exit__(self, *error: object) -> None:
        """Return to the enclosing block's stream. CuPy 14.2 forgets the stream of `use`."""
        number, _ = thread.stream_blocks.pop()
        enclosing = [stream for gpu, stream in thread.stream_blocks if gpu == number]
        thread.streams[number] = enclosing[-1] if enclosing else Stream.null

    @property
    def done(self) -> bool:
        """Whether nothing is left. Asking lets the device go on, so that a loop ends."""
        queue = self._uncaptured()
        left = queue.issued > queue.done
        if left:
            device.nudge(queue)
        return not left

    def synchronize(self) -> None:
        """The host waits for all work of the stream."""
        device.wait(self._uncaptured(), "Stream.synchronize")

    def record(self, event: Event | None = None) -> Event:
        """Mark what the stream has now, by a new event where none is given."""
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        """Later work of the stream waits for the event."""
        event.follow(queue_of(self))

    def launch_host_func(self, callback: Any, arg: Any) -> None:
        """Call `callback(arg)` in the order of the stream."""
        device.submit(lambda: callback(arg), self)

    def begin_capture(self, mode: Any = None) -> None:
        """Record what is queued from now on."""
        if not self.ptr:
            raise RuntimeError("cannot capture on the default (legacy) stream")
        Capture(queue_of(self))

    def end_capture(self) -> Graph:
        """What was recorded; the stream works as before from now on, also if this raises."""
        queue = queue_of(self)
        if queue.capture is None:
            raise CUDARuntimeError(CAPTURE_UNMATCHED)
        graph: Graph = queue.capture.end(queue)
        return graph

    def is_capturing(self) -> bool:
        """Whether work is recorded."""
        return queue_of(self).capture is not None

    def _uncaptured(self) -> Queue:
        queue = queue_of(self)
        if queue.capture is not None:
            queue.capture.refuse()
        return queue


class Device:
    """A device; the current one of this thread by default."""

    def __init__(self, number: Any = None) -> None:
        self.id = thread.device if number is None else int(number)

    def __int__(self) -> int:
        return self.id

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Device) and self.id == other.id

    def __hash__(self) -> int:
        return self.id

    def use(self) -> Device:
        """Make it current in this thread."""
        device.use_device(self.id)
        return self

    def __enter__(self) -> Device:
        thread.entered.append(thread.device)
        return self.use()

    def __exit__(self, *error: object) -> None:
        device.use_device(thread.entered.pop())

    def synchronize(self) -> None:
        """The host waits for all streams of the device."""
        device.wait_for_device(self.id)

    @property
    def pci_bus_id(self) -> str:
        """Another one for each device."""
        domain = os.getpid() if settings.isolated else 0
        return f"{domain:04X}:{self.id:02X}:00.0"

    @property
    def compute_capability(self) -> str:
        """Such as "90"."""
        return f"{round(settings.capability * 10)}"

    @property
    def mem_info(self) -> tuple[int, int]:
        """Free and all bytes."""
        from tests.gpu.mock_cupy.memory import taken

        return settings.memory - taken(self.id), settings.memory


def get_current_stream(device_id: int = -1) -> Stream:
    """The current stream of this thread on a device."""
    number = thread.device if device_id == -1 else device_id
    current: Stream = thread.streams.get(number, Stream.null)
    return current


def elapsed(start: Event, end: Event) -> float:
    """Milliseconds between two events that have happened."""
    if not (start.timed and end.timed):
        raise CUDARuntimeError(INVALID_HANDLE)
    if not (start.time and end.time):
        raise CUDARuntimeError(INVALID_VALUE)
    return 1000 * (end.time - start.time)


Stream.null = Stream(null=True)
