"""Compact sequences give back their numbers, and regular ones do not grow."""

import msgspec
import numpy as np
import pytest

from mpidl.data.schema.sequences import IntSequence, PackedArray
from mpidl.errors import DataError


@pytest.mark.parametrize("seed", range(12))
def test_any_numbers_survive_a_manifest(seed):
    rng = np.random.default_rng(seed)
    count = [1, 2, 127, 128, 256, 3000][seed % 6]
    for numbers in (
        rng.integers(-(10**seed), 10**seed, count),
        np.cumsum(rng.random(count) < 0.8),
        np.add.outer(50 * np.arange(count), np.arange(seed + 1)).ravel(),
    ):
        packed = msgspec.json.decode(msgspec.json.encode(IntSequence.of(numbers)), type=IntSequence)
        np.testing.assert_array_equal(packed.values, numbers)
        assert packed.extent == (numbers.min(), numbers.max())
    assert len(packed.runs) == 1


def test_data_of_another_size_is_rejected():
    packed = PackedArray.of(np.zeros(1000))
    for changes in ({"length": 10}, {"length": 2000}, {"data": b"x"}):
        with pytest.raises(DataError, match="damaged"):
            msgspec.structs.replace(packed, **changes).take(np.arange(1))
