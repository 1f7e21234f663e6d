"""Sequence operations on a GPU: flash attention, KV-cache attention and embedding gradients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import cupy as cp
import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.contract.sequence import CacheView, SequenceOps, attention_geometry

PART = 256  # cached tokens per thread block in cache.cu
BUCKETS = 256  # buckets of embedding rows, each handled by separate thread blocks
Launch = Callable[..., None]


def _cached(name: str) -> Launch:
    """Return a launcher that runs kernel `name` on KV-cache chunks and merges the results."""

    def attend(launch: Launch, q: Array, *rest: Any) -> None:
        *cache, out, table, owner, visible = rest[:-8]
        tokens, slots, heads, dim, rows, columns, block, scale = rest[-8:]
        parts = max(-(-columns * block // PART), 1)
        shape, dtype = (parts, tokens, heads), accumulator(q.dtype)
        partial, tops = cp.empty((*shape, dim), dtype), cp.empty((*shape, 2), dtype)
        sizes = (tokens, slots, heads, dim, rows, columns, block, parts)
        launch(name, q, *cache, partial, tops, table, owner, visible, *sizes, scale)
        launch("cached_join", partial, tops, out, visible, tokens, heads, dim, parts)

    return attend


def _embedding_backward(
    launch: Launch, dy: Array, ids: Array, dtable: Array, count: int, width: int
) -> None:
    launch("embedding_sums", dy, ids, dtable, count, width, min(count, BUCKETS))


# Launchers of the table entries that need several kernels or scratch memory
DIVIDED = {
    "embedding_backward": _embedding_backward,
    "cached_attention": _cached("cached_parts"),
    "cached_attention_int8": _cached("cached_parts_int8"),
}

# Maximum head dimension of flash.cu, by element size in bytes
LARGEST = {2: 128, 4: 96}
LARGEST_EXACT = 80  # with 3xTF32, which needs more registers
# Up to this 16-bit head dimension, a warp has enough registers for 32 queries instead of 16
LARGEST_STACKED = 96


class DeviceAttentionOps(SequenceOps):
    """Sequence operations that use flash attention on tensor cores if possible.

    Attributes:
        capability: The compute capability of the device, (major, minor).
        tf32: Whether float32 operands may be rounded to TF32.
        fast_paths: Which fast paths are enabled; see `mpidl.backend.cuda.checks.fast_paths`.
    """

    capability: tuple[int, int] = (0, 0)
    tf32 = False
    fast_paths: dict[str, bool]

    def attention_forward(
        self, q: Array, k: Array, v: Array, out: Array, lse: Array, *, scale: float, causal: bool
    ) -> None:
        if not self._can_use_flash(scale, q, k, v):
            super().attention_forward(q, k, v, out, lse, scale=scale, causal=causal)
            return
        g = attention_geometry(self, {"q": q}, {"k": k, "v": v})
        warps = 4 if q.itemsize == 2 and q.shape[-1] <= LARGEST_STACKED else 8
        options = scale, int(causal), int(self._splits_floats(q)), warps
        self.launch("attention_flash", q, k, v, out, lse, g, *options)

    def attention_backward(
        self,
        dout: Array,
        q: Array,
        k: Array,
        v: Array,
        out: Array,
        lse: Array,
        dq: Array,
        dk: Array,
        dv: Array,
        *,
        scale: float,
        causal: bool,
    ) -> None:
        if not self._can_use_flash(scale, q, k, v, dq, dk, dv):
            arrays = (dout, q, k, v, out, lse, dq, dk, dv)
            super().attention_backward(*arrays, scale=scale, causal=causal)
            return
        g = attention_geometry(self, {"q": q, "dq": dq}, {"k": k, "v": v, "dk": dk, "dv": dv})
        along = self.xp.empty(lse.shape, accumulator(q.dtype))
        rest = (g, scale, int(causal), int(self._splits_floats(q)))
        self.launch("attention_flash_q", dout, q, k, v, out, lse, along, dq, *rest)
        self.launch("attention_flash_kv", dout, q, k, v, lse, along, dk, dv, *rest)

    def cache_rows(self, x: Array, at: Array, cache: CacheView) -> None:
        tokens, _, heads, dim = x.shape
        slots = cache.keys.shape[0] * cache.keys.shape[1]
        self.launch("cache_rows", x, at, cache.keys, cache.values, tokens, slots, heads, dim)

    def _can_use_flash(self, scale: float, *arrays: Any) -> bool:
        """Return whether flash.cu supports the dtype, head size and alignment."""
        first = arrays[0]
        dim, item = first.shape[-1], first.dtype.itemsize
        self._test_kernels(["flash"], first.dtype)
        path = "exact_attention" if self._splits_floats(first) else "flash_attention"
        if not (self.fast_paths[path] and self.capability >= (8, 0) and scale > 0):
            return False
        return (
            dim % 16 == 0
            and dim <= (LARGEST_EXACT if self._splits_floats(first) else LARGEST.get(item, 0))
            and all((a.data.ptr | a.strides[1] | a.strides[0]) % 16 == 0 for a in arrays)
        )

    def _splits_floats(self, q: Array) -> bool:
        """Return whether `q` is float32 and TF32 is off, so that the 3xTF32 kernels are needed."""
        return q.dtype == np.float32 and not self.tf32
