"""Asynchronous operations of a group: a thread runs them in order and fuses small all-reduces.

Handing an operation to another thread costs more than reducing a small array. Queued all-reduces
are therefore fused into one message, as in Horovod (Sergeev and Del Balso, 2018). All ranks must
fuse the same number of all-reduces. Each rank counts the compatible all-reduces at the front of its
queue, and the smallest count of any rank is used.

Operations that use NCCL bypass the thread, because NCCL deadlocks if two threads enqueue their
calls in an order that differs among ranks. The caller enqueues them on a side stream instead.
"""

from __future__ import annotations

import queue
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.accelerator.array import TensorArray
from mpidl.base.log import logger
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.reduction import FLOAT16, NUMBERS, OP_CODES
from mpidl.comm import mpi
from mpidl.comm.hangs.watchdog import bounded_in_finalize
from mpidl.comm.transport import SideStream, ThreadDevice, follow, is_device
from mpidl.distributed.arrays import FlatBuffer, split_into
from mpidl.errors import CollectiveError, MpidlError, wrap

try:
    from mpidl._kernels.fast_shared import address as _fast_address
except ImportError:  # built without Python.h
    _fast_address = None

FUSED_ARRAY = 64 << 10  # bytes: larger arrays gain nothing from fusion
FUSED_MESSAGE = 1 << 20  # bytes
Operation = Callable[[Group], Any]


class Reduction:
    """A queued all-reduce.

    Attributes:
        array: The caller's array, which the handle returns.
        flat: The array's elements, (n,).
        op: Reduction operator.
        name: Name of the array in error messages.
        kind: Key that must be equal for all-reduces to be fused. None if this all-reduce must run
            separately, which includes invalid arguments.
        address: Memory address of `flat`; 0 if it cannot be fused.
        nbytes: Size of `flat` in bytes; 0 if it cannot be fused.
        is_counted: Whether the ranks agree on a number of all-reduces before they run it. A small
            array on a GPU is never fused, but a rank on a CPU would try to fuse its own array.
    """

    __slots__ = ("address", "array", "buffer", "flat", "is_counted", "kind", "name", "nbytes", "op")

    def __init__(self, array: Any, buffer: FlatBuffer, op: str, name: str) -> None:
        self.array = array
        self.buffer = buffer
        self.flat = flat = buffer.array
        self.op = op
        self.name = str(name or "")
        self.kind = (
            (op, flat.dtype.num) if type(flat) is np.ndarray and _is_fusable(flat, op) else None
        )
        self.address = _address(flat) if self.kind else 0
        self.nbytes = flat.nbytes if self.kind else 0
        # Decided in the caller's thread: `is_device` queries the current GPU, which is GPU 0 in
        # the worker thread.
        self.is_counted = self.kind is not None or (is_device(flat) and _is_fusable(flat, op))

    def __call__(self, group: Group) -> Any:
        """Run the all-reduce without fusion."""
        all_reduce(self.flat, comm=group, op=self.op, name=self.name)
        return self.finish()

    def finish(self) -> Any:
        """Write the reduced values back to the caller's array and return it."""
        self.buffer.store()
        return self.array


def _is_fusable(flat: Any, op: str) -> bool:
    """Return whether a host array like `flat` can be fused with others into one message."""
    if not 0 < flat.nbytes <= FUSED_ARRAY:
        return False
    return flat.dtype.num in NUMBERS and type(op) is str and op in OP_CODES


def _address(flat: NDArray[Any]) -> int:
    if _fast_address is not None:
        try:
            return int(_fast_address(flat))
        except (BufferError, ValueError):  # bfloat16
            pass
    return int(flat.ctypes.data)


class Handle:
    """An operation in progress; its arrays must not be accessed until `wait` returns."""

    __slots__ = ("_channel", "_error", "_finished", "_kind", "_operation", "_origin", "_result")

    def __init__(self, channel: Channel, operation: Operation) -> None:
        self._channel = channel
        self._operation = operation
        self._origin = ThreadDevice.here()
        self._kind = operation.kind if type(operation) is Reduction else None
        self._finished = False
        self._result: Any = None
        self._error: BaseException | None = None

    def done(self) -> bool:
        """Return whether the operation has completed or failed."""
        return self._finished

    def wait(self) -> Any:
        """Wait for the operation and return its result, or raise its error."""
        if not self._finished:
            self._channel.wait(self)
        if self._error is not None:
            self._channel.failed.pop(self, None)
            raise self._error
        return self._result


