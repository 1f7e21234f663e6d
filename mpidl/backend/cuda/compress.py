"""Gradient compression on a GPU, with packets on the GPU (for NCCL) or on the host (for MPI)."""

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
    """Gradient compression of GPU arrays. Packets in host memory are copied."""

    @abstractmethod
    def to_device(self, host: NDArray[Any]) -> Array: ...

    @abstractmethod
    def to_host(self, array: Array) -> NDArray[Any]: ...

    def _pack(self, kernel: Callable[..., None], *packet: Array) -> None:
        if not isinstance(packet[0], np.ndarray):
            kernel(*packet)
            return
        copies = [self.xp.empty(part.shape, part.dtype) for part in packet]
        kernel(*copies)
        for part, device in zip(packet, copies, strict=True):
            part[...] = self.to_host(device)

    def _unpack(self, *packet: Array) -> tuple[Array, ...]:
        return tuple(self.to_device(p) if isinstance(p, np.ndarray) else p for p in packet)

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
