"""Mean and variance against NumPy on all data at once, in any division."""

from __future__ import annotations

import ctypes
from fractions import Fraction
from functools import cache, partial
from itertools import product
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from mpidl.backend.kernels import library_path, load_library, supported_levels
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema import binding, missing, moments
from mpidl.data.schema.field import MAX_CHANNELS
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.schema.moments import Moments, channels_of, statistics_of
from mpidl.data.sources.source import Source

SHAPES = st.tuples(st.integers(1, 30), st.integers(1, 4))
VALUES = arrays.arrays(np.float64, SHAPES, elements=st.floats(-1e6, 1e6, allow_subnormal=False))


@pytest.mark.ci
@given(VALUES, st.lists(st.integers(0, 30), max_size=4))
def test_any_division_among_ranks_gives_the_moments_of_all(x: Any, cuts: list[int]) -> None:
    parts = []
    for part in np.split(x, sorted(cuts)):
        parts.append(Moments.empty(x.shape[1]))
        parts[-1].add(part)
    found = statistics_of(parts, x.shape[1:])
    scale = np.abs(x).max()
    for ours, exact in (
        (found.mean, x.mean()),
        (found.std, x.std()),
        (found.channel_means, x.mean(axis=0)),
        (found.channel_stds, x.std(axis=0)),
    ):
        np.testing.assert_allclose(ours, exact, rtol=1e-12, atol=1e-13 * scale)
    assert found.is_intact and found.is_finite


def test_a_small_variance_beside_a_large_mean(monkeypatch: pytest.MonkeyPatch) -> None:
    """E[x^2] - E[x]^2 has no correct digit here."""
    monkeypatch.setattr(moments, "BLOCK", 64)
    x = 1e9 + np.random.default_rng(0).standard_normal((1000, 2))
    held = Moments.empty(2)
    for part in np.array_split(x, 7):
        held.add(part)
    rational = [Fraction(value) for value in x[:, 1].tolist()]
    mean = sum(rational) / len(rational)
    variance = sum((value - mean) ** 2 for value in rational) / len(rational)
    np.testing.assert_allclose(held.deviations()[1] ** 2, float(variance), rtol=1e-7)
    naive = (x[:, 1] ** 2).mean() - x[:, 1].mean() ** 2
    assert abs(naive - float(variance)) > 0.1


@pytest.mark.parametrize(
    ("shape", "channels"),
    [
        ((), 0),
        ((5,), 5),
        ((28, 28), 28),
        ((28, 2000), 0),
        ((8, 8, 3), 3),
        ((4, 8, 8, 2), 2),
        ((1,), 1),
    ],
)
def test_channels(shape: tuple[int, ...], channels: int) -> None:
    assert channels_of(shape) == channels


def test_many_channels_have_none() -> None:
    assert channels_of((MAX_CHANNELS,)) == MAX_CHANNELS and channels_of((MAX_CHANNELS + 1,)) == 0


def test_a_data_set_has_statistics_of_features_and_real_labels(
    tmp_path: Path, context: Any
) -> None:
    rng = np.random.default_rng(0)
    x = rng.integers(0, 256, (40, 6, 5, 3), np.uint8)
    y = rng.standard_normal((40, 2)).astype(np.float32) * [1, 100]
    held = {"x": x, "label": y, "gray": x[..., 0], "number": np.arange(40)}
    source = Source(40, lambda low, high: {name: a[low:high] for name, a in held.items()})
    write_dataset(source, tmp_path / "set", WriteOptions(3), context, lambda count: None)
    fields = load_manifest(tmp_path / "set").fields
    for name, axes in (("x", (0, 1, 2)), ("label", (0,))):
        found, exact = fields[name].statistics, held[name].astype(np.float64)
        assert found is not None
        np.testing.assert_allclose([found.mean, found.std], [exact.mean(), exact.std()], 1e-13)
        np.testing.assert_allclose(found.channel_means, exact.mean(axis=axes), 1e-12)
        np.testing.assert_allclose(found.channel_stds, exact.std(axis=axes), 1e-12)
    gray = fields["gray"].statistics  # or a series
    assert gray is not None and len(gray.channel_means) == len(gray.channel_stds) == 5
    assert fields["number"].statistics is None


