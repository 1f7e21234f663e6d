"""Small copies from the host to the device that nothing waits for."""

from __future__ import annotations

from collections import deque
from typing import Any

import cupy as cp
import cupyx
import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array

BUFFER_BYTES = 4096  # of a buffer
MAX_BUFFERS = 64  # buffers; copies that are under way


class Numbers:
    """Copies through pinned buffers, each of which is used again once its copy is done."""

    def __init__(self) -> None:
        self._sent: deque[tuple[Any, NDArray[np.uint8]]] = deque()

    def write(self, numbers: NDArray[Any], array: Array) -> None:
        """array = numbers, in the order of the current stream.

        Args:
            numbers: At most `BUFFER_BYTES`.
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
        made: NDArray[np.uint8] = cupyx.empty_pinned(BUFFER_BYTES, np.uint8)
        return made
