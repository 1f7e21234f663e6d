"""Additions, concatenations and casts with 16-byte loads, and the cross-entropy of padded logits.

CuPy's own element-wise kernels move one element per thread. They remain the fallback for
broadcasting and for other layouts and dtypes.
"""

from __future__ import annotations

import math

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import LossOps, PointwiseOps, accumulator
from mpidl.backend.cuda.launch import REAL

MAX_NARROW_CLASSES = 8  # up to which one thread computes the cross-entropy of a row


class DeviceGlueOps(PointwiseOps, LossOps):
    """The operations between the layers of a model, on a GPU."""

    def add(self, a: Array, b: Array, out: Array, *, relu: bool) -> None:
        if _match(a, b, out) and all(x.flags.c_contiguous for x in (a, b, out)):
            self.launch("add", a, b, out, out.size, int(relu))
        else:
            super().add(a, b, out, relu=relu)

    def copy_rows(self, x: Array, out: Array, addend: Array | None = None) -> None:
        strides = _row_stride(x), _row_stride(out)
        is_dense = addend is None or (_match(addend, out) and addend.flags.c_contiguous)
        if all(strides) and is_dense and _match(x, out):
            sizes = math.prod(x.shape[:-1]), x.shape[-1]
            self.launch("copy_rows", x, addend, out, *sizes, *strides)
        else:
            super().copy_rows(x, out, addend)

    def convert(self, x: Array, out: Array) -> None:
        is_dense = x.shape == out.shape and x.flags.c_contiguous and out.flags.c_contiguous
        if is_dense and x.dtype in REAL and out.dtype == accumulator(x.dtype):
            self.launch("widen_copy", x, out, x.size)
        elif is_dense and out.dtype in REAL and x.dtype == accumulator(out.dtype):
            self.launch("round_copy", x, out, x.size)
        else:
            super().convert(x, out)

    def softmax_cross_entropy(
        self,
        logits: Array,
        labels: Array,
        loss: Array,
        dlogits: Array,
        hit: Array,
        scale: float,
        smoothing: float = 0.0,
    ) -> None:
        arguments = logits, labels, loss, dlogits, hit, *logits.shape, scale, smoothing
        stride = 0 if logits.flags.c_contiguous else _row_stride(logits)
        if stride and stride == _row_stride(dlogits) and _match(logits, dlogits):
            self.launch("padded_cross_entropy", *arguments, stride)
        elif logits.shape[-1] <= MAX_NARROW_CLASSES:
            self.launch("narrow_cross_entropy", *arguments)
        else:
            self.launch("softmax_cross_entropy", *arguments)


def _match(first: Array, *others: Array) -> bool:
    """Return whether arrays have one shape, and one dtype that the kernels are compiled for."""
    kind = first.shape, first.dtype
    return first.dtype in REAL and all((other.shape, other.dtype) == kind for other in others)


def _row_stride(array: Array) -> int:
    """Return the number of elements from one last axis to the next, or 0 if it is not constant."""
    if not array.size or not array.ndim or array.strides[-1] != array.itemsize:
        return 0
    axes = [axis for axis in zip(array.shape[:-1], array.strides[:-1], strict=True) if axis[0] > 1]
    stride = axes[-1][1] if axes else array.shape[-1] * array.itemsize
    expected = stride
    for size, actual in reversed(axes):
        if actual != expected:
            return 0
        expected *= size
    count, rest = divmod(stride, array.itemsize)
    return 0 if rest or count < array.shape[-1] else count
