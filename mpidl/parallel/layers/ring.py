"""Ring attention (Liu et al., 2023): keys and values circulate among sequence-parallel ranks.

Each rank attends to one other rank's keys at a time and merges the partial results by their
log-sum-exp. `SampleParts.balanced` equalizes the work under a causal mask (Brandon et al., 2023).
"""

from __future__ import annotations

from typing import Any

from mpidl.backend import Array, Ops
from mpidl.collectives import Group
from mpidl.nn.layers.attention import Attention, Heads
from mpidl.parallel.samples import ArrayExchange


class RingAttention(Attention):
    """Attends this rank's queries to the keys and values of all ranks.

    With a causal mask, each rank must hold one block of tokens from each end of the sequence.
    """

    def __init__(self, group: Group) -> None:
        self.group = group

    def forward(self, ops: Ops, x: Heads, out: Array, lse: Array, *, causal: bool) -> None:
        parts = _Parts(x, self.group.rank, causal=causal)
        keys = _contiguous(ops, x.k, x.v)
        for step in range(self.group.size):
            coming, arriving = self._begin(ops, keys, step)
            queries, seen, masked = parts.of((self.group.rank - step) % self.group.size)
            here = _cut(ops.xp, x.q, queries, keys, seen)
            if step == 0:
                super().forward(ops, here, out, lse, causal=masked)
            else:
                block_out = ops.xp.empty(here.q.shape, out.dtype)
                block_lse = ops.xp.empty((*lse.shape[:2], here.q.shape[1]), lse.dtype)
                super().forward(ops, here, block_out, block_lse, causal=masked)
                _combine(ops.xp, out[:, queries], lse[:, :, queries], block_out, block_lse)
            if arriving is not None:
                arriving.finish()
                keys = coming

    def backward(
        self, ops: Ops, dout: Array, x: Heads, out: Array, lse: Array, dx: Heads, *, causal: bool
    ) -> None:
        """Compute the gradients. Key and value gradients travel around the ring with the keys."""
        xp, size = ops.xp, self.group.size
        parts = _Parts(x, self.group.rank, causal=causal)
        keys = _contiguous(ops, x.k, x.v)
        sums = xp.zeros(keys.shape, keys.dtype)  # of the keys that are here
        dx.q[...] = 0
        for step in range(size):
            coming, arriving = self._begin(ops, keys, step)
            queries, seen, masked = parts.of((self.group.rank - step) % size)
            here = _cut(xp, x.q, queries, keys, seen)
            d = Heads(*(xp.empty(array.shape, array.dtype) for array in here))
            down, block_out = (xp.ascontiguousarray(array[:, queries]) for array in (dout, out))
            logs = xp.ascontiguousarray(lse[:, :, queries])
            super().backward(ops, down, here, block_out, logs, d, causal=masked)
            dx.q[:, queries] += d.q
            sums[0][:, seen] += d.k
            sums[1][:, seen] += d.v
            if arriving is not None:
                arriving.finish()
                keys = coming
            if size > 1:  # the last hop returns the gradients to their owner
                sums = self._pass_on(ops, sums)
        dx.k[...], dx.v[...] = sums[0], sums[1]

    def _begin(self, ops: Ops, keys: Array, step: int) -> tuple[Array, ArrayExchange | None]:
        """Start sending the keys and values to the next rank, unless this is the last ring step."""
        if step == self.group.size - 1:
            return keys, None
        coming = ops.xp.empty(keys.shape, keys.dtype)
        return coming, self._exchange(ops, keys, coming, "keys and values")

    def _pass_on(self, ops: Ops, sums: Array) -> Array:
        coming: Array = ops.xp.empty(sums.shape, sums.dtype)
        self._exchange(ops, sums, coming, "gradients of keys and values").finish()
        return coming

    def _exchange(self, ops: Ops, send: Array, receive: Array, what: str) -> ArrayExchange:
        rank, size = self.group.rank, self.group.size
        return ArrayExchange(
            self.group, ops, send, (rank + 1) % size, receive, (rank - 1) % size, what
        )


class _Parts:
    """Selects the local queries that attend to another rank's keys."""

    def __init__(self, x: Heads, rank: int, *, causal: bool) -> None:
        self.rank = rank
        self.causal = causal
        self.half = x.q.shape[1] // 2

    def of(self, other: int) -> tuple[slice, slice, bool]:
        """Return (query slice, key slice, is causal) for attending to the keys of rank `other`.

        With P ranks, rank r holds blocks r and 2P - 1 - r. So a lower rank's first block precedes
        both local blocks, and its second block follows both.
        """
        every = slice(None)
        if not self.causal or other == self.rank:
            return every, every, self.causal
        first, second = slice(0, self.half), slice(self.half, None)
        return (every, first, False) if other < self.rank else (second, every, False)


def _contiguous(ops: Ops, k: Array, v: Array) -> Array:
    """Stack keys and values into one array (2, n, t, heads, dim)."""
    both: Array = ops.xp.empty((2, *k.shape), k.dtype)
    both[0], both[1] = k, v
    return both


def _cut(xp: Any, q: Array, queries: slice, keys: Array, seen: slice) -> Heads:
    """Return contiguous copies of the selected queries, keys and values."""
    parts = q[:, queries], keys[0][:, seen], keys[1][:, seen]
    return Heads(*(xp.ascontiguousarray(part) for part in parts))


def _combine(xp: Any, out: Array, lse: Array, block_out: Array, block_lse: Array) -> None:
    """Merge a partial attention result into `out` and its log-sum-exp `lse`, in place.

    Outputs have the shape (n, t, heads, dim), and their log-sum-exp values (n, heads, t).
    """
    total = xp.logaddexp(lse, block_lse)
    for part, logs in ((out, lse), (block_out, block_lse)):
        part *= xp.exp(logs - total).transpose(0, 2, 1)[..., None].astype(part.dtype, copy=False)
    out += block_out
    lse[...] = total
