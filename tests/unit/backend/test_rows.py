"""Rows that a whole block works on, which begin anywhere within 16 bytes."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs.cases import CASES
from mpidl.backend.self_test_inputs.compare import on_device
from tests.gpu.mock_cupy.harness import HostModule

KERNELS = (
    "row_norm_forward",
    "row_norm_backward",
    "softmax_forward",
    "softmax_backward",
    "softmax_cross_entropy",
    "softmax_cross_entropy_shares",
)
NEAR = {np.float64: 1e-9, np.float32: 3e-4, ml_dtypes.bfloat16: 0.03}


@pytest.mark.ci(
    "*-7",
    "*-float32-1",
    "row_norm_backward-*",
    "softmax_backward-*",
    "softmax_cross_entropy_shares-*",
    "row_norm_forward-float64-0",
    "row_norm_forward-float32-0",
    "softmax_cross_entropy-float32-0",
)
@pytest.mark.slow
@pytest.mark.parametrize("order", [0, 1, 7])
@pytest.mark.parametrize("dtype", NEAR)
@pytest.mark.parametrize("name", KERNELS)
def test_long_rows(
    gpu_ops: Any, name: str, dtype: Any, order: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """More columns than a block keeps in registers; an odd number, and one of whole packs."""
    monkeypatch.setattr(HostModule, "order", order)
    for cols in (20_011, 2056):
        args = CASES[name](np.random.default_rng(cols), 3, cols, 1)
        device = on_device(gpu_ops, name, args, dtype)
        for arg, given in zip(args, device, strict=True):
            if isinstance(arg, np.ndarray):
                arg[...] = gpu_ops.to_host(given).astype(arg.dtype)
        gpu_ops.launch(name, *device)
        PLAIN[name](*args)
        for arg, given in zip(args, device, strict=True):
            if isinstance(arg, np.ndarray):
                size = np.abs(arg).max()
                found = gpu_ops.to_host(given).astype(np.float64)
                np.testing.assert_allclose(found, arg, rtol=NEAR[dtype], atol=NEAR[dtype] * size)
