"""cuBLASLt matmul plans, which are created once per shape and launched many times."""

from __future__ import annotations

import ctypes
from ctypes import addressof
from typing import NamedTuple

from mpidl.backend.cuda.matmul.cublaslt import (
    Compute,
    CublasLt,
    CublasStatus,
    DataType,
    Descriptor,
    Epilogue,
    HeuristicResult,
    LayoutAttribute,
    Preference,
    ReductionScheme,
)

WORKSPACE = 32 << 20  # bytes, as NVIDIA advises for Hopper
FAST_ALIGNMENT = 16  # alignment in bytes of addresses and row strides that tensor cores need
_FLOATS = ctypes.c_float(0), ctypes.c_float(1), ctypes.c_float(-1)
_DOUBLES = ctypes.c_double(0), ctypes.c_double(1), ctypes.c_double(-1)
_UNSUPPORTED = (*CublasStatus,)
PAGE = 1 << 20  # an address that is never read


def bytes_of_bits(count: int) -> int:
    """Return the bytes per row of a bit mask. cuBLASLt requires multiples of 128 bits."""
    return -(-count // 128) * 16


class Side(NamedTuple):
    """The layout of a column-major cuBLASLt operand.

    Attributes:
        kind: Element type.
        rows: Number of rows (the contiguous dimension).
        cols: Number of columns.
        distance: Leading dimension, in elements.
        transposed: Whether the matmul uses the transpose.
        copies: Batch count.
        step: Batch stride in elements. 0 broadcasts one matrix.
    """

    kind: DataType
    rows: int
    cols: int
    distance: int
    transposed: bool = False
    copies: int = 1
    step: int = 0


class Problem(NamedTuple):
    """The description of a column-major matmul, from which cuBLASLt chooses an algorithm.

    Attributes:
        alignment: Alignment of all addresses, in bytes.
        accumulate: Add a matrix with the layout of `out`, usually `out` itself.
        negate: Multiply the product by -1.
    """

    left: Side
    right: Side
    out: Side
    compute: Compute
    epilogue: Epilogue
    alignment: int
    accumulate: bool = False
    negate: bool = False


class ProductPlan:
    """The cuBLASLt descriptors and algorithm of one `Problem`.

    Attributes:
        supported: Whether this device has an algorithm for the problem.
    """

    def __init__(self, lt: CublasLt, problem: Problem) -> None:
        self._lt = lt
        self._epilogue = problem.epilogue
        self._layouts: list[int] = []
        scale = DataType.R_64F if problem.compute == Compute.COMPUTE_64F else DataType.R_32F
        self._product = lt.create("cublasLtMatmulDescCreate", problem.compute, scale)
        self._vector = self._matrix = 0
        self._describe(problem)
        # Dummy epilogue pointers: the heuristic only checks that they are set and aligned.
        self._point(*(PAGE + problem.alignment,) * 2)
        for side in (problem.left, problem.right, problem.out):
            self._layouts.append(self._lay_out(side))
        factors = _DOUBLES if scale == DataType.R_64F else _FLOATS
        self._alpha = addressof(factors[2 if problem.negate else 1])
        self._beta = addressof(factors[problem.accumulate])
        self._heuristic = HeuristicResult()
        self.supported = self._choose(problem)
        self._algorithm = addressof(self._heuristic)

    def _lay_out(self, side: Side) -> int:
        shape = side.kind, side.rows, side.cols, side.distance
        layout = self._lt.create("cublasLtMatrixLayoutCreate", *shape)
        if side.copies > 1:
            name = "cublasLtMatrixLayoutSetAttribute"
            self._lt.set(name, layout, LayoutAttribute.BATCH_COUNT, ctypes.c_int32(side.copies))
            self._lt.set(
                name, layout, LayoutAttribute.STRIDED_BATCH_OFFSET, ctypes.c_int64(side.step)
            )
        return layout

    def _set(self, attribute: Descriptor, value: object) -> None:
        self._lt.set("cublasLtMatmulDescSetAttribute", self._product, attribute, value)

    def _describe(self, problem: Problem) -> None:
        for attribute, side in (
            (Descriptor.TRANSA, problem.left),
            (Descriptor.TRANSB, problem.right),
        ):
            self._set(attribute, ctypes.c_int32(side.transposed))
        self._set(Descriptor.EPILOGUE, ctypes.c_uint32(problem.epilogue))
        if problem.epilogue.has_matrix:
            rows = problem.out.rows
            distance = 8 * bytes_of_bits(rows) if problem.epilogue.has_bits else rows
            self._set(Descriptor.EPILOGUE_AUX_LD, ctypes.c_int64(distance))

    def _choose(self, problem: Problem) -> bool:
        """Ask cuBLASLt for its best algorithm, avoiding 16-bit partial sums; return success."""
        lt, half = self._lt, problem.out.kind in (DataType.R_16F, DataType.R_16BF)
        wanted: dict[Preference, ctypes.c_uint64 | ctypes.c_uint32] = {
            Preference.MAX_WORKSPACE_BYTES: ctypes.c_uint64(WORKSPACE),
            Preference.REDUCTION_SCHEME_MASK: ctypes.c_uint32(
                ReductionScheme.COMPUTE_TYPE if half else ReductionScheme.MASK
            ),
        }
        for attribute in Preference:
            if attribute not in wanted:
                wanted[attribute] = ctypes.c_uint32(problem.alignment)
        preference = lt.create("cublasLtMatmulPreferenceCreate")
        for attribute, value in wanted.items():
            lt.set("cublasLtMatmulPreferenceSetAttribute", preference, attribute, value)
        count, name = ctypes.c_int(0), "cublasLtMatmulAlgoGetHeuristic"
        matrices = *self._layouts, self._layouts[2]
        status = getattr(lt.library, name)(
            *(lt.handle, self._product, *matrices, preference, 1),
            *(ctypes.byref(self._heuristic), ctypes.byref(count)),
        )
        lt.call("cublasLtMatmulPreferenceDestroy", preference)
        return not status and count.value > 0 and not self._heuristic.state

    def _point(self, vector: int, matrix: int) -> None:
        if vector != self._vector:
            self._set(Descriptor.BIAS_POINTER, ctypes.c_uint64(vector))
        if matrix != self._matrix:
            self._set(Descriptor.EPILOGUE_AUX_POINTER, ctypes.c_uint64(matrix))
        self._vector, self._matrix = vector, matrix

    def start(
        self, operands: tuple[int, int, int, int], vector: int, matrix: int, space: int, stream: int
    ) -> bool:
        """Enqueue the matmul on a stream. All arguments are device addresses, except `stream`.

        Args:
            operands: The left and right operand, the addend and the result. The addend has the
                layout of the result, and is read only with `Problem.accumulate`.
            vector: The epilogue's bias, or 0.
            matrix: The epilogue's auxiliary matrix, or 0.
            space: Workspace of WORKSPACE bytes, reserved for this stream.

        Returns:
            False if the library rejects the epilogue at launch, otherwise True.

        Raises:
            BackendError: The matmul fails for another reason.
        """
        if vector != self._vector or matrix != self._matrix:
            self._point(vector, matrix)
        lt, (left_layout, right_layout, out_layout) = self._lt, self._layouts
        left, right, addend, out = operands
        status = lt.matmul(
            *(lt.handle, self._product, self._alpha, left, left_layout, right, right_layout),
            *(self._beta, addend, out_layout, out, out_layout),
            *(self._algorithm, space, WORKSPACE, stream),
        )
        if status in _UNSUPPORTED and self._epilogue != Epilogue.DEFAULT:
            return False
        if status:
            lt.check(status, "cublasLtMatmul")
        return True

    def __del__(self) -> None:
        library = self._lt.library
        library.cublasLtMatmulDescDestroy(self._product)
        for layout in self._layouts:
            library.cublasLtMatrixLayoutDestroy(layout)
