"""The queues of devices that are not there.

`submit(work)` queues a function without arguments on a stream. It runs when something waits for it,
or for work that was queued behind it; order is kept within a stream, and between streams only where
events or the legacy null stream demand it. So a missing wait gives stale numbers, as on a GPU.
Work holds addresses (NumPy views of device memory): it never keeps a block from being given out
again.
"""

from __future__ import annotations

import atexit
import threading
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any

import numpy as np

from tests.gpu.mock_cupy.counters import counters, waited
from tests.gpu.mock_cupy.errors import (
    INVALID_DEVICE,
    INVALID_HANDLE,
    OUT_OF_MEMORY,
    CUDARuntimeError,
)
from tests.gpu.mock_cupy.settings import settings

__all__ = ["Queue", "counters", "current_device", "submit", "wait"]

Work = Callable[[], object]
Mark = tuple["Queue", int]
MAX_QUEUED = 1024  # launches wait for room, as in CUDA


class Queue:
    """The work of one stream.

    Attributes:
        pointer: What CUDA calls the handle; 0 is the legacy null stream.
        blocking: Ordered with the null stream.
        issued: How much was ever queued.
        done: How much of it has run.
        capture: Records work instead, while the stream is captured.
    """

    def __init__(self, pointer: int, device: int, blocking: bool) -> None:
        self.pointer, self.device, self.blocking = pointer, device, blocking
        self.works: deque[tuple[Work, tuple[Mark, ...], bool]] = deque()
        self.issued = self.done = self.busy = 0
        self.dropped = False  # no stream object is left; what was queued still runs
        self.capture: Any = None


class Gpu:
    """One device: the null stream and all others."""

    def __init__(self, number: int) -> None:
        self.null = Queue(0, number, True)
        self.queues = {0: self.null}
        self.used = False  # whether this process has a context on it


class _Thread(threading.local):
    device = 0  # of a new thread
    has_context = False

    def __init__(self) -> None:
        self.streams: dict[int, Any] = {}  # the current stream on each device
        self.entered: list[int] = []  # the devices that were current before `with` blocks
        self.stream_blocks: list[tuple[int, Any]] = []  # devices and streams of `with` blocks


_gpus: dict[int, Gpu] = {}
_earlier = [0]  # how many devices there were in a command before this one
_handles: dict[int, Queue] = {}
_numbers = count()
_state = threading.Condition(threading.RLock())
thread = _Thread()


def gpu(number: int | None = None) -> Gpu:
    """A device, of which this process has a context from now on."""
    number = thread.device if number is None else number
    if number == settings.full:
        raise CUDARuntimeError(OUT_OF_MEMORY)
    if number == thread.device:
        thread.has_context = True
    found = _gpus.get(number)  # threads may look at devices that an earlier test had
    if found is None and not 0 <= number < max(settings.devices, _earlier[0]):
        raise CUDARuntimeError(INVALID_DEVICE)
    if found is None:
        found = _gpus.setdefault(number, Gpu(number))
    found.used = True
    return found


def current_device() -> int:
    """The device that calls of this thread go to."""
    return thread.device


def use_device(number: int) -> None:
    """Make a device current in this thread."""
    gpu(number)
    thread.device = number
    thread.has_context = True


def contexts() -> set[int]:
    """The devices on which this process has a context: memory is taken there."""
    return {number for number, found in _gpus.items() if found.used}


def forget_contexts() -> None:
    """As in a new process: device 0 is current, and no device has memory of this process.

    Devices of an earlier command stay known: its threads may still look at them.
    """
    _earlier[0] = max(_earlier[0], settings.devices)
    thread.device = 0
    for found in _gpus.values():
        found.used = False


def create_queue(blocking: bool) -> Queue:
    """A stream on the current device."""
    owner = gpu()
    with _state:
        for old in [old for old in owner.queues.values() if old.dropped and not old.works]:
            del owner.queues[old.pointer], _handles[old.pointer]
        pointer = 0x10000 + 16 * next(_numbers)
        queue = _handles[pointer] = owner.queues[pointer] = Queue(pointer, thread.device, blocking)
    return queue


def queue_of(stream: Any = None) -> Queue:
    """The queue of a stream: an object with `ptr`, a handle, or None for the current one."""
    if stream is None:
        stream = thread.streams.get(thread.device, 0)
    pointer = getattr(stream, "ptr", stream)
    return gpu().null if pointer in (0, 1) else _handles[int(pointer)]


