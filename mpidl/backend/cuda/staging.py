"""Asynchronous host-to-device copies through pinned memory."""

from __future__ import annotations

from collections import deque
from typing import Any

import cupy as cp
import cupyx
import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array

BUFFER_BYTES = 4096  # size of each pinned buffer for small copies
MAX_BUFFERS = 64  # maximum number of small copies in flight


class Numbers:
    """Copies small arrays through pinned buffers, reusing a buffer once its copy is done."""

    def __init__(self) -> None:
        self._sent: deque[tuple[Any, NDArray[np.uint8]]] = deque()

    def write(self, numbers: NDArray[Any], array: Array) -> None:
        """Enqueue a copy of `numbers` to the device array `array` on the current stream.

        Args:
            numbers: Host array of at most `BUFFER_BYTES` bytes.
            array: Contiguous, of the same shape and dtype.
        """
        buffer = self._free()
        pinned = buffer[: numbers.nbytes].view(numbers.dtype).reshape(numbers.shape)
        pinned[...] = numbers
        stream, target = cp.cuda.get_current_stream(), array
        target.set(pinned, stream=stream)  # type: ignore[attr-defined]
        self._sent.append((stream.record(), buffer))

    def _free(self) -> NDArray[np.uint8]:
        copied = self._sent[0][0] if self._sent else None
        if copied is not None and (copied.done or len(self._sent) >= MAX_BUFFERS):
            if not copied.done:
                copied.synchronize()
            return self._sent.popleft()[1]
        buffer: NDArray[np.uint8] = cupyx.empty_pinned(BUFFER_BYTES, np.uint8)
        return buffer


class PinnedStaging:
    """Copies inputs to the device on a separate stream, alternating between two buffers per input.

    Each input is identified by its `slot`. Before a buffer is refilled, the copy waits only for
    kernels that were queued before the previous `send` to that slot. The copy can therefore overlap
    with kernels that were launched later.
    """

    def __init__(self) -> None:
        self._slots: dict[str, _Slot] = {}
        self._copies = cp.cuda.Stream(non_blocking=True)

    def send(self, host: NDArray[Any], slot: str) -> Array:
        """Return a device copy of `host` that all subsequently launched kernels can read."""
        turns = self._slots.setdefault(slot, _Slot())
        return turns.send(np.ascontiguousarray(host), self._copies)


class _Slot:
    """Two staging buffers for one input, used alternately (double buffering).

    Attributes:
        consumed: The event after which the next buffer is free.
    """

    def __init__(self) -> None:
        self.consumed: Any = None
        self._buffers = [_Buffer(), _Buffer()]

    def send(self, host: NDArray[Any], copies: Any) -> Array:
        """Copy `host` on the stream `copies`, and let the current stream wait for it."""
        self._buffers.reverse()
        buffer, main = self._buffers[0], cp.cuda.get_current_stream()
        if buffer.fit(host.nbytes):
            copies.wait_event(main.record())  # its memory may be in use by earlier work
        elif self.consumed is not None:
            copies.wait_event(self.consumed)
        array = buffer.fill(host, copies)
        main.wait_event(buffer.arrived)
        self.consumed = main.record()
        return array


class _Buffer:
    """A pinned host buffer and a device buffer of the same size.

    Attributes:
        arrived: The event that marks the end of the last copy.
    """

    def __init__(self) -> None:
        self.arrived: Any = None
        self._pinned = np.empty(0, np.uint8)
        self._device: Any = None

    def fit(self, size: int) -> bool:
        """Ensure a capacity of `size` bytes. Return True if new memory was allocated."""
        if self.arrived is not None and not self.arrived.done:
            self.arrived.synchronize()  # the copy still reads the pinned memory
        if self._device is not None and self._pinned.nbytes >= size:
            return False
        self._pinned = cupyx.empty_pinned(size, np.uint8)
        self._device = cp.empty(size, np.uint8)
        return True

    def fill(self, host: NDArray[Any], copies: Any) -> Array:
        """Start copying `host` to the device, and return the destination array."""
        pinned = self._pinned[: host.nbytes].view(host.dtype).reshape(host.shape)
        device: Any = self._device[: host.nbytes].view(host.dtype).reshape(host.shape)
        pinned[...] = host
        device.set(pinned, stream=copies)
        self.arrived = copies.record()
        array: Array = device
        return array
