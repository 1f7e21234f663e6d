"""Matrix products of arrays: which plan of cuBLASLt serves them, and copies for what it cannot
read, or cannot read fast.

Row-major out = a @ b is column-major out.T = b.T @ a.T: so b is the left factor of the library, and
a vector with an element for each column of `out` has one for each of its rows.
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
from mpidl.backend.cuda.launch import REAL
from mpidl.backend.cuda.products.cublaslt import Compute, CublasLt, DataType, Epilogue
from mpidl.backend.cuda.products.plan import FAST_ALIGNMENT, WORKSPACE, Problem, ProductPlan, Side
from mpidl.errors import BackendError

_CUDA_TYPE = {"float": 0, "double": 1, "f16": 2, "bf16": 14}  # cudaDataType


def gemm(a: Array, b: Array, out: Array, accumulate: bool) -> None:
    """out = a @ b, or out += a @ b.

    By cublasGemmEx, which reads views as they are, adds to `out` in place, and sums 16-bit numbers
    in float32.
    """
    if not out.size:
        return
    if not a.shape[1]:
        if not accumulate:
            out[...] = 0
        return
    if _leading(out)[0] == "N":
        _gemm_ex(a, b, out, accumulate)
        return
    held: Array = cp.ascontiguousarray(out)
    _gemm_ex(a, b, held, accumulate)
    out[...] = held


def _gemm_ex(a: Array, b: Array, out: Any, accumulate: bool) -> None:
    """Row-major out = a @ b, as column-major out.T = b.T @ a.T."""
    left, how_left, ld_left = _operand(b)
    right, how_right, ld_right = _operand(a)
    real = accumulator(out.dtype)
    one = np.ones(1, real)
    beta = np.full(1, int(accumulate), real)
    kinds = [_CUDA_TYPE[REAL[array.dtype]] for array in (left, right, out)]
    compute = cublas.CUBLAS_COMPUTE_64F if real == np.float64 else cublas.CUBLAS_COMPUTE_32F
    operation = {"N": cublas.CUBLAS_OP_N, "T": cublas.CUBLAS_OP_T}
    cublas.gemmEx(
        cp.cuda.device.get_cublas_handle(),
        *(operation[how_left], operation[how_right]),
        *(out.shape[1], out.shape[0], a.shape[1]),
        *(one.ctypes.data, left.data.ptr, kinds[0], ld_left),
        *(right.data.ptr, kinds[1], ld_right),
        *(beta.ctypes.data, out.data.ptr, kinds[2], _operand(out)[2]),
        *(compute, cublas.CUBLAS_GEMM_DEFAULT),
    )


def _leading(array: Array) -> tuple[str, int]:
    """How cuBLAS can read a row-major matrix without a copy.

    Returns:
        "N": as its transpose, "T": as itself, "": it cannot; and the distance between its rows or
        columns in elements.
    """
    (rows, cols), (down, across), item = array.shape, array.strides, array.itemsize
    if cols == 1 or across == item:
        distance = down // item if rows > 1 else cols
        if distance >= cols:
            return "N", distance
    if rows == 1 or down == item:
        distance = across // item if cols > 1 else rows
        if distance >= rows:
            return "T", distance
    return "", 0


def _operand(array: Array) -> tuple[Any, str, int]:
    how, distance = _leading(array)
    if not how:
        array = cp.ascontiguousarray(array)
        how, distance = _leading(array)
    return array, how, distance


KEPT = 4096  # kinds of products
# Where rows do not begin on 16 bytes, tensor cores are lost: from so many multiplications on, and
# so many for each element, a copy with longer rows costs less.
WORTH_COPYING, WORTH_A_COPY = 1 << 30, 256
TYPES = {
    np.dtype(np.float32): DataType.R_32F,
    np.dtype(np.float64): DataType.R_64F,
    np.dtype(np.float16): DataType.R_16F,
    np.dtype(ml_dtypes.bfloat16): DataType.R_16BF,
}
_LAYOUT = attrgetter("shape", "strides", "dtype")
Start = Callable[[Any, Any, Any, Any, Any], bool]


class Products:
    """Multiplies matrices on the current device.

    Args:
        tf32: Round float32 factors to TF32 (10 bits behind the point).

    Attributes:
        lt: The library.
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
        """out = a @ b, or out += a @ b.

        Args:
            a: (m, k), a view with any strides, as the next two.
            b: (k, n).
            out: (m, n).
            epilogue: What is done with the result before it is written.
            vector: (n,) in the dtype of `out`, where the epilogue has one.
            matrix: (m, n), C-contiguous, in that dtype, likewise; where the epilogue has bits
                (m, bytes_of_bits(n)) bytes.
            accumulate: Add to `out`.

        Returns:
            Whether it was done: False where the device has no such epilogue.

        Raises:
            BackendError: The shapes or dtypes do not fit.
        """
        extra = _address(vector) | _address(matrix)
        low = (a.data.ptr | b.data.ptr | out.data.ptr | extra) & (FAST_ALIGNMENT - 1)
        key = _LAYOUT(a), _LAYOUT(b), _LAYOUT(out), epilogue, accumulate, low
        start = self._starts.get(key)
        if start is None:
            start = self._prepare(a, b, out, epilogue, matrix, accumulate, low)
            if len(self._starts) >= KEPT:
                self._starts.clear()
            self._starts[key] = start
        return start(a, b, out, vector, matrix)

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
        """What serves products of this kind."""
        _check(a, b, out)
        if not out.size:
            return lambda *_: True
        if not a.shape[1]:
            return _fill_zeros(accumulate) if epilogue == Epilogue.DEFAULT else lambda *_: False
        count = a.size * b.shape[1]
        copied = [side_of(x) is None or self.is_worth_copying(x, count) for x in (a, b, out)]
        if any(copied):
            return self._by_copies(copied, epilogue, accumulate)
        left, right, result = side_of(b), side_of(a), side_of(out)
        if result.transposed:
            if epilogue != Epilogue.DEFAULT:
                return lambda *_: False
            return lambda a, b, out, *_: self(b.T, a.T, out.T, accumulate=accumulate)
        compute = Compute.COMPUTE_64F if result.kind == DataType.R_64F else Compute.COMPUTE_32F
        if left.kind == DataType.R_32F:
            compute = self._single
        alignment = low & -low or FAST_ALIGNMENT
        problem = Problem(left, right, result, compute, epilogue, alignment, accumulate)
        plan = ProductPlan(self.lt, problem)
        start = self.starter(plan)
        if plan.supported and (not epilogue.has_relu or _keeps_nan(start, a, b, out, matrix)):
            return start
        if epilogue == Epilogue.DEFAULT:
            return _by_cublas(accumulate)
        return lambda *_: False

    def starter(self, plan: ProductPlan) -> Start:
        """What starts a plan on the current stream."""

        def start(a: Any, b: Any, out: Any, vector: Any, matrix: Any) -> bool:
            stream = cp.cuda.get_current_stream().ptr
            space = self._spaces.get(stream) or self._space(stream)
            vector, matrix = _address(vector), _address(matrix)
            addresses = b.data.ptr, a.data.ptr, out.data.ptr, vector, matrix
            return plan.start(*addresses, space.ptr, stream)

        return start

    def _space(self, stream: int) -> Any:
        """Memory for the library, for one stream: work of another may run at the same time."""
        made = self._spaces[stream] = cp.get_default_memory_pool().malloc(WORKSPACE)
        return made

    def is_worth_copying(self, x: Any, count: int) -> bool:
        """Whether a product of `count` multiplications is faster with longer rows of `x`."""
        has_tensor_cores = x.itemsize == 2 or (
            x.itemsize == 4 and self._single != Compute.COMPUTE_32F
        )
        side = side_of(x)
        is_odd = side is not None and side.distance * x.itemsize % FAST_ALIGNMENT > 0
        return has_tensor_cores and is_odd and count >= max(WORTH_COPYING, WORTH_A_COPY * x.size)

    def _by_copies(self, copied: list[bool], epilogue: Epilogue, accumulate: bool) -> Start:
        def start(a: Any, b: Any, out: Any, vector: Any, matrix: Any) -> bool:
            a, b = align(a) if copied[0] else a, align(b) if copied[1] else b
            if not copied[2]:
                return self(a, b, out, epilogue, vector, matrix, accumulate=accumulate)
            held = align(out, fill=accumulate)
            done = self(a, b, held, epilogue, vector, matrix, accumulate=accumulate)
            if done:
                _copy(held, out)
            return done

        return start


