"""Chooses the dtypes in which a model stores and computes."""

from __future__ import annotations

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend import Ops
from mpidl.errors import BackendError
from mpidl.nn.gradient_modes import GradientsReady as GradientsReady


def choose_types(
    ops: Ops, dtype: DTypeLike, compute_dtype: DTypeLike | None
) -> tuple[Ops, DTypeLike]:
    """Return the backend configured for the compute dtype, and the dtype of activations."""
    compute = np.dtype(dtype if compute_dtype is None else compute_dtype)
    dtype = np.dtype(dtype)
    if dtype not in (np.float32, np.float64):
        raise BackendError(f"unsupported parameter dtype {dtype}", remedy="use float32 or float64")
    known = (*ops.half_types, *ops.factor_types)
    if compute != dtype and (dtype != np.float32 or compute not in known):
        remedy = (
            "use bfloat16 or float32 (train.precision); float16 needs a GPU (backend.name = "
            "'cupy'), and mixed precision needs float32 parameters"
        )
        if dtype == np.float32 and ops.half_types:
            remedy = (
                f"use {' or '.join(map(str, ops.half_types))}; bfloat16 needs a GPU of compute "
                "capability 8.0, CuPy 14 and NumPy 2.1.2"
            )
        raise BackendError(
            f"the {ops.name} backend cannot compute a {dtype} model in {compute}", remedy=remedy
        )
    if compute in ops.factor_types:
        return (ops.rounding(compute), dtype)
    return (ops, compute)
