"""Attention among ranks that have different tokens: keys and values go round a ring.

Liu et al., 2023 (ring attention). Each rank sees the keys of one other rank at a time; what it has
found so far is combined by the logarithms of the sums of exponentials, so no score is ever lost or
too large. With `SampleParts.balanced` all ranks do as much under a causal mask (Brandon et al.,
2023, striped attention).
"""

from __future__ import annotations

from typing import Any

from mpidl.backend import Array, Ops
from mpidl.collectives import Group
from mpidl.nn.layers.attention import Attention, Heads
from mpidl.parallel.samples import ArrayExchange


class RingAttention(Attention):
    """Lets the queries of this rank meet the keys and values of all.

    Args:
        group: The ranks; each has one block of tokens from the beginning of a sample, and one from
            its end, where the mask is causal.
    """

    def __init__(self, group: Group) -> None:
        self.group = group

    def forward(self, ops: Ops, x: Heads, out: Array, lse: Array, *, causal: bool) -> None:
        """As of one rank with all tokens."""
        parts = _Parts(x, self.group.rank, causal=causal)
        keys = _contiguous(ops, x.k, x.v)
        for step in range(self.group.size):
            coming, arriving = self._begin(ops, keys, step)
            queries, seen, masked = parts.of((self.group.rank - step) % self.group.size)
            here = _cut(ops.xp, x.q, queries, keys, seen)
            if step == 0:
                super().forward(ops, here, out, lse, causal=masked)
            else:
                found = ops.xp.empty(here.q.shape, out.dtype)
                sums = ops.xp.empty((*lse.shape[:2], here.q.shape[1]), lse.dtype)
                super().forward(ops, here, found, sums, causal=masked)
                _combine(ops.xp, out[:, queries], lse[:, :, queries], found, sums)
            if arriving is not None:
                arriving.finish()
                keys = coming

    def backward(
        self, ops: Ops, dout: Array, x: Heads, out: Array, lse: Array, dx: Heads, *, causal: bool
    ) -> None:
        """As of one rank with all tokens; the gradients of keys and values travel with them."""
        xp, size = ops.xp, self.group.size
        parts = _Parts(x, self.group.rank, causal=causal)
        keys = _contiguous(ops, x.k, x.v)
        sums = xp.zeros(keys.shape, keys.dtype)  # of the keys that are here
        dx.q[...] = 0
        for step in range(size):
            coming, arriving = self._begin(ops, keys, step)
            queries, seen, masked = parts.of((self.group.rank - step) % size)
            here = _cut(xp, x.q, queries, keys, seen)
            d = Heads(*(xp.empty(one.shape, one.dtype) for one in here))
            down, found = (xp.ascontiguousarray(one[:, queries]) for one in (dout, out))
            logs = xp.ascontiguousarray(lse[:, :, queries])
            super().backward(ops, down, here, found, logs, d, causal=masked)
            dx.q[:, queries] += d.q
            sums[0][:, seen] += d.k
            sums[1][:, seen] += d.v
            if arriving is not None:
                arriving.finish()
                keys = coming
            if size > 1:  # after the last step they are at home
                sums = self._pass_on(ops, sums)
        dx.k[...], dx.v[...] = sums[0], sums[1]

    def _begin(self, ops: Ops, keys: Array, step: int) -> tuple[Array, ArrayExchange | None]:
        """Begin to hand on the keys, but for the last step."""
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
    """Which queries of this rank see which keys of another."""

    def __init__(self, x: Heads, rank: int, *, causal: bool) -> None:
        self.rank = rank
        self.causal = causal
        self.half = x.q.shape[1] // 2

    def of(self, other: int) -> tuple[slice, slice, bool]:
        """Queries, keys, and whether there is a mask among them.

        The blocks of rank r are r and 2 P - 1 - r of 2 P. Those of an earlier rank's first block
        are before both, those of its second block behind both.
        """
        every = slice(None)
        if not self.causal or other == self.rank:
            return every, every, self.causal
        first, second = slice(0, self.half), slice(self.half, None)
        return (every, first, False) if other < self.rank else (second, every, False)


def _contiguous(ops: Ops, k: Array, v: Array) -> Array:
    """Keys and values in one array (2, n, t, heads, dim)."""
    both: Array = ops.xp.empty((2, *k.shape), k.dtype)
    both[0], both[1] = k, v
    return both


def _cut(xp: Any, q: Array, queries: slice, keys: Array, seen: slice) -> Heads:
    """Some queries, and some keys and values, contiguous as the kernels need them."""
    parts = q[:, queries], keys[0][:, seen], keys[1][:, seen]
    return Heads(*(xp.ascontiguousarray(part) for part in parts))


def _combine(xp: Any, out: Array, lse: Array, found: Array, sums: Array) -> None:
    """Add what other keys have given, in place.

    Args:
        xp: The array module.
        out: (n, t, heads, dim) outputs so far.
        lse: (n, heads, t) logarithms of the sums of exponentials that belong to `out`.
        found: Outputs of other keys.
        sums: (n, heads, t) logarithms of their sums of exponentials.
    """
    total = xp.logaddexp(lse, sums)
    for part, logs in ((out, lse), (found, sums)):
        part *= xp.exp(logs - total).transpose(0, 2, 1)[..., None].astype(part.dtype, copy=False)
    out += found
    lse[...] = total