def test_a_constant_channel_has_no_deviation() -> None:
    held = Moments.empty(2)
    rng = np.random.default_rng(0)
    for count in (7, 600, 1):
        part = np.full((count, 2), 0.1, np.float32)
        part[:, 1] = rng.standard_normal(count)
        held.add(part)
    assert held.mean[0] == np.float32(0.1) and held.deviations()[0] == 0


DTYPES = ["u1", "i1", "i2", "u2", "i4", "i8", "u8", "f2", "f4", "f8", ">f4", "?"]
EDGES = [(1, 2), (7, 1), (9, 8), (129, 64), (129, 65), (403, 257), (20, 519), (16_500, 3)]


@pytest.fixture(params=supported_levels())
def level(request, monkeypatch):
    """Use the kernels of one instruction set, or the best ones if that set was not built."""
    if load_library() is None:
        pytest.skip("needs a C compiler")
    if (path := library_path(request.param)).exists():
        monkeypatch.setattr(binding, "load_library", lambda: (ctypes.CDLL(str(path)), ""))
    monkeypatch.setattr(moments, "_bind_kernel", cache(moments._bind_kernel.__wrapped__))


def with_numpy(function, array):
    with mock.patch.object(moments, "_bind_kernel", lambda name: None):
        return function(array)


def list_bits(block):
    return np.array(list(vars(Moments.of(block)).values())).tobytes()


@pytest.mark.parametrize("dtype", DTYPES)
def test_the_kernel_gives_the_bits_of_numpy(level, dtype):
    rng = np.random.default_rng(0)
    for shape, gaps in product(EDGES, (0, 0.01, 0.4) if "f" in dtype else (0,)):
        largest = np.iinfo(dtype).max if dtype[0] in "iu" else 50
        block = (rng.uniform(-("u" not in dtype), 1, shape) * largest).astype(dtype)
        block[:, 1:2] = 0.1 if "f" in dtype else largest
        if gaps:
            block[rng.random(shape) < gaps] = block[:, 2:3] = np.nan
        expected = with_numpy(list_bits, block)
        for arranged in (block, np.asfortranarray(block), block.repeat(2, axis=1)[:, ::2]):
            assert moments._compute_in_c(arranged).tobytes() == expected, (shape, gaps)


@pytest.mark.filterwarnings("ignore:invalid value")
@pytest.mark.parametrize("extreme", [1e160, 1.7e308, np.inf])
def test_overflowing_values_give_the_bits_of_numpy(level, extreme):
    rng = np.random.default_rng(0)
    for values in ([extreme], [extreme, 1], [extreme, -extreme], [extreme, -extreme, 1, np.nan]):
        block = rng.choice(values, (300, 3))
        assert list_bits(block) == with_numpy(list_bits, block)


@pytest.mark.parametrize("dtype", ["u1", "i2", "i8", "f4", "f8"])
def test_the_range_without_sentinel_values(level, dtype, monkeypatch):
    monkeypatch.setattr(moments, "BLOCK", 50)
    marks = {"u": [99], "i": [-999, -99, 9999], "f": [-999.9, 1e20, 99.9, np.nan]}[dtype[0]]
    values = np.random.default_rng(0).permutation([*range(3, 90), *marks * 40]).astype(dtype)
    for find in (moments.find_unmarked_range, partial(with_numpy, moments.find_unmarked_range)):
        assert find(values).tolist() == find(np.sort(values)).tolist() == [3, 89]
        assert find(np.array(marks, dtype)).tolist() == [np.inf, -np.inf]


def test_each_block_is_checked_for_infinities(monkeypatch):
    monkeypatch.setattr(missing, "CHECKED_AT_ONCE", 4)
    for place, value, allows_nan in product(range(10), (1, np.nan, -np.inf), (False, True)):
        array = np.zeros((2, 5))
        array.flat[place] = value
        is_valid = value == 1 or (allows_nan and np.isnan(value))
        for arranged in (array, array.T):
            assert missing.are_all_finite(arranged, allows_nan=allows_nan) == is_valid
