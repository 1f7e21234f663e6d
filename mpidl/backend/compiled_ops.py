"""The operations for which the CPU backend has C kernels that replace the general implementation.

If a kernel is not available, or does not cover its arguments, each method falls back to the
implementation in `mpidl.backend.contract`.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend.array import Array, HostArray
from mpidl.backend.contract.basic import LinearMap, Nonlinearity
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.contract.normalization import ChannelNorm, GroupNormPass, Pair
from mpidl.backend.ops import Ops

SPARSE = 0.25  # a matrix with at most this share of nonzero entries is multiplied as a sparse one


class _SavedNorm(NamedTuple):
    """What the forward pass of a norm saves if the kernel `norm_vectors` has run.

    Attributes:
        vectors: (4, segments, channels): center, 1 / standard deviation, scale and shift.
    """

    vectors: Array
    groups: int


class CompiledOps(Ops):
    """Base class of the CPU backend that routes operations to its C-only kernels.

    Attributes:
        has_c_kernels: Whether the C library is loaded.
        rounds_operands: Whether matmuls round their operands to bfloat16.
    """

    has_c_kernels = False
    rounds_operands = False
    adds_in_norms = True
    matrix_modes = 128

    @abstractmethod
    def _run_in_c(self, name: str, *args: Any) -> bool:
        """Run a kernel that exists only in C. Return False if it is not available."""

    @abstractmethod
    def _is_direct(self, g: ConvGeometry) -> bool:
        """Return whether the convolution kernels are faster than im2col and a matmul."""

    def matmul_each(
        self, a: Array, b: Array, out: Array, *, accumulate: bool = False, subtract: bool = False
    ) -> None:
        count, rows, cols = out.shape
        k = a.shape[-1]
        fits = a.shape in ((rows, k), (count, rows, k)) and b.shape in ((k, cols), (count, k, cols))
        if fits and a.dtype == b.dtype == out.dtype:
            operands = (part for x in (a, b, out) for part in (x, *_stack_strides(x)))
            sign = -1 if subtract else int(accumulate)
            if self._run_in_c("gemm_each", *operands, count, rows, cols, k, sign):
                return
        super().matmul_each(a, b, out, accumulate=accumulate, subtract=subtract)

    def prepare_linear_map(self, matrix: HostArray, dtype: DTypeLike) -> LinearMap:
        rows, columns = map(np.ascontiguousarray, np.nonzero(matrix))
        if not self.has_c_kernels or len(rows) > SPARSE * matrix.size:
            return super().prepare_linear_map(matrix, dtype)
        starts = np.searchsorted(rows, np.arange(len(matrix) + 1))
        sparse = starts, columns, matrix[rows, columns].astype(dtype)
        sizes = *matrix.shape, len(starts), len(columns)
        return lambda x, out: self.launch(
            "sparse_along", np.ascontiguousarray(x), out, *sparse, len(x), x.shape[2], *sizes
        )

    def add(self, a: Array, b: Array, out: Array, *, relu: bool) -> None:
        is_flat = _is_like(a, out) and _is_like(b, out)
        if not (is_flat and self._run_in_c("add", a, b, out, out.size, int(relu))):
            super().add(a, b, out, relu=relu)

    def assign(self, out: Array, source: Array | float) -> None:
        if isinstance(source, int | float):
            is_flat = source == 0 and out.flags.c_contiguous
            array = None
        else:
            is_flat = _is_like(source, out) and not np.may_share_memory(source, out)
            array = source
        if not (is_flat and self._run_in_c("assign", out, array, out.size)):
            super().assign(out, source)

    def ramp_forward(self, x: Array, out: Array, ramp: Nonlinearity) -> None:
        if not self._run_in_c("ramp_forward", x, out, x.size, *ramp.arguments[1:]):
            super().ramp_forward(x, out, ramp)

    def ramp_backward(self, dy: Array, x: Array, ramp: Nonlinearity) -> None:
        arguments = dy, x, dy, x.size, *ramp.arguments[1:]
        if not (dy.flags.c_contiguous and self._run_in_c("ramp_backward", *arguments)):
            super().ramp_backward(dy, x, ramp)

    def _convolve(self, name: str, g: ConvGeometry, arrays: tuple[Any, ...], *rest: int) -> bool:
        """Run a convolution kernel in C. Return False if im2col is to be used."""
        return self._is_direct(g) and self._run_in_c(name, *arrays, g.record(len(arrays[0])), *rest)

    def conv_forward(
        self,
        x: Array,
        w: Array,
        b: Array | None,
        out: Array,
        g: ConvGeometry,
        *,
        relu: bool = False,
    ) -> None:
        if g.is_product:
            self.matmul(_flat(x), _flat(w), _flat(out), b, relu=relu)
        elif not self._convolve("convolve", g, (x, w, b, out), int(relu)):
            super().conv_forward(x, w, b, out, g, relu=relu)

    def conv_norm_forward(
        self, x: Array, w: Array, b: Array | None, out: Array, g: ConvGeometry, norm: ChannelNorm
    ) -> None:
        # The norm is folded into the matmul's epilogue. Folded weights could become stale.
        cols = out.shape[-1]
        vectors = norm.space("vectors", (4, 1, cols), out.dtype)
        arrays = norm.running_mean, norm.running_var, norm.weight, norm.bias, None, None, vectors
        self.launch("norm_vectors", *arrays, 1, 1, cols, cols, norm.eps, 0.0)
        affine = vectors[2], vectors[3]
        rows = out.size // cols
        if g.is_product and b is None and norm.activation is None and not self.rounds_operands:
            sizes = rows, cols, g.in_channels
            x = np.ascontiguousarray(x)
            self.launch("gemm_affine", x, w, *affine, norm.addend, out, *sizes, int(norm.relu))
        else:
            self.conv_forward(x, w, b, out, g)
            self._write_output(norm, out.reshape(1, rows, cols), affine, out)

    def conv_backward_input(self, dy: Array, w: Array, out: Array, g: ConvGeometry) -> None:
        if g.is_product:
            self.matmul(_flat(dy), _flat(w).T, _flat(out))
        elif not self._convolve("convolve_input_gradient", g, (dy, w, out)):
            super().conv_backward_input(dy, w, out, g)

    def conv_backward_weights(
        self, x: Array, dy: Array, dw: Array, db: Array | None, g: ConvGeometry
    ) -> None:
        if g.is_product:
            self.matmul(_flat(x).T, _flat(dy), _flat(dw))
            if db is not None:
                self.column_sums(_flat(dy), db)
        elif not self._convolve("convolve_weight_gradient", g, (x, dy, dw, db)):
            super().conv_backward_weights(x, dy, dw, db, g)

    def maxpool_nd_forward(self, x: Array, out: Array, g: ConvGeometry) -> None:
        if not self._run_in_c("maxpool_nd_forward", x, out, g.record(len(x))):
            super().maxpool_nd_forward(x, out, g)

    def maxpool_nd_backward(
        self, dy: Array, x: Array, y: Array, out: Array, g: ConvGeometry
    ) -> None:
        if not self._run_in_c("maxpool_nd_backward", dy, x, y, out, g.record(len(x))):
            super().maxpool_nd_backward(dy, x, y, out, g)

    def _run_sequence(self, name: str, h: Array, *arrays: Array | None) -> bool:
        """Run a recurrent kernel with the states `h`, unless matmuls are rounded to bfloat16."""
        return not self.rounds_operands and self._run_in_c(name, *arrays, len(h) - 1, *h.shape)

    def lstm_sequence(self, gates: Array, w: Array, h: Array, c: Array) -> None:
        if not self._run_sequence("lstm_sequence", h, gates, w, h, c):
            super().lstm_sequence(gates, w, h, c)

    def lstm_sequence_backward(
        self, gates: Array, w: Array, c: Array, dh: Array, dc: Array
    ) -> None:
        if not self._run_sequence("lstm_sequence_backward", c, gates, w, c, dh, dc):
            super().lstm_sequence_backward(gates, w, c, dh, dc)

    def gru_sequence(
        self, x_gates: Array, h_gates: Array, w: Array, bias: Array | None, h: Array
    ) -> None:
        if not self._run_sequence("gru_sequence", h, x_gates, h_gates, w, bias, h):
            super().gru_sequence(x_gates, h_gates, w, bias, h)

    def gru_sequence_backward(
        self, x_gates: Array, h_gates: Array, w: Array, h: Array, dh: Array
    ) -> None:
        if not self._run_sequence("gru_sequence_backward", h, x_gates, h_gates, w, h, dh):
            super().gru_sequence_backward(x_gates, h_gates, w, h, dh)

    def batch_norm_forward(self, norm: ChannelNorm, x: Array, out: Array, *, train: bool) -> None:
        if not (self.has_c_kernels and train and norm.reduce is None and x.size):
            super().batch_norm_forward(norm, x, out, train=train)
            return
        running = (norm.running_mean, norm.running_var) if norm.momentum else (None, None)
        self._normalize(norm, x, out, x.shape[-1], running, norm.momentum)

    def group_norm_forward(self, norm: GroupNormPass, x: Array, out: Array) -> None:
        if self.has_c_kernels and norm.total is None and x.size:
            self._normalize(norm, x, out, norm.groups, (None, None), 0.0)
        else:
            super().group_norm_forward(norm, x, out)

    def batch_norm_backward(
        self,
        norm: ChannelNorm,
        dy: Array,
        x: Array,
        out: Array,
        gradients: Pair,
        *,
        to_input: bool,
        dx: Array | None = None,
    ) -> None:
        if isinstance(norm.kept, _SavedNorm):
            target = dy if dx is None else dx
            self._normalize_back(norm, dy, x, out, gradients, target if to_input else None)
        else:
            super().batch_norm_backward(norm, dy, x, out, gradients, to_input=to_input, dx=dx)

    def group_norm_backward(
        self,
        norm: GroupNormPass,
        dy: Array,
        x: Array,
        out: Array,
        gradients: Pair,
        *,
        to_input: bool,
    ) -> None:
        if isinstance(norm.kept, _SavedNorm):
            self._normalize_back(norm, dy, x, out, gradients, dy if to_input else None)
        else:
            super().group_norm_backward(norm, dy, x, out, gradients, to_input=to_input)

    def _normalize(
        self,
        norm: ChannelNorm | GroupNormPass,
        x: Array,
        out: Array,
        groups: int,
        running: tuple[Array | None, Array | None],
        momentum: float,
    ) -> None:
        """Run batch or group norm with statistics that involve no other rank."""
        shape = len(x), x.shape[-1]
        moments = norm.space("mean", shape, x.dtype), norm.space("m2", shape, x.dtype)
        vectors = norm.space("vectors", (4, *shape), x.dtype)
        self.segment_moments(x, *moments)
        arrays = *moments, norm.weight, norm.bias, *running, vectors
        self.launch("norm_vectors", *arrays, *x.shape, groups, norm.eps, momentum)
        self._write_output(norm, x, (vectors[2], vectors[3]), out)
        norm.kept = _SavedNorm(vectors, groups)

    def _normalize_back(
        self,
        norm: ChannelNorm | GroupNormPass,
        dy: Array,
        x: Array,
        out: Array,
        gradients: Pair,
        dx: Array | None,
    ) -> None:
        """Compute the gradients of `_normalize`. The input gradient is skipped if dx is None."""
        vectors, groups = norm.kept
        sums = self._sum_gradients(norm, dy, x, out, (vectors[2], vectors[3]), vectors[0])
        self.launch("norm_slopes", *sums, norm.weight, vectors, *gradients, *x.shape, groups)
        if dx is not None:
            self.segment_dx(dy, x, vectors[2], sums[1], sums[0], dx)


def _is_like(x: Array, out: Array) -> bool:
    """Return whether both arrays are contiguous, with the same shape and dtype."""
    is_contiguous = x.flags.c_contiguous and out.flags.c_contiguous
    return bool(is_contiguous and x.shape == out.shape and x.dtype == out.dtype)


def _stack_strides(x: Array) -> list[int]:
    """Return the three strides, in elements, of a stack of matrices or of one broadcast matrix."""
    return [0] * (3 - x.ndim) + [stride // x.itemsize for stride in x.strides]


def _flat(x: Array) -> Array:
    """Reshape to (rows, channels)."""
    return x.reshape(-1, x.shape[-1])
