"""Truncated Fourier transforms, computed as matmuls with DFT matrices.

An FFT computes all modes, one axis at a time, with copies in between. If few modes are kept,
matmuls read the field only once. They can also be captured in a CUDA graph, whereas cuFFT needs a
plan for the captured stream.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend.array import Array
from mpidl.backend.ops import Ops


def _parts(modes: NDArray[np.int64], size: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the real and imaginary parts of exp(-2 pi i mode point / size), each (modes, size)."""
    angle = np.outer(modes, np.arange(size)) % size * (2 * math.pi / size)
    return np.cos(angle), -np.sin(angle)


class Waves:
    """Transforms real fields of a fixed size to and from their lowest Fourier modes.

    Modes have shape (n, 2, kept, c), with the real parts before the imaginary parts. The last axis
    keeps modes 0 to modes - 1. The first of two axes also keeps -modes to -1. Gradients are taken
    with respect to the real and imaginary parts, so they are matmuls with the transposed matrices.

    Args:
        size: Spatial shape of a field: one or two axes, each of at least 2 * modes points.
        modes: Number of modes kept along the last axis.
        dtype: float32 or float64.
    """

    def __init__(self, ops: Ops, size: tuple[int, ...], modes: int, dtype: DTypeLike) -> None:
        self._ops = ops
        self._size = size
        last = np.concatenate(_parts(np.arange(modes), size[-1]))
        # Every mode of the last axis except 0 also represents its complex conjugate.
        weights = np.where(np.arange(2 * modes) % modes == 0, 1, 2) / math.prod(size)
        self._last = self._move(last, dtype)
        self._inverse = self._move(last * weights[:, None], dtype)
        self._first = None
        if len(size) == 2:
            both = np.concatenate([np.arange(modes), np.arange(-modes, 0)])
            real, imaginary = _parts(both, size[0])
            pairs = np.stack([np.stack([real, -imaginary], -1), np.stack([imaginary, real], -1)])
            self._first = self._move(pairs.reshape(4 * modes, 2 * size[0]), dtype)

    def _move(self, matrix: NDArray[Any], dtype: DTypeLike) -> Array:
        moved: Array = self._ops.to_device(np.ascontiguousarray(matrix, dtype))
        return moved

    def analyze(self, field: Array, modes: Array, space: Any, *, inverse: bool = False) -> None:
        """Compute the lowest Fourier modes of a batch of fields.

        Args:
            field: (n, *size, c), contiguous.
            modes: (n, 2, kept, c), overwritten.
            space: Workspace for the intermediate result of a 2-D transform.
            inverse: If True, compute the backward pass of `compose` instead.
        """
        last, c = self._inverse if inverse else self._last, field.shape[-1]
        if self._first is None:
            self._ops.matmul_each(last, field, modes.reshape(len(field), len(last), c))
            return
        between, rows, kept = self._between(self._first, modes, space)
        self._ops.matmul_each(last, field.reshape(-1, self._size[-1], c), between)
        self._ops.matmul_each(self._first, rows, kept)

    def compose(self, modes: Array, field: Array, space: Any, *, inverse: bool = True) -> None:
        """Compute the inverse transform, with all higher modes set to zero.

        Args:
            modes: (n, 2, kept, c), contiguous.
            field: (n, *size, c), overwritten.
            space: Workspace for the intermediate result of a 2-D transform.
            inverse: If False, compute the backward pass of `analyze` instead.
        """
        last, c = self._inverse if inverse else self._last, field.shape[-1]
        if self._first is None:
            self._ops.matmul_each(last.T, modes.reshape(len(field), len(last), c), field)
            return
        between, rows, kept = self._between(self._first, modes, space)
        self._ops.matmul_each(self._first.T, kept, rows)
        self._ops.matmul_each(last.T, between, field.reshape(-1, self._size[-1], c))

    def _between(self, first: Array, modes: Array, space: Any) -> tuple[Array, Array, Array]:
        """Return the arrays for the matmul that transforms the first axis of a 2-D field.

        Returns:
            Three arrays: a buffer (n * rows, 2 * modes, c) for the fields with only their last axis
            transformed; a view of that buffer with one matrix per field; and a view of `modes` with
            one matrix per field. These matrices have one column for each pair of a channel and a
            mode of the last axis.
        """
        n, channels = len(modes), modes.shape[-1]
        shape = n * self._size[0], len(self._last), channels
        buffer: Array = space.get("between", shape, self._last.dtype)
        columns = len(self._last) // 2 * channels
        rows, kept = ((n, length, columns) for length in reversed(first.shape))
        return buffer, buffer.reshape(rows), modes.reshape(kept)
