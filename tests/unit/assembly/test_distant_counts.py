"""The count of samples outside their training range equals a loop over the values."""

import numpy as np
import pytest

from mpidl.assembly.history.ranges import _count_distant


@pytest.mark.parametrize("samples", [0, 1, 64, 75, 96])
@pytest.mark.parametrize("steps", [1, 3])
@pytest.mark.parametrize("planted", [[], [np.nan], [-5.0], [5.0], [np.nan, 5.0, -np.inf]])
def test_each_distant_sample_counts_once(samples, steps, planted, rng):
    centers = np.array([0.0, 100.0, -30.0])
    offsets = rng.uniform(-1, 1, (samples, steps, 3))
    if samples:
        offsets.flat[rng.integers(offsets.size, size=len(planted))] = planted
    expected = [sum(any(abs(row[:, column]) > 2) for row in offsets) for column in range(3)]
    values = (centers + offsets).astype(np.float32)
    assert _count_distant(values, centers - 2, centers + 2).tolist() == expected
