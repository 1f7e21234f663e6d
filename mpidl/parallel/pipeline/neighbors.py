"""Sends activations and gradients between pipeline stages, optionally quantized."""

from __future__ import annotations

import math
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array, Ops
from mpidl.collectives import Group
from mpidl.nn.specs import Shape

Bytes = NDArray[np.uint8]


class Wire:
    """Encodes arrays as raw bytes for sending, without loss."""

    def encode(self, array: NDArray[Any]) -> Bytes:
        """Return a copy of the array as flat bytes."""
        return np.array(array).reshape(-1).view(np.uint8)

    def size(self, shape: Shape, dtype: np.dtype[Any]) -> int:
        """Return the encoded size of an array in bytes."""
        return math.prod(shape) * dtype.itemsize

    def decode(self, data: Bytes, into: NDArray[Any]) -> None:
        """Fill an array from its bytes."""
        into[...] = data.view(into.dtype).reshape(into.shape)


class Rounded(Wire):
    """Encodes arrays in low precision. Each row is scaled, so small gradients do not underflow.

    Args:
        largest: The value to which each row's largest magnitude is scaled.
    """

    def __init__(self, dtype: Any, largest: float) -> None:
        self.dtype = np.dtype(dtype)
        self.largest = largest

    def _rows(self, shape: Shape) -> tuple[int, int]:
        width = shape[-1] if shape else 1
        return (math.prod(shape) // width if width else 0), width

    def encode(self, array: NDArray[Any]) -> Bytes:
        rows, width = self._rows(array.shape)
        flat = array.reshape(rows, width).astype(np.float32, copy=False)
        scales = np.abs(flat).max(axis=1, keepdims=True, initial=0) / self.largest
        scaled = flat / np.where(scales > 0, scales, 1)
        if self.dtype.kind == "i":
            scaled = np.rint(scaled)
        parts = scales.view(np.uint8), scaled.astype(self.dtype).view(np.uint8)
        return np.concatenate([part.reshape(-1) for part in parts])

    def size(self, shape: Shape, dtype: np.dtype[Any]) -> int:
        rows, width = self._rows(shape)
        return int(rows * (4 + width * self.dtype.itemsize))

    def decode(self, data: Bytes, into: NDArray[Any]) -> None:
        rows, width = self._rows(into.shape)
        scales = data[: 4 * rows].view(np.float32).reshape(rows, 1)
        values = data[4 * rows :].view(self.dtype).reshape(rows, width).astype(np.float32)
        into[...] = (values * scales).reshape(into.shape)


WIRES: dict[str, Wire] = {
    "exact": Wire(),
    "float16": Rounded(np.float16, 1.0),
    "bfloat16": Rounded(ml_dtypes.bfloat16, 1.0),
    "int8": Rounded(np.int8, 127.0),
}


ACTIVATIONS, GRADIENTS = 1, 2  # tags


class Neighbors:
    """Nonblocking point-to-point transfers between pipeline stages.

    Args:
        group: The ranks of one pipeline, in order.
        wire: Format in which arrays are sent.

    Attributes:
        sent: Bytes that this rank has sent.
    """

    def __init__(self, group: Group, ops: Ops, wire: Wire = WIRES["exact"]) -> None:
        self.group = group
        self.ops = ops
        self.wire = wire
        self.sent = 0
        self._sending: list[tuple[Any, Any]] = []  # requests, and the memory that they read
        self._awaited: dict[tuple[int, int], tuple[Any, Bytes]] = {}

    def send(self, array: Array, to: int, tag: int, number: int) -> None:
        """Start sending a copy of an array."""
        data = self.wire.encode(self.ops.to_host(array))
        request = self.group.comm.Isend(data, to, 2 * number + tag)
        self._sending = [pair for pair in self._sending if not pair[0].Test()]
        self._sending.append((request, data))
        self.sent += data.nbytes

    def expect(self, shape: Shape, dtype: DTypeLike, source: int, tag: int, number: int) -> None:
        """Post the receive for an array; `take` completes it."""
        place = 2 * number + tag
        if (source, place) not in self._awaited:
            data = np.empty(self.wire.size(shape, np.dtype(dtype)), np.uint8)
            self._awaited[source, place] = self.group.comm.Irecv(data, source, place), data

    def take(self, into: Array, source: int, tag: int, number: int) -> Array:
        """Receive an array into `into`, and wait for it. Calling `expect` first is optional."""
        self.expect(into.shape, into.dtype, source, tag, number)
        request, data = self._awaited.pop((source, 2 * number + tag))
        with self.group.during("recv", into, f"from rank {source}", f"message {number}"):
            self.group.requests.Waitall([request])
        if isinstance(into, np.ndarray):
            self.wire.decode(data, into)
        else:
            host = np.empty(into.shape, into.dtype)
            self.wire.decode(data, host)
            into[...] = self.ops.to_device(host)
        return into

    def finish(self) -> None:
        """Wait until everything has been sent."""
        self.group.requests.Waitall([request for request, _ in self._sending])
        self._sending = []
