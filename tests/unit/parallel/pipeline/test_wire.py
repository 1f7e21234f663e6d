"""What stages send: exact, or with a relative error of each row."""

from __future__ import annotations

import numpy as np
import pytest

from mpidl.parallel.pipeline.neighbors import WIRES


@pytest.mark.parametrize(
    ("name", "error"), [("exact", 0), ("float16", 1e-3), ("bfloat16", 1e-2), ("int8", 1 / 250)]
)
@pytest.mark.parametrize("shape", [(3, 4, 5), (7,), (2, 0), (0, 3), (1, 1)])
def test_rows_keep_their_size(name: str, error: float, shape: tuple[int, ...]) -> None:
    wire = WIRES[name]
    scales = 10.0 ** -np.arange(0, 2 * (shape[0] or 1), 2).reshape(-1, *[1] * (len(shape) - 1))
    array = np.random.default_rng(0).normal(size=shape)
    array = (array * (scales if len(shape) > 1 else 1)).astype(np.float32)
    data = wire.encode(array)
    assert data.size == wire.size(shape, array.dtype)
    back = np.full(shape, np.nan, np.float32)
    wire.decode(data, back)
    largest = np.abs(array).max(axis=-1, keepdims=True, initial=0)
    assert (np.abs(back - array) <= error * largest).all()
