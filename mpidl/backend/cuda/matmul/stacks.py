"""Strided batched matmuls with cuBLASLt.

A stack is an array of shape (batch, rows, columns). The plan for each combination of shapes,
strides and alignment is cached as a function that starts the matmul.
"""

from __future__ import annotations

from typing import Any

from mpidl.backend.cuda.matmul.cublaslt import Compute, DataType, Epilogue
from mpidl.backend.cuda.matmul.gemm import KEPT, LAYOUT, Products, Start, side_of
from mpidl.backend.cuda.matmul.plan import FAST_ALIGNMENT, Problem, ProductPlan, Side

MAX_BATCH = 63 << 10  # batch size per call: below cuBLASLt's limit of 2^16, and preserves alignment


class StackedProducts:
    """Runs batched matmuls on the current device, without rounding operands to TF32.

    Args:
        products: The unbatched dispatcher, whose library handle and workspaces are shared.
    """

    def __init__(self, products: Products) -> None:
        self._products = products
        self._starts: dict[Any, Start | None] = {}

    def __call__(self, a: Any, b: Any, out: Any, *, accumulate: bool, subtract: bool) -> bool:
        """Run a batched matmul of at most `MAX_BATCH` matrices; return False if unsupported."""
        # The low bits of the addresses determine the alignment that a plan may rely on.
        low = (a.data.ptr | b.data.ptr | out.data.ptr) & (FAST_ALIGNMENT - 1)
        key = LAYOUT(a), LAYOUT(b), LAYOUT(out), accumulate, subtract, low
        if key not in self._starts:
            if len(self._starts) >= KEPT:
                self._starts.clear()
            self._starts[key] = self._prepare(a, b, out, accumulate, subtract, low)
        start = self._starts[key]
        return start is not None and start(a, b, out, None, None)

    def _prepare(
        self, a: Any, b: Any, out: Any, accumulate: bool, subtract: bool, low: int
    ) -> Start | None:
        if not (out.size and a.shape[-1]):
            return None
        # row-major out = a @ b is column-major out.T = b.T @ a.T
        left, right, result = (_side_of_stack(x, len(out)) for x in (b, a, out))
        if left is None or right is None or result is None or result.transposed:
            return None
        exact = result.kind == DataType.R_64F
        problem = Problem(
            *(left, right, result),
            Compute.COMPUTE_64F if exact else Compute.COMPUTE_32F,
            Epilogue.DEFAULT,
            low & -low or FAST_ALIGNMENT,
            accumulate or subtract,
            subtract,
        )
        plan = ProductPlan(self._products.lt, problem)
        return self._products.starter(plan) if plan.supported else None


class _MatrixLayout:
    """The layout of one matrix of a batch. Cheaper to create than a CuPy view."""

    def __init__(self, stack: Any) -> None:
        self.shape, self.strides = stack.shape[-2:], stack.strides[-2:]
        self.dtype, self.itemsize = stack.dtype, stack.itemsize


def _side_of_stack(stack: Any, count: int) -> Side | None:
    """Return the cuBLASLt layout of a batch of matrices, or of one matrix that is broadcast."""
    side: Side | None = side_of(_MatrixLayout(stack))
    step = stack.strides[0] if stack.ndim == 3 else 0
    if side is None or step % stack.itemsize:
        return None
    return side._replace(copies=count, step=step // stack.itemsize)
