"""Dense layers on a GPU, with bias, activation and their gradients fused as cuBLASLt epilogues.

A fused bias must have the dtype of the result. Any other bias is added by a separate kernel.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import DenseOps, Space, accumulator
from mpidl.backend.cuda.matmul.cublaslt import Epilogue
from mpidl.backend.cuda.matmul.gemm import Products, align, gemm
from mpidl.backend.cuda.matmul.plan import FAST_ALIGNMENT, bytes_of_bits
from mpidl.backend.cuda.matmul.stacks import MAX_BATCH, StackedProducts
from mpidl.base.log import logger

GRADIENTS = {"relu": Epilogue.DRELU, "gelu_tanh": Epilogue.DGELU}
# A weight gradient with more rows than this multiple of its size needs split-K, on which the
# self-test has not timed the fused bias gradient.
MAX_FUSED_DEPTH = 256
ROW_BYTES = 128  # padded rows are whole cache lines
MIN_PADDED = 256  # columns


def make_products(*, tf32: bool) -> Products | None:
    """Return the matmul dispatcher of the current device, or None if cuBLASLt is missing."""
    try:
        return Products(tf32=tf32)
    except (ImportError, OSError) as error:
        logger.notice(f"cuBLASLt is not found ({error}): using cuBLAS, without CUDA graphs")
        return None


class DeviceDenseOps(DenseOps):
    """DenseOps for device arrays.

    Attributes:
        fast_paths: Which fast paths are enabled; see `mpidl.backend.cuda.checks.fast_paths`.
    """

    fused_activations = ("gelu_tanh",)
    fused_gradients = tuple(GRADIENTS)
    fast_paths: dict[str, bool]
    _products: Products | None
    _stacks: StackedProducts | None

    def _multiply(
        self,
        a: Array,
        b: Array,
        out: Array,
        *epilogue: Any,
        accumulate: bool = False,
    ) -> bool:
        """Run a matmul with cuBLASLt or cuBLAS. Return False if the epilogue is unsupported."""
        self._use_device()
        fast_paths, products = self.fast_paths, self._products
        if epilogue and not fast_paths[f"epilogue {epilogue[0].name}"]:
            return False
        if products is not None and fast_paths["cublaslt"]:
            return products(a, b, out, *epilogue, accumulate=accumulate)
        if not epilogue:
            gemm(a, b, out, accumulate)
        return not epilogue

    def matmul(
        self,
        a: Array,
        b: Array,
        out: Array,
        bias: Array | None = None,
        *,
        relu: bool = False,
        accumulate: bool = False,
    ) -> None:
        if bias is None:
            self._multiply(a, b, out, accumulate=accumulate)
            if relu:
                self.relu_forward(out, out)
            return
        epilogue = Epilogue.RELU_BIAS if relu else Epilogue.BIAS
        if bias.dtype == out.dtype and self._multiply(a, b, out, epilogue, bias):
            return
        self._multiply(a, b, out)
        rows = self.xp.ascontiguousarray(out)  # a copy if the rows are padded
        self.bias_act(rows, bias.astype(accumulator(out.dtype), copy=False), relu=relu)
        if not out.flags.c_contiguous:
            self.copy_rows(rows, out)

    def matmul_add(self, a: Array, b: Array, bias: Array | None, addend: Array, out: Array) -> None:
        self._use_device()
        is_fused = (
            self._products is not None
            and self.fast_paths["cublaslt"]
            and self.fast_paths["fused_residual"]
            and (bias is None or bias.dtype == out.dtype)
            and self._products.add_product(a, b, bias, addend, out)
        )
        if not is_fused:
            super().matmul_add(a, b, bias, addend, out)

    def dense_activated(
        self, x: Array, w: Array, b: Array | None, z: Array, out: Array, kind: str
    ) -> None:
        if (
            kind not in self.fused_activations
            or b is None
            or b.dtype != out.dtype
            or not self._multiply(x, w, out, Epilogue.GELU_AUX_BIAS, b, z)
        ):
            super().dense_activated(x, w, b, z, out, kind)

    def dense_rectified(self, x: Array, w: Array, b: Array | None, out: Array, space: Space) -> Any:
        bits = space("bits", (out.shape[0], bytes_of_bits(out.shape[1])), np.uint8)
        how = Epilogue.RELU_AUX_BIAS, b, bits
        if b is not None and b.dtype == out.dtype and self._multiply(x, w, out, *how):
            return bits
        return super().dense_rectified(x, w, b, out, space)

    def matmul_back(self, a: Array, b: Array, out: Array, kind: str, kept: Array) -> bool:
        return self._multiply(a, b, out, GRADIENTS[kind], None, kept)

    def dense_backward(
        self, x: Array, w: Array, dy: Array, dw: Array, db: Array | None, dx: Array | None
    ) -> None:
        is_deep = len(x) > MAX_FUSED_DEPTH * max(dw.shape)
        summed = db is not None and not is_deep and self._multiply(x.T, dy, dw, Epilogue.BGRADA, db)
        if not summed:
            self._multiply(x.T, dy, dw)
            if db is not None:
                self.column_sums(self.xp.ascontiguousarray(dy), db)
        if dx is not None:
            self._multiply(dy, w.T, dx)

    @property
    def matrix_modes(self) -> int:  # type: ignore[override]
        """The maximum number of Fourier modes for which a transform is computed as a matmul.

        At this limit, the matmul takes about as long as reading its input a few times.
        """
        return 128 if self.fast_paths["matrix_modes"] else 0

    def matmul_each(
        self, a: Array, b: Array, out: Array, *, accumulate: bool = False, subtract: bool = False
    ) -> None:
        self._use_device()
        stacks, how = self._stacks, {"accumulate": accumulate, "subtract": subtract}
        for begin in range(0, len(out), MAX_BATCH):
            part = slice(begin, begin + MAX_BATCH)
            left, right = (x if x.ndim == 2 else x[part] for x in (a, b))
            if (
                stacks is None
                or not self.fast_paths["cublaslt"]
                or not stacks(left, right, out[part], **how)
            ):
                super().matmul_each(left, right, out[part], **how)

    def _multiply_stacks(
        self, a: Array, b: Array, out: Array, accumulate: bool, subtract: bool
    ) -> None:
        if out.itemsize == 2:  # CuPy multiplies stacks of bfloat16 only from version 14.3 on
            a, b = a.astype(np.float32), b.astype(np.float32)
        super()._multiply_stacks(a, b, out, accumulate, subtract)

    def padded_length(self, cols: int, dtype: DTypeLike) -> int:
        itemsize = np.dtype(dtype).itemsize
        if cols < MIN_PADDED or cols * itemsize % FAST_ALIGNMENT == 0:
            return cols
        return cols + -cols % (ROW_BYTES // itemsize)

    def align_rows(self, matrix: Array, others: int) -> Array:
        products = self._products
        if products is not None and products.is_worth_copying(
            matrix, math.prod(matrix.shape) * others
        ):
            aligned: Array = align(matrix)
            return aligned
        return matrix
