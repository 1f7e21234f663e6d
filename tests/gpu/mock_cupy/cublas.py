"""`cupy.cuda.cublas` on host memory, with the types and refusals of the library."""

from __future__ import annotations

import ctypes
import types
from typing import Any

import ml_dtypes
import numpy as np

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.counters import counters
from tests.gpu.mock_cupy.settings import settings

FLOAT, DOUBLE, HALF, BFLOAT = 0, 1, 2, 14  # cudaDataType
TYPES = {
    FLOAT: np.dtype(np.float32),
    DOUBLE: np.dtype(np.float64),
    HALF: np.dtype(np.float16),
    BFLOAT: np.dtype(ml_dtypes.bfloat16),
}
COMPUTE_16F, COMPUTE_32F, COMPUTE_64F, COMPUTE_32F_TF32 = 64, 68, 70, 77
# The table of cublasGemmEx: the type of both factors and of the result, for each type of sums
ALLOWED = {
    COMPUTE_16F: {(HALF, HALF)},
    COMPUTE_32F: {(BFLOAT, BFLOAT), (HALF, HALF), (BFLOAT, FLOAT), (HALF, FLOAT), (FLOAT, FLOAT)},
    COMPUTE_64F: {(DOUBLE, DOUBLE)},
    COMPUTE_32F_TF32: {(FLOAT, FLOAT)},
}


class CUBLASError(RuntimeError):
    """A status of cuBLAS, as CuPy raises it."""


def check_types(compute: int, a: int, b: int, c: int) -> None:
    """Raise CUBLASError for what the library does not multiply."""
    if a != b or (a, c) not in ALLOWED.get(compute, set()):
        raise CUBLASError("CUBLAS_STATUS_NOT_SUPPORTED")
    if a == BFLOAT and settings.capability < 8.0:
        raise CUBLASError("CUBLAS_STATUS_ARCH_MISMATCH")


def column_major(pointer: int, kind: int, rows: int, cols: int, distance: int) -> Any:
    """The matrix at an address, as cuBLAS reads it."""
    if distance < max(1, rows):
        raise CUBLASError("CUBLAS_STATUS_INVALID_VALUE")
    size = TYPES[kind].itemsize
    memory = (ctypes.c_char * (((cols - 1) * distance + rows) * size)).from_address(pointer)
    return np.ndarray((rows, cols), TYPES[kind], memory, strides=(size, distance * size))


def stack(
    pointer: int, kind: int, rows: int, cols: int, distance: int, count: int, step: int
) -> Any:
    """Matrices that begin `step` elements apart, (count, rows, cols)."""
    first = column_major(pointer, kind, rows, cols, distance)
    size = TYPES[kind].itemsize
    extent = (count - 1) * step + (cols - 1) * distance + rows
    memory = (ctypes.c_char * (extent * size)).from_address(pointer)
    strides = step * size, *first.strides
    return np.ndarray((count, rows, cols), TYPES[kind], memory, strides=strides)


def _scalar(pointer: int, compute: int) -> float:
    return float((ctypes.c_double if compute == 70 else ctypes.c_float).from_address(pointer).value)


def _refuse_capture() -> None:
    if device.queue_of().capture is not None:
        raise NotImplementedError(
            "calling cuBLAS API during stream capture is currently unsupported"
        )


def gemm_ex(
    handle: int, ta: int, tb: int, m: int, n: int, k: int, alpha: int, a: int, a_kind: int, lda:
    int, b: int, b_kind: int,
    ldb: int, beta: int, c: int, c_kind: int, ldc: int, compute: int, algorithm: int,
) -> None:  # fmt: skip
    """cublasGemmEx: the factors alpha and beta are read at once, the matrices in stream order."""
    _refuse_capture()
    if handle != 1 + device.current_device():
        raise CUBLASError("CUBLAS_STATUS_NOT_INITIALIZED")
    check_types(compute, a_kind, b_kind, c_kind)
    exact = np.float64 if compute == COMPUTE_64F else np.float32
    left = column_major(a, a_kind, k, m, lda).T if ta else column_major(a, a_kind, m, k, lda)
    right = column_major(b, b_kind, n, k, ldb).T if tb else column_major(b, b_kind, k, n, ldb)
    out = column_major(c, c_kind, m, n, ldc)
    first, factor = _scalar(alpha, compute), _scalar(beta, compute)

    def work() -> None:
        product = first * (left.astype(exact) @ right.astype(exact))
        out[...] = product if factor == 0 else product + factor * out.astype(exact)

    counters.products += 1
    device.submit(work)


def get_cublas_handle() -> int:
    """The handle of the current device."""
    return 1 + device.current_device()


module = types.SimpleNamespace(
    gemmEx=gemm_ex,
    setStream=lambda handle, stream: _refuse_capture(),
    CUBLASError=CUBLASError,
    CUBLAS_COMPUTE_16F=COMPUTE_16F,
    CUBLAS_COMPUTE_32F=COMPUTE_32F,
    CUBLAS_COMPUTE_32F_FAST_TF32=COMPUTE_32F_TF32,
    CUBLAS_COMPUTE_64F=COMPUTE_64F,
    CUBLAS_OP_N=0,
    CUBLAS_OP_T=1,
    CUBLAS_GEMM_DEFAULT=-1,
)
