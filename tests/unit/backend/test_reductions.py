"""Sums over rows whose strips are shared out over the device: the same in any order of threads."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs.cases import CASES
from mpidl.backend.self_test_inputs.compare import on_device
from tests.gpu.mock_cupy.harness import HostModule

SUMS = ("column_sums", "row_norm_parameters", "segment_moments", "segment_dots", "pair_loss")


@pytest.mark.ci("shape0-float32-column_sums")
@pytest.mark.slow
@pytest.mark.parametrize("name", SUMS)
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("shape", [(1, 8, 1), (37, 5, 3), (700, 64, 1), (130, 136, 2), (61, 40, 4)])
def test_strips_add_up(
    many_strips: Any, name: str, dtype: Any, shape: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    results = []
    for order in (0, 1, 7):
        args = CASES[name](np.random.default_rng(3), *shape)
        for arg in args:
            if isinstance(arg, np.ndarray):
                arg[...] = arg.astype(dtype)
        device = on_device(many_strips, name, args, dtype)
        monkeypatch.setattr(HostModule, "order", order)
        many_strips.launch(name, *device)
        PLAIN[name](*args)
        results.append([many_strips.to_host(a) for a in device if hasattr(a, "dtype")])
        wanted = [a for a in args if isinstance(a, np.ndarray)]
        near = 3e-4 if dtype == np.float32 else 1e-9
        for got, exact in zip(results[-1], wanted, strict=True):
            np.testing.assert_allclose(got, exact, rtol=near, atol=near * np.abs(exact).max())
    for other in results[1:]:
        for first, second in zip(results[0], other, strict=True):
            np.testing.assert_array_equal(first, second)
