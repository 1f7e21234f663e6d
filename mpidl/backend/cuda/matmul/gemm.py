"""Runs GPU matmuls with cached cuBLASLt plans.

Operands with an unsupported or slow layout are copied first. cuBLAS is the fallback, but CuPy does
not allow it during stream capture. Both libraries are column-major, so row-major out = a @ b is
computed as out.T = b.T @ a.T: b is the left operand, and a bias has one element per row of the
library's result.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

import cupy as cp
import ml_dtypes
import numpy as np
from cupy.cuda import cublas

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.cuda.graphs import executing_stream
from mpidl.backend.cuda.matmul.cublaslt import Compute, CublasLt, DataType, Epilogue
from mpidl.backend.cuda.matmul.plan import FAST_ALIGNMENT, WORKSPACE, Problem, ProductPlan, Side
from mpidl.errors import BackendError


def gemm(a: Array, b: Array, out: Array, accumulate: bool) -> None:
    """Compute out = a @ b, or out += a @ b, with cuBLAS.

    cublasGemmEx reads strided views directly and accumulates 16-bit operands in float32.
    """
    if not out.size:
        return
    if not a.shape[1]:
        if not accumulate:
            out[...] = 0
        return
    side = side_of(out)
    if side is not None and not side.transposed:
        _gemm_ex(a, b, out, accumulate)
        return
    contiguous: Array = cp.ascontiguousarray(out)
    _gemm_ex(a, b, contiguous, accumulate)
    out[...] = contiguous


def _gemm_ex(a: Array, b: Array, out: Any, accumulate: bool) -> None:
    """Compute row-major out = a @ b as column-major out.T = b.T @ a.T."""
    (left, left_side), (right, right_side), out_side = _operand(b), _operand(a), side_of(out)
    real = accumulator(out.dtype)
    alpha = np.ones(1, real)
    beta = np.full(1, int(accumulate), real)
    compute = cublas.CUBLAS_COMPUTE_64F if real == np.float64 else cublas.CUBLAS_COMPUTE_32F
    operation = {False: cublas.CUBLAS_OP_N, True: cublas.CUBLAS_OP_T}
    cublas.gemmEx(
        cp.cuda.device.get_cublas_handle(),
        *(operation[left_side.transposed], operation[right_side.transposed]),
        *(out.shape[1], out.shape[0], a.shape[1]),
        *(alpha.ctypes.data, left.data.ptr, int(left_side.kind), left_side.distance),
        *(right.data.ptr, int(right_side.kind), right_side.distance),
        *(beta.ctypes.data, out.data.ptr, int(out_side.kind), out_side.distance),
        *(compute, cublas.CUBLAS_GEMM_DEFAULT),
    )


def _operand(array: Array) -> tuple[Any, Side]:
    """Return the array, or a contiguous copy if cuBLAS cannot read it, and its layout."""
    if side_of(array) is None:
        array = cp.ascontiguousarray(array)
    return array, side_of(array)


KEPT = 4096  # maximum number of cached matmul configurations
# Tensor cores need 16-byte aligned rows. A padded copy pays off from this many multiplications in
# total, and this many per copied element.
WORTH_COPYING, WORTH_A_COPY = 1 << 30, 256
TYPES = {
    np.dtype(np.float32): DataType.R_32F,
    np.dtype(np.float64): DataType.R_64F,
    np.dtype(np.float16): DataType.R_16F,
    np.dtype(ml_dtypes.bfloat16): DataType.R_16BF,
}
# With an inner dimension of 1, these can fault (see nvmath-python's release notes)
BACKWARD = Epilogue.DRELU, Epilogue.DGELU, Epilogue.BGRADA
LAYOUT = attrgetter("shape", "strides", "dtype")
Start = Callable[..., bool]  # takes a, b, out, vector, matrix, and optionally an addend


class Products:
    """Runs matmuls on the current device, with a cached plan for each shape and layout.

    Args:
        tf32: Round float32 operands to TF32 (10-bit mantissa).

    Attributes:
        lt: The cuBLASLt bindings.
    """

    def __init__(self, *, tf32: bool = False) -> None:
        self.lt = CublasLt()
        self._single = Compute.COMPUTE_32F_FAST_TF32 if tf32 else Compute.COMPUTE_32F
        self._starts: dict[Any, Start] = {}
        self._spaces: dict[int, Any] = {}

    def __call__(
        self,
        a: Any,
        b: Any,
        out: Any,
        epilogue: Epilogue = Epilogue.DEFAULT,
        vector: Any = None,
        matrix: Any = None,
        *,
        accumulate: bool = False,
    ) -> bool:
        """Compute out = a @ b, or out += a @ b. All three may be views with any strides.

        Args:
            a: (m, k).
            b: (k, n).
            out: (m, n).
            epilogue: Operation to fuse into the matmul.
            vector: (n,) bias or bias gradient in the dtype of `out`, if the epilogue uses one.
            matrix: C-contiguous auxiliary matrix, if the epilogue uses one: (m, n) in the dtype of
                `out`, or (m, bytes_of_bits(n)) bytes for a ReLU mask.
            accumulate: Add to `out`.

        Returns:
            False if the device does not support the epilogue, otherwise True.

        Raises:
            BackendError: The shapes or dtypes do not match.
        """
        extra = _address(vector) | _address(matrix)
        low = (a.data.ptr | b.data.ptr | out.data.ptr | extra) & (FAST_ALIGNMENT - 1)
        key = LAYOUT(a), LAYOUT(b), LAYOUT(out), epilogue, accumulate, low
        start = self._starts.get(key)
        if start is None:
            start = self._prepare(a, b, out, epilogue, matrix, accumulate, low)
            if len(self._starts) >= KEPT:
                self._starts.clear()
            self._starts[key] = start
        return start(a, b, out, vector, matrix)

    def add_product(self, a: Any, b: Any, bias: Any, addend: Any, out: Any) -> bool:
        """Compute out = a @ b + bias + addend in one kernel, or return False.

        `bias` may be None. It and the contiguous `addend` have the dtype of `out`.
        """
        epilogue = Epilogue.DEFAULT if bias is None else Epilogue.BIAS
        addresses = a.data.ptr | b.data.ptr | out.data.ptr | addend.data.ptr | _address(bias)
        low = addresses & (FAST_ALIGNMENT - 1)
        key = LAYOUT(a), LAYOUT(b), LAYOUT(out), epilogue, "addend", low
        if key not in self._starts:
            _check(a, b, out)
            self._starts[key] = lambda *_: False
            if a.size and b.size and not any(self._find_copied(a, b, out)):
                plan = self._plan(a, b, out, epilogue, True, low)
                if plan.supported:
                    self._starts[key] = self.starter(plan)
        return self._starts[key](a, b, out, bias, None, addend)

    def _find_copied(self, a: Any, b: Any, out: Any) -> list[bool]:
        """Return for each matrix whether the matmul needs an aligned copy of it."""
        count = a.size * b.shape[1]
        return [side_of(x) is None or self.is_worth_copying(x, count) for x in (a, b, out)]

    def _plan(
        self, a: Any, b: Any, out: Any, epilogue: Epilogue, accumulate: bool, low: int
    ) -> ProductPlan:
        left, right, result = side_of(b), side_of(a), side_of(out)
        compute = Compute.COMPUTE_64F if result.kind == DataType.R_64F else Compute.COMPUTE_32F
        if left.kind == DataType.R_32F:
            compute = self._single
        alignment = low & -low or FAST_ALIGNMENT
        problem = Problem(left, right, result, compute, epilogue, alignment, accumulate)
        return ProductPlan(self.lt, problem)

    def _prepare(
        self,
        a: Any,
        b: Any,
        out: Any,
        epilogue: Epilogue,
        matrix: Any,
        accumulate: bool,
        low: int,
    ) -> Start:
        """Return the function that runs matmuls with these shapes, layouts and epilogue."""
        _check(a, b, out)
        if not out.size:
            return lambda *_: True
        if not a.shape[1]:  # `gemm` writes zeros without calling cuBLAS
            return _by_cublas(accumulate) if epilogue == Epilogue.DEFAULT else lambda *_: False
        if a.shape[1] == 1 and epilogue in BACKWARD:
            return lambda *_: False
        copied = self._find_copied(a, b, out)
        if any(copied):
            return self._by_copies(copied, epilogue, accumulate)
        if side_of(out).transposed:
            if epilogue != Epilogue.DEFAULT:
                return lambda *_: False
            return lambda a, b, out, *_: self(b.T, a.T, out.T, accumulate=accumulate)
        plan = self._plan(a, b, out, epilogue, accumulate, low)
        start = self.starter(plan)
        if plan.supported and (not epilogue.has_relu or _keeps_nan(start, a, b, out, matrix)):
            return start
        if epilogue == Epilogue.DEFAULT:
            return _by_cublas(accumulate)
        return lambda *_: False

    def starter(self, plan: ProductPlan) -> Start:
        """Return a function that launches `plan` on the current stream."""

        def start(a: Any, b: Any, out: Any, vector: Any, matrix: Any, addend: Any = None) -> bool:
            stream = cp.cuda.get_current_stream().ptr
            space = self._spaces.get(stream) or self._space(stream)
            result = out.data.ptr
            operands = b.data.ptr, a.data.ptr, _address(addend) or result, result
            return plan.start(operands, _address(vector), _address(matrix), space.ptr, stream)

        return start

    def _space(self, stream: int) -> Any:
        """Return a cuBLASLt workspace. Streams run concurrently, so each needs one."""
        stream = executing_stream(stream)
        if stream not in self._spaces:
            self._spaces[stream] = cp.get_default_memory_pool().malloc(WORKSPACE)
        return self._spaces[stream]

    def is_worth_copying(self, x: Any, count: int) -> bool:
        """Return whether copying `x` to aligned rows pays off for `count` multiply-adds."""
        has_tensor_cores = x.itemsize == 2 or (
            x.itemsize == 4 and self._single != Compute.COMPUTE_32F
        )
        side = side_of(x)
        if side is None or side.cols == 1:  # padding does not change a single row
            return False
        is_odd = side.distance * x.itemsize % FAST_ALIGNMENT > 0
        return has_tensor_cores and is_odd and count >= max(WORTH_COPYING, WORTH_A_COPY * x.size)

    def _by_copies(self, copied: list[bool], epilogue: Epilogue, accumulate: bool) -> Start:
        def start(a: Any, b: Any, out: Any, vector: Any, matrix: Any) -> bool:
            a, b = align(a) if copied[0] else a, align(b) if copied[1] else b
            if not copied[2]:
                return self(a, b, out, epilogue, vector, matrix, accumulate=accumulate)
            padded = align(out, fill=accumulate)
            done = self(a, b, padded, epilogue, vector, matrix, accumulate=accumulate)
            if done:
                _copy(padded, out)
            return done

        return start


def align(matrix: Array, *, fill: bool = True) -> Any:
    """Return a matrix of the same shape with 16-byte aligned rows. Copy the values if `fill`."""
    rows, cols = matrix.shape
    unit = FAST_ALIGNMENT // matrix.itemsize
    padded = cp.empty((rows, -(-cols // unit) * unit), matrix.dtype)[:, :cols]
    if fill:
        _copy(matrix, padded)
    return padded


def _copy(source: Any, target: Any) -> None:
    """Copy through integer views, because some CuPy versions cannot copy all 16-bit dtypes."""
    bits = np.dtype(f"i{source.itemsize}")
    target.view(bits)[...] = source.view(bits)


def _keeps_nan(start: Start, a: Any, b: Any, out: Any, matrix: Any) -> bool:
    """Test whether the fused ReLU propagates NaN instead of hiding it.

    The test overwrites `out` and `matrix`.
    """
    if cp.cuda.get_current_stream().is_capturing():
        return False
    start(a, b, out, cp.asarray(np.full(out.shape[1], np.nan, out.dtype)), matrix)
    return bool(np.isnan(cp.asnumpy(out[:1]).astype(np.float32)).all())


def _address(array: Any) -> int:
    return 0 if array is None else array.data.ptr


def _by_cublas(accumulate: bool) -> Start:
    def start(a: Any, b: Any, out: Any, *_: Any) -> bool:
        gemm(a, b, out, accumulate)
        return True

    return start


def _check(a: Any, b: Any, out: Any) -> None:
    shapes = a.shape, b.shape, out.shape
    if a.shape[1:] != b.shape[:1] or out.shape != (*a.shape[:1], *b.shape[1:]):
        raise BackendError(
            f"cannot multiply matrices of shapes {a.shape} and {b.shape} into a result of shape "
            f"{out.shape}",
            remedy="check the shapes of the operation's inputs",
        )
    assert all(len(shape) == 2 for shape in shapes)
    fits = a.dtype == b.dtype and out.dtype in (a.dtype, accumulator(a.dtype))
    if a.dtype not in TYPES or not fits:
        raise BackendError(
            f"cannot multiply matrices of dtypes {a.dtype} and {b.dtype} into a {out.dtype} result",
            remedy=f"use one of {', '.join(map(str, TYPES))}, or a float32 result for 16-bit "
            "inputs",
        )


def side_of(array: Any) -> Any:
    """Return the column-major layout (`Side`) of a 2-D array, or None if it must be copied first.

    An array with contiguous rows is described as its transpose. An array with contiguous columns is
    described as itself, with `transposed` set.
    """
    kind = TYPES[array.dtype]
    (rows, cols), (down, across), item = array.shape, array.strides, array.itemsize
    if cols == 1 or across == item:
        distance = down // item if rows > 1 else cols
        if distance >= cols and down % item == 0:
            return Side(kind, cols, rows, distance)
    if rows == 1 or down == item:
        distance = across // item if cols > 1 else rows
        if distance >= rows and across % item == 0:
            return Side(kind, rows, cols, distance, True)
    return None