class StreamHandle(Handle):
    """An operation that is enqueued on a side stream.

    `wait` makes the current stream wait for the operation, and does not block the host.
    """

    __slots__ = ("_event",)

    def __init__(self, channel: Channel, operation: Operation) -> None:
        super().__init__(channel, operation)
        self._event: Any = None

    def done(self) -> bool:
        """Return whether the GPU has completed the operation."""
        return bool(self._event.done)

    def wait(self) -> Any:
        """Order the current stream after the operation; return its result, or raise its error."""
        follow(self._event)
        return super().wait()


class Channel:
    """Runs the asynchronous operations of a group in submission order.

    Any thread may submit and wait. The worker thread owns the group, the fusion buffer, and the
    arrays of an operation until its handle is done; it sets the result before it marks the handle.

    Args:
        group: Group that is used only for these operations.
        thread: Whether to use a worker thread. If False, operations run when submitted.

    Attributes:
        failed: Failed handles whose error has not been raised yet, oldest first.
    """

    def __init__(self, group: Group, *, thread: bool = True) -> None:
        self.group = group
        self.failed: dict[Handle, None] = {}
        self._queue: queue.SimpleQueue[Handle | None] = queue.SimpleQueue()
        self._finished = threading.Condition()
        self._fusion_buffer: NDArray[np.uint8] | None = None
        self._side_streams: dict[Any, SideStream] = {}  # by PyTorch's device; None for CuPy
        self._enqueued: deque[StreamHandle] = deque()  # keeps the arrays of the GPU's work alive
        self._thread: threading.Thread | None = None
        if thread:
            self._thread = threading.Thread(
                target=self._work, name="mpidl-asynchronous", daemon=True
            )
            self._thread.start()
        mpi.before_finalize(self._at_exit)

    def submit(self, operation: Operation) -> Handle:
        """Enqueue an operation; it is called with the group of the channel."""
        handle = Handle(self, operation)
        if self._thread is not None:
            self._queue.put(handle)
        else:
            self._run_alone(handle)
        return handle

    def enqueue(self, operation: Operation, group: Group, like: Any) -> Handle:
        """Enqueue an NCCL operation on a side stream, after the current stream's pending work.

        Args:
            group: Group of the synchronous operations, whose communicator orders all NCCL calls.
            like: A device array, whose library and device define the current stream.
        """
        device = like.device if type(like) is TensorArray else None
        side = self._side_streams[device] = self._side_streams.get(device) or SideStream(like)
        while self._enqueued and self._enqueued[0].done():
            self._enqueued.popleft()
        handle, failure = StreamHandle(self, operation), None

        def run() -> None:
            handle._result = operation(group)

        try:
            side.run(run)
        except Exception as error:
            failure = error
        handle._event = side.mark()
        self._enqueued.append(handle)
        self._finish([handle], failure)
        return handle

    def wait(self, handle: Handle) -> None:
        """Wait until the operation of `handle` has completed."""
        with self._finished:
            while not handle._finished:
                self._finished.wait()

    def raise_failed(self) -> None:
        """Raise the error of the oldest failed operation whose handle was never waited for."""
        for handle in list(self.failed):
            self.failed.pop(handle, None)
            raise _unseen(handle) from handle._error

    def close(self) -> None:
        """Finish the queued operations and stop the worker thread."""
        while self._enqueued:
            self._enqueued.popleft()._event.synchronize()
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
            self._thread = None

    def _at_exit(self) -> None:
        """Abort the job if an operation failed and its error was never raised."""
        with bounded_in_finalize():
            self.close()
        if not self.failed:
            return
        errors = [_unseen(handle) for handle in self.failed]
        reported = [error for error in errors if not error.agreed or self.group.rank == 0]
        for error in reported:
            logger.error(str(error), rank=self.group.rank)
        if not reported:
            time.sleep(1.0)  # rank 0 prints first, before the job is killed
        mpi.load().COMM_WORLD.Abort(1)

    def _work(self) -> None:
        waiting: deque[Handle | None] = deque()
        while True:
            if not waiting:
                waiting.append(self._queue.get())
            waiting.extend(self._queue.get() for _ in range(self._queue.qsize()))
            head = waiting[0]
            if head is None:
                return
            if type(head._operation) is not Reduction or not head._operation.is_counted:
                self._run_alone(head)
                waiting.popleft()
                continue
            batch = [head] if head._kind is None else _batch(waiting)
            try:
                count = self._agree(len(batch))
            except Exception as error:  # the ranks disagree on what comes next
                count = 1
                self._finish(batch[:1], error)
            else:
                self._run(batch[:count])
            for _ in range(count):
                waiting.popleft()

    def _agree(self, count: int) -> int:
        smallest = np.array([count], np.int64)
        all_reduce(
            smallest, comm=self.group, op="min", name="number of queued asynchronous all-reduces"
        )
        return int(smallest[0])

    def _run(self, batch: list[Handle]) -> None:
        if len(batch) == 1:
            self._run_alone(batch[0])
            return
        reductions: list[Any] = [handle._operation for handle in batch]
        try:
            separate = not self._reduce_fused(reductions)
        except CollectiveError as error:
            if not error.agreed:
                self._finish(batch, error)
                return
            separate = True
        except BaseException as error:
            self._finish(batch, error)
            return
        if separate:  # on all ranks; one by one, so that each handle gets its own error
            for handle in batch:
                self._run_alone(handle)
            return
        for handle, reduction in zip(batch, reductions, strict=True):
            handle._result = reduction.finish()
        self._finish(batch)

    def _reduce_fused(self, reductions: list[Reduction]) -> bool:
        """All-reduce several arrays in one message.

        Returns:
            True on success. False, leaving all arrays unchanged, if a float16 result is not finite:
            an infinity in one input array could then hide an overflow in another array.
        """
        flats = [reduction.flat for reduction in reductions]
        sizes, first = [flat.size for flat in flats], reductions[0]
        if self._fusion_buffer is None:
            self._fusion_buffer = np.empty(FUSED_MESSAGE, np.uint8)
        fused = self._fusion_buffer[: sum(sizes) * first.flat.itemsize].view(first.flat.dtype)
        np.concatenate(flats, out=fused)
        all_reduce(fused, comm=self.group, op=first.op, name=_fused_name(reductions, sizes))
        if fused.dtype.num == FLOAT16.num and not np.isfinite(fused).all():
            return False
        split_into(fused, flats)
        return True

    def _run_alone(self, handle: Handle) -> None:
        # Use the caller's GPU and stream: its inputs are ordered there, and outputs belong there.
        device = handle._origin.taken() if handle._origin is not None else nullcontext()
        try:
            with device:
                handle._result = handle._operation(self.group)
        except BaseException as error:
            self._finish([handle], error)
        else:
            self._finish([handle])

    def _finish(self, batch: list[Handle], error: BaseException | None = None) -> None:
        for handle in batch:
            if error is not None:
                handle._error = error
                self.failed[handle] = None
            handle._finished = True
        with self._finished:
            self._finished.notify_all()


