"""Reduction operators, supported dtypes, and float32 accumulation for fp16 and bf16.

A mean is a sum followed by a division. For fp16 and bf16, the division precedes the rounding.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from mpidl.collectives.schedule import Range
from mpidl.comm.activity import CollectiveCall
from mpidl.comm.journal import hash_words

OPERATIONS: dict[str, Any] = {
    "sum": np.add,
    "product": np.multiply,
    "min": np.minimum,
    "max": np.maximum,
}
MPI_OPERATIONS = {"sum": "SUM", "product": "PROD", "min": "MIN", "max": "MAX"}  # in mpi4py.MPI
BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
FLOAT16 = np.dtype(np.float16)
# Dtype codes of kernels/cpu/shared.c. Complex numbers are added as pairs of floats.
CODES: dict[np.dtype[Any], int] = {
    np.dtype(name): code
    for code, name in enumerate(
        ("f4", "f8", "i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8", FLOAT16, BFLOAT16)
    )
}
# By number: looking up a dtype itself takes ten times longer.
NUMBERS = {dtype.num: code for dtype, code in CODES.items()}
NUMBERS |= {np.dtype(alias).num: CODES[np.dtype(alias)] for alias in "qQ"}  # C's long long
HALVES = frozenset({FLOAT16.num, BFLOAT16.num})
MEAN = "mean"
OP_CODES = {name: code for code, name in enumerate((*OPERATIONS, MEAN))}  # as in shared.c


def is_half(dtype: np.dtype[Any]) -> bool:
    """Return whether `dtype` is float16 or bfloat16."""
    return dtype.num in HALVES


def as_wire(buffer: Any) -> Any:
    """View fp16 and bf16 arrays as uint16, since MPI has no 16-bit float type."""
    return buffer.view(np.uint16) if is_half(buffer.dtype) else buffer


def call_hash(call: CollectiveCall | None) -> int:
    """Return a 32-bit hash of a collective's name, reduction and buffer name."""
    return hash_words(call.what, call.op, call.name) if call is not None else 0


def tree_reduce(parts: Iterable[NDArray[Any]], op: str) -> NDArray[Any]:
    """Reduce arrays of equal shape in binary-tree order: (p0 + p1) + (p2 + p3).

    16-bit floats are added in float32 and rounded once.
    """
    function, stack, dtype = OPERATIONS["sum" if op == MEAN else op], [], None
    for count, part in enumerate(parts, 1):
        index = count - 1
        dtype = part.dtype
        stack.append(part.astype(np.float32) if is_half(dtype) else part)
        # Like a binary counter: each carry merges two subtrees of equal size.
        while index & 1:
            upper = stack.pop()
            stack[-1], index = function(stack[-1], upper), index >> 1
    while len(stack) > 1:
        upper = stack.pop()
        stack[-1] = function(stack[-1], upper)
    if op == MEAN:
        stack[0] = np.divide(stack[0], count)
    with np.errstate(over="ignore"):
        return np.asarray(stack[0].astype(dtype))


class Reducer:
    """Adds received data to ranges of a buffer, or applies another reduction.

    For fp16 and bf16, partial results stay in float32 until they are sent or the collective ends,
    to minimize rounding.

    Args:
        buffer: (n,) array.
        op: One of `OPERATIONS`.
        divisor: Divisor applied to float32 sums before rounding. Valid only for schedules that
            never send partial sums.
    """

    def __init__(self, buffer: Any, op: str, divisor: int = 1) -> None:
        self.buffer = buffer
        self.function = OPERATIONS[op]
        self.half = is_half(np.dtype(buffer.dtype))
        self.divisor = divisor
        self._wide: dict[Range, NDArray[np.float32]] = {}

    def reduce(self, where: Range, incoming: Any) -> None:
        """Compute buffer[where] = op(buffer[where], incoming)."""
        target = self.buffer[where[0] : where[1]]
        if not self.half:
            self.function(target, incoming, out=target)
            return
        if where not in self._wide:
            self.round(where)
            self._wide[where] = target.astype(np.float32)
        self.function(self._wide[where], incoming.astype(np.float32), out=self._wide[where])

    def round(self, where: Range | None = None) -> None:
        """Round the float32 partial sums to 16 bits and write them to the buffer.

        Args:
            where: Element range. All sums that overlap it are rounded. None means the whole buffer.
        """
        start, stop = where or (0, self.buffer.size)
        for span in [span for span in self._wide if span[0] < stop and start < span[1]]:
            wide = self._wide.pop(span)
            if self.divisor != 1:
                wide /= self.divisor
            with np.errstate(over="ignore"):
                self.buffer[span[0] : span[1]] = wide.astype(self.buffer.dtype)
