"""Gradient compression on a GPU. Only the compressed packets are copied to the host."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array, HostArray
from mpidl.backend.contract.compress import CompressOps
from mpidl.backend.plain.compress import topk_pack, topk_pairs

BINS = 1 << 16  # histogram bins: the upper 16 bits of a magnitude


class DeviceCompressOps(CompressOps):
    """Gradient compression of GPU arrays. The compressed data is in host arrays."""

    @abstractmethod
    def to_device(self, host: NDArray[Any]) -> Array: ...

    @abstractmethod
    def to_host(self, array: Array) -> NDArray[Any]: ...

    def _pack(self, kernel: Callable[[Array, Array], None], *packet: HostArray) -> None:
        scales, codes = (self.xp.empty(part.shape, part.dtype) for part in packet)
        kernel(scales, codes)
        for part, device in zip(packet, (scales, codes), strict=True):
            part[...] = self.to_host(device)

    def _unpack(self, *packet: HostArray) -> tuple[Array, ...]:
        return tuple(self.to_device(part) for part in packet)

    def topk(self, x: Array, k: int) -> tuple[HostArray, HostArray]:
        """Return the indices and values of the `k` largest magnitudes, found with a histogram."""
        counts = self.xp.zeros(BINS, np.int64)
        self.launch("topk_count", x, counts, x.size, BINS)
        reaching = np.cumsum(self.to_host(counts)[::-1])[::-1]  # count in each bin or above
        least = int(np.flatnonzero(reaching >= k)[-1])
        room = int(reaching[least])
        index, count = self.xp.empty(room, np.int64), self.xp.zeros(1, np.int64)
        self.launch("topk_select", x, index, count, x.size, room, least)
        ordered = np.sort(self.to_host(index))
        values = self.to_host(x[self.to_device(ordered)])
        magnitudes = np.abs(values).view(np.uint32) >> 15
        surplus = np.flatnonzero(magnitudes == least)[k - int((magnitudes > least).sum()) :]
        return np.delete(ordered, surplus).astype(np.int32), np.delete(values, surplus)

    def topk_feedback(
        self, x: Array, residual: Array, k: int, hint: HostArray
    ) -> tuple[HostArray, HostArray]:
        self.add_and_keep(x, residual)
        return self.topk(x, k)

    def topk_pack(self, index: HostArray, value: HostArray, packet: HostArray) -> None:
        topk_pack(index, value, packet, index.size, packet.shape[1])

    def topk_unpack(self, packet: HostArray, y: Array, sign: int = 1) -> bool:
        index, value, finite = topk_pairs(packet, y.size)
        pairs = self.to_device(index), self.to_device(value)
        self.launch("scatter_add", *pairs, y, index.size, y.size, sign)
        return finite

    def half_pack(self, x: Array, out: HostArray) -> None:
        with np.errstate(over="ignore"):
            out[...] = self.to_host(x.astype(out.dtype))

    def half_unpack(self, half: HostArray, y: Array, sign: int = 0) -> None:
        values = self.to_device(half).astype(np.float32)
        if sign:
            y += sign * values
        else:
            y[...] = values