def align(matrix: Array, *, fill: bool = True) -> Any:
    """A copy of a matrix whose rows begin on 16 bytes; its values only with `fill`."""
    rows, cols = matrix.shape
    unit = FAST_ALIGNMENT // matrix.itemsize
    held = cp.empty((rows, -(-cols // unit) * unit), matrix.dtype)[:, :cols]
    if fill:
        _copy(matrix, held)
    return held


def _copy(source: Any, target: Any) -> None:
    """Copy bits: not every version of CuPy copies all 16-bit types."""
    bits = np.dtype(f"i{source.itemsize}")
    target.view(bits)[...] = source.view(bits)


def _keeps_nan(start: Start, a: Any, b: Any, out: Any, matrix: Any) -> bool:
    """Whether the ReLU of an algorithm lets NaNs through, as that of mpidl: they show that a model
    is broken. `out` and `matrix` are overwritten.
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


def _fill_zeros(accumulate: bool) -> Start:
    def start(a: Any, b: Any, out: Any, *_: Any) -> bool:
        if not accumulate:
            out[...] = 0
        return True

    return start


def _check(a: Any, b: Any, out: Any) -> None:
    shapes = a.shape, b.shape, out.shape
    if a.shape[1:] != b.shape[:1] or out.shape != (*a.shape[:1], *b.shape[1:]):
        raise BackendError(
            f"cannot multiply {a.shape} with {b.shape} into {out.shape}",
            remedy="check the shapes that go into the operation",
        )
    assert all(len(shape) == 2 for shape in shapes)
    fits = a.dtype == b.dtype and out.dtype in (a.dtype, accumulator(a.dtype))
    if a.dtype not in TYPES or not fits:
        raise BackendError(
            f"cannot multiply {a.dtype} with {b.dtype} into {out.dtype}",
            remedy=f"use one of {', '.join(map(str, TYPES))}, or float32 for sums of 16 bits",
        )


def side_of(array: Any) -> Any:
    """A row-major matrix as the library reads it, or None where it cannot.

    By columns memory has the transposed matrix; where the columns of the array are contiguous, the
    library takes that transposed.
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