def submit(work: Work, stream: Any = None, *, together: bool = False) -> None:
    """Queue `work()`, or record it where the stream is captured.

    Args:
        work: Called without arguments, at any later time, by any thread.
        stream: Stream object, its handle, or None for the current one of this thread.
        together: The work waits for other ranks that do the same. It runs when something waits for
            it, or when the program has been idle, as a GPU would not need the host for it.

    Raises:
        CUDARuntimeError: The stream belongs to another device than the current one.
    """
    queue = queue_of(stream)
    if queue.device != thread.device:
        raise CUDARuntimeError(INVALID_HANDLE)
    if queue.capture is not None:
        queue.capture.add(work, queue)
        queue.capture.together |= together
        return
    push(queue, work, (), together)
    if together:
        _help()
    if not settings.late:
        advance(queue, queue.issued)
    elif settings.early and settings.random.random() < settings.early:
        _run_some(queue.device)
    if queue.issued - queue.done > MAX_QUEUED:
        advance(queue, queue.done + 1)


def push(queue: Queue, work: Work, needs: tuple[Mark, ...], together: bool = False) -> None:
    """Append to a queue, behind `needs` and what the null stream is ordered with."""
    owner = _gpus[queue.device]
    with _state:
        if len(owner.queues) > 1 and queue.blocking:
            others = owner.queues.values() if queue is owner.null else (owner.null,)
            needs += tuple(
                (other, other.issued)
                for other in others
                if other is not queue and other.blocking and other.done < other.issued
            )
        queue.works.append((work, needs, together))
        queue.issued += 1


def advance(queue: Queue, number: int) -> None:
    """Run the work of a queue until `number` pieces are done, and all that these need."""
    if queue.done >= number:
        return
    with np.errstate(all="ignore"):
        while queue.done < number:
            if settings.seed and settings.random.random() < 0.3:
                _run_some(queue.device)  # perhaps also the rest of this queue
            else:
                _run_one(queue)


def _run_one(queue: Queue, *, ready: bool = False) -> None:
    """The next piece, unless another thread is at it: then wait for that.

    Args:
        queue: Where it is.
        ready: Only if nothing has to run before it.
    """
    with _state:
        if ready and not _ready(queue):
            return
        if queue.busy:
            assert queue.busy != threading.get_ident(), "work that waits for its own stream"
            _state.wait(0.1)
            return
        if not queue.works:
            return
        queue.busy = threading.get_ident()
        work, needs, _ = queue.works.popleft()
    try:
        for other, number in needs:
            advance(other, number)
        work()
    finally:
        with _state:
            queue.done += 1
            queue.busy = 0
            _state.notify_all()


def _run_some(device: int) -> None:
    """Run a few pieces that are ready, of any stream."""
    for _ in range(settings.random.randrange(1, 8)):
        with _state:
            ready = [queue for queue in _gpus[device].queues.values() if _ready(queue)]
        if not ready:
            return
        with np.errstate(all="ignore"):
            _run_one(settings.random.choice(ready), ready=True)


def nudge(queue: Queue) -> None:
    """Let the device go on by a piece that this queue waits for, but not for other ranks."""
    if queue.busy or not queue.works:
        return
    _, needs, together = queue.works[0]
    first = next((other for other, number in needs if other.done < number), None)
    if first is not None:
        nudge(first)
    elif not together:
        advance(queue, queue.done + 1)


def _ready(queue: Queue) -> bool:
    if queue.busy or not queue.works:
        return False
    _, needs, together = queue.works[0]
    return not together and all(other.done >= number for other, number in needs)


def abandon_captures() -> None:
    """End what a failed test has left, for the tests after it."""
    for queue in [found.null for found in _gpus.values()] + list(_handles.values()):
        queue.capture = None


def refuse_capture() -> None:
    """Raise where the current stream is captured: what follows would wait for it."""
    queue = queue_of()
    if queue.capture is not None:
        queue.capture.refuse()


def wait(queue: Queue, how: str, number: int | None = None) -> None:
    """The host waits for a stream, or for its first `number` pieces."""
    waited(how)
    advance(queue, queue.issued if number is None else number)


def wait_for_device(number: int, how: str = "Device.synchronize") -> None:
    """The host waits for all streams of a device."""
    waited(how)
    for queue in list(gpu(number).queues.values()):
        if queue.capture is not None:
            queue.capture.refuse()
        advance(queue, queue.issued)


_over = threading.Event()
_helpers: list[threading.Thread] = []


def _help() -> None:
    """Start the thread that runs what other ranks wait for while this one is busy elsewhere."""
    if not _helpers:
        _helpers.append(threading.Thread(target=_serve, name="mock-device", daemon=True))
        _helpers[0].start()


@atexit.register
def _end_helpers() -> None:
    """A thread that Python stops anywhere while it ends may hold what others then wait for."""
    _over.set()
    for helper in _helpers:
        helper.join(1)


def _serve() -> None:
    seen: tuple[int, ...] = ()
    while not _over.wait(0.02):
        queues = list(_handles.values()) + [found.null for found in list(_gpus.values())]
        state = tuple(queue.issued + queue.done for queue in queues)
        if state == seen:
            for queue in queues:
                if any(together for _, _, together in list(queue.works)):
                    advance(queue, queue.issued)
        seen = state
