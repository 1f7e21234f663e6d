"""The projection onto limits, against a bisection and against finite differences."""

import numpy as np
import pytest

from mpidl.task.limits import FixedSum, TargetLimits


def draw_limits(rng, channels=7):
    lower = [None if rng.random() < 0.3 else rng.uniform(-0.2, 0) for _ in range(channels)]
    upper = [None if rng.random() < 0.5 else rng.uniform(0.4, 1) for _ in range(channels)]
    members = tuple(sorted(rng.permutation(channels)[:5].tolist()))
    variance = tuple(10 ** rng.uniform(-6, 0, 5))
    growth = tuple(rng.uniform(0, 1, 5) * (rng.random(5) < 0.4))
    group = FixedSum(members, 1.0, variance, growth, reach=1e5)
    return TargetLimits(tuple(lower), tuple(upper), (group,))


def bisect(projection, values):
    (group,) = projection.sums
    members = list(group.channels)
    result = np.clip(values, projection.lower, projection.upper)
    start = result[:, members]
    weights = group.variance + np.multiply(group.growth, start**2)

    def move(shift):
        return np.clip(
            start + shift * weights, projection.lower[members], projection.upper[members]
        )

    low, high = np.full((2, len(values), 1), [[[-1e9]], [[1e9]]])
    for _ in range(120):
        middle = (low + high) / 2
        is_short = move(middle).sum(axis=1, keepdims=True) < group.total
        low, high = np.where(is_short, middle, low), np.where(is_short, high, middle)
    result[:, members] = move(low)
    return result


@pytest.mark.parametrize("seed", range(10))
def test_values_and_gradients(seed):
    rng = np.random.default_rng(seed)
    projection = draw_limits(rng).make_projection("float64")
    values = rng.normal(0.2, 0.5, (200, 7))
    np.testing.assert_allclose(projection.apply(values), bisect(projection, values), atol=1e-9)
    gradient, step = rng.normal(size=values.shape), 1e-7 * rng.normal(size=values.shape)
    change = (projection.apply(values + step) - projection.apply(values - step)) / 2
    pulled = projection.pull(values, gradient)
    np.testing.assert_allclose((pulled * step).sum(1), (gradient * change).sum(1), atol=1e-11)


def test_fractions_hold_for_any_output(rng):
    group = FixedSum((0, 1, 2), 1.0, (1.0, 1e-4, 1e-30), (0.0, 0.0, 0.1), reach=1e5)
    projection = TargetLimits((0, 0, 0), (None,) * 3, (group,)).make_projection("float32")
    limited = projection.apply(
        rng.choice([-np.inf, -1e30, -1, 0, 1e-20, 0.4, 1e30, np.inf], (999, 3))
    )
    assert limited.min() >= 0
    np.testing.assert_allclose(limited.sum(axis=1), 1, atol=1e-14)
    assert np.isnan(projection.apply(np.array([[np.nan, 0.5, 0.5]]))).all()


def test_a_logarithmic_trace_keeps_its_precision():
    group = FixedSum((0, 1), 1.0, (1.0, 1e-50), (0.0, 10.0), reach=1e5)
    projection = TargetLimits((0, 0), (None, None), (group,)).make_projection("float64")
    for major in (0.99, 1.01):
        assert projection.apply(np.array([[major, 1e-20]]))[0, 1] == pytest.approx(1e-20, abs=1e-30)


def test_a_bound_survives_the_rounding_to_float32():
    projection = TargetLimits((0.7,), (1.1,)).make_projection("float32")
    low, high = projection.apply(np.array([0.0, 2.0])).astype("f4").tolist()
    assert 0.7 <= low < 0.7 + 1e-7 and 1.1 - 2e-7 < high <= 1.1


def test_a_sum_of_unbounded_terms_holds_after_an_overflow(rng):
    group = FixedSum((0, 1, 2), 1.0, (1.0, 1e-4, 1e-30), (0.0, 0.0, 0.1), reach=1e5)
    projection = TargetLimits((None, None, 0), (None,) * 3, (group,)).make_projection("float64")
    limited = projection.apply(rng.choice([-np.inf, -1e25, 0.3, 1e25, np.inf], (200, 3)))
    np.testing.assert_allclose(limited.sum(axis=1), 1, atol=1e-9)
