"""The C kernel of a table's encoding has the bits of its NumPy implementation."""

import numpy as np
import pytest

from mpidl.task import transforms
from mpidl.task.transforms import TableEncoding

pytest.importorskip("mpidl._kernels.chain")


def draw_encoding(rng, columns):
    ramps = [
        (int(rng.integers(columns)), rng.normal(), rng.exponential(3))
        for _ in range(rng.choice([0, 1, 37]))
    ]
    return TableEncoding(
        tuple(rng.normal(0, 100, columns).tolist()),
        tuple(rng.exponential(1, columns).tolist()),
        bool(rng.integers(2)),
        tuple(np.flatnonzero(rng.random(columns) < 0.3).tolist()),
        tuple(ramps),
    )


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("seed", range(20))
def test_the_kernel_equals_numpy(seed, dtype, monkeypatch):
    rng = np.random.default_rng(seed)
    count, columns = rng.choice([0, 1, 70]), int(rng.integers(1, 20))
    encoding = draw_encoding(rng, columns)
    rows = encoding.center + rng.standard_cauchy((count, columns))
    is_extreme = rng.random(rows.shape) < 0.05
    rows[is_extreme] = rng.choice([np.nan, np.inf, -1e300, 1e-310], is_extreme.sum())
    is_missing = rng.random(rows.shape) < rng.choice([0, 0.2])
    with np.errstate(all="ignore"):
        if seed % 3 == 0:
            rows, is_missing = np.asfortranarray(rows, np.float32), np.asfortranarray(is_missing)
        actual = encoding.encode(rows, is_missing, dtype)
        monkeypatch.setattr(transforms, "_encode_rows", None)
        np.testing.assert_array_equal(actual, encoding.encode(rows, is_missing, dtype), strict=True)


@pytest.mark.parametrize(("flagged", "ramps"), [((2,), ()), ((), ((10**9, 0.0, 1.0),))])
def test_a_stored_column_number_out_of_range_is_an_error(flagged, ramps):
    encoding = TableEncoding((0.0, 0.0), (1.0, 1.0), True, flagged, ramps)
    with pytest.raises(IndexError):
        encoding.encode(np.ones((3, 2)), np.zeros((3, 2), bool))
