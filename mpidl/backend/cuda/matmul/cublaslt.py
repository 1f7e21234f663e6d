"""ctypes bindings for the parts of cuBLASLt that matmul plans need.

CuPy rejects cuBLAS calls during stream capture, because a cuBLAS handle is bound to one stream.
cuBLASLt takes the stream as an argument of each matmul. The bindings use the library that CuPy has
loaded, and a call takes about 1.5 us. `tests/gpu/contract/test_cublaslt.py` checks them against the
library's header.
"""

from __future__ import annotations

import ctypes
from enum import IntEnum
from typing import Any

import cupy as cp

from mpidl.errors import BackendError

_P, _INT, _SIZE = ctypes.c_void_p, ctypes.c_int, ctypes.c_size_t
_LAYOUT = (_P, _INT, ctypes.c_uint64, ctypes.c_uint64, ctypes.c_int64)
_ATTRIBUTE = (_P, _INT, _P, _SIZE)

# Arguments of each function; all but the last two return a status.
PROTOTYPES: dict[str, tuple[Any, ...]] = {
    "cublasLtCreate": (_P,),
    "cublasLtMatmulDescCreate": (_P, _INT, _INT),
    "cublasLtMatmulDescSetAttribute": _ATTRIBUTE,
    "cublasLtMatmulDescDestroy": (_P,),
    "cublasLtMatrixLayoutCreate": _LAYOUT,
    "cublasLtMatrixLayoutSetAttribute": _ATTRIBUTE,
    "cublasLtMatrixLayoutDestroy": (_P,),
    "cublasLtMatmulPreferenceCreate": (_P,),
    "cublasLtMatmulPreferenceSetAttribute": _ATTRIBUTE,
    "cublasLtMatmulPreferenceDestroy": (_P,),
    "cublasLtMatmulAlgoGetHeuristic": (*(_P,) * 7, _INT, _P, _P),
    "cublasLtMatmul": (*(_P,) * 14, _SIZE, _P),
    "cublasLtGetStatusName": (_INT,),
    "cublasLtGetVersion": (),
}


class DataType(IntEnum):
    """The CUDA_R_* constants: the element type of a matrix."""

    R_32F = 0
    R_64F = 1
    R_16F = 2
    R_16BF = 14


class Compute(IntEnum):
    """The CUBLAS_COMPUTE_* constants: the accumulation type, and whether TF32 is allowed."""

    COMPUTE_32F = 68
    COMPUTE_64F = 70
    COMPUTE_32F_FAST_TF32 = 77


class CublasStatus(IntEnum):
    """The CUBLAS_STATUS_* codes that mean that a matmul is not supported."""

    INVALID_VALUE = 7
    ARCH_MISMATCH = 8
    NOT_SUPPORTED = 15


class Epilogue(IntEnum):
    """The CUBLASLT_EPILOGUE_* constants: an operation fused into the end of a matmul.

    cuBLASLt is column-major: its rows are the columns of a C-contiguous array.
    """

    DEFAULT = 1
    RELU = 2
    BIAS = 4
    RELU_BIAS = 6
    RELU_AUX_BIAS = 134
    DRELU = 136
    GELU_AUX_BIAS = 164
    DGELU = 192
    BGRADA = 256

    @property
    def has_relu(self) -> bool:
        """True if the epilogue applies a ReLU."""
        return bool(self & 2)

    @property
    def has_matrix(self) -> bool:
        """True if the epilogue reads or writes an auxiliary matrix shaped like the result."""
        return bool(self & 128)

    @property
    def has_bits(self) -> bool:
        """True if the auxiliary matrix is a ReLU bit mask."""
        return self in (Epilogue.RELU_AUX_BIAS, Epilogue.DRELU)


class Descriptor(IntEnum):
    """The CUBLASLT_MATMUL_DESC_* constants: attributes of a matmul descriptor."""

    TRANSA = 3
    TRANSB = 4
    EPILOGUE = 7
    BIAS_POINTER = 8
    EPILOGUE_AUX_POINTER = 11
    EPILOGUE_AUX_LD = 12


class LayoutAttribute(IntEnum):
    """The CUBLASLT_MATRIX_LAYOUT_* constants: attributes of a batched matrix layout."""

    BATCH_COUNT = 5
    STRIDED_BATCH_OFFSET = 6


class Preference(IntEnum):
    """The CUBLASLT_MATMUL_PREF_* constants: constraints on the choice of algorithm."""

    MAX_WORKSPACE_BYTES = 1
    REDUCTION_SCHEME_MASK = 3
    MIN_ALIGNMENT_A_BYTES = 5
    MIN_ALIGNMENT_B_BYTES = 6
    MIN_ALIGNMENT_C_BYTES = 7
    MIN_ALIGNMENT_D_BYTES = 8


class ReductionScheme(IntEnum):
    """The CUBLASLT_REDUCTION_SCHEME_* constants: how split-K partial sums are reduced."""

    COMPUTE_TYPE = 2
    MASK = 7


class HeuristicResult(ctypes.Structure):
    """cublasLtMatmulHeuristicResult_t: an algorithm (the first 64 bytes) and its requirements."""

    _fields_ = (
        ("algo", ctypes.c_uint64 * 8),
        ("workspaceSize", _SIZE),
        ("state", _INT),
        ("wavesCount", ctypes.c_float),
        ("reserved", _INT * 4),
    )


def open_library() -> Any:
    """Open the cuBLASLt library that CuPy has loaded.

    Its major version may differ from CuPy's: CuPy 14 loads libraries through `cuda.pathfinder`,
    which prefers the newest libraries in the environment. PyTorch may have installed them.

    Raises:
        ImportError: CuPy does not find cuBLAS.
        OSError: cuBLASLt cannot be loaded.
    """
    from cupy.cuda import cublas  # noqa: F401  (loads both)

    if int(cp.__version__.partition(".")[0]) < 14:
        return ctypes.CDLL(f"libcublasLt.so.{cp.cuda.runtime.runtimeGetVersion() // 1000}")
    from cuda.pathfinder import load_nvidia_dynamic_lib

    return ctypes.CDLL(load_nvidia_dynamic_lib("cublasLt").abs_path)


class CublasLt:
    """The cuBLASLt library and a handle for the current device."""

    def __init__(self) -> None:
        library = open_library()
        for name, arguments in PROTOTYPES.items():
            getattr(library, name).argtypes = arguments
        library.cublasLtGetStatusName.restype = ctypes.c_char_p
        library.cublasLtGetVersion.restype = _SIZE
        self.library = library
        self.matmul = library.cublasLtMatmul
        self.handle = self.create("cublasLtCreate")

    def create(self, name: str, *args: int) -> int:
        """Call the cuBLASLt constructor function `name`, and return the new object's address."""
        pointer = _P()
        self.call(name, ctypes.byref(pointer), *args)
        return pointer.value or 0

    def set(self, name: str, target: int, attribute: IntEnum, value: Any) -> None:
        """Call the cuBLASLt function `name` to set an attribute of `target` to a ctypes scalar."""
        self.call(name, target, attribute, ctypes.byref(value), ctypes.sizeof(value))

    def call(self, name: str, *args: Any) -> None:
        """Call a library function, and raise BackendError unless it returns success."""
        self.check(getattr(self.library, name)(*args), name)

    def check(self, status: int, what: str) -> None:
        """Raise BackendError unless `status` is success."""
        if status:
            name = self.library.cublasLtGetStatusName(status)
            raise BackendError(
                f"{what} returned {(name or b'?').decode()}",
                where="cuBLASLt",
                remedy="update the driver, and run `mpidl doctor --gpu` to test each operation",
            )