def _batch(waiting: deque[Handle | None]) -> list[Handle]:
    """Return the all-reduces at the front of the queue that can be fused into one message.

    They must have the same `Reduction.kind` and fit in the fusion buffer. If any of their arrays
    overlap in memory, only the first all-reduce is returned.
    """
    batch: list[Handle] = []
    spans: list[tuple[int, int]] = []
    nbytes = 0
    kind = waiting[0]._kind if waiting[0] is not None else None
    for handle in waiting:
        if handle is None or handle._kind != kind:
            break
        reduction: Any = handle._operation
        nbytes += reduction.nbytes
        if nbytes > FUSED_MESSAGE:
            break
        spans.append((reduction.address, reduction.nbytes))
        batch.append(handle)
    spans.sort()
    overlap = any(
        start + length > next_start for (start, length), (next_start, _) in pairwise(spans)
    )
    return batch[:1] if overlap else batch


def _fused_name(reductions: list[Reduction], sizes: list[int]) -> str:
    names = [reduction.name for reduction in reductions]
    ends = f" from {names[0]!r} to {names[-1]!r}" if any(names) else ""
    return f"{len(sizes)} arrays fused{ends} {checksum(sizes, names)}"


def checksum(sizes: list[int], names: list[str]) -> str:
    """Return a checksum of fused arrays' sizes and names, for detecting mismatches among ranks."""
    crc = zlib.crc32(np.array(sizes, np.int64).tobytes())
    return f"[{zlib.crc32(', '.join(names).encode(), crc):08x}]"


def _unseen(handle: Handle) -> MpidlError:
    """Return the error to report for a failed operation whose `wait` was never called."""
    error = handle._error
    if not isinstance(error, Exception):
        error = RuntimeError(repr(error))
    wrapped = wrap(error, "running an asynchronous operation")
    what = f"an asynchronous operation that was never waited for has failed: {wrapped.what}"
    return wrapped.replace(what=what)
