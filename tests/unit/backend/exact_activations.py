"""Compares the float64 activations of a backend with the C library, in extended precision."""

import math

import numpy as np

KINDS = ("tanh", "sigmoid", "silu", "gelu", "gelu_tanh")
EXTREMES = np.array([0, 5e-324, 1e-310, 1e-200, 745.2, 746, 747, 1500, 1e17, 1e100, np.inf, np.nan])


def sigmoid(x):
    return (1 / (1 + np.exp(-x))).astype(np.float64)  # the kernels round it too, and may underflow


def reference(kind, values):
    """Return an activation and its derivative."""
    x = values.astype(np.longdouble)
    if kind == "tanh":
        return np.tanh(x), 1 - np.tanh(x) ** 2
    if kind == "sigmoid":
        return sigmoid(x), sigmoid(x) * sigmoid(-x)
    if kind == "silu":
        return x * sigmoid(x), sigmoid(x) * (1 + x * sigmoid(-x))
    if kind == "gelu":
        cdf = np.vectorize(math.erfc)(-values / math.sqrt(2)) / 2
        return x * cdf, cdf + x * np.exp(-x * x / 2) / math.sqrt(2 * math.pi)
    scale = math.sqrt(2 / math.pi)
    t = np.tanh(scale * (x + 0.044715 * x**3))
    return x * (1 + t) / 2, (1 + t + x * (1 - t * t) * scale * (1 + 3 * 0.044715 * x * x)) / 2


def run(ops, kind, x):
    y, slope = np.empty((2, len(x)))
    ops.act_forward(x, y, kind)
    ops.act_backward(np.ones_like(x), x, y, slope, kind)
    return np.stack([y, slope])


@np.errstate(all="ignore")
def check_activation(ops, kind, count=5000):
    rng = np.random.default_rng(0)
    draws = rng.uniform(0, 9, count), 10 ** rng.uniform(-20, 3, count), rng.uniform(700, 750, 999)
    sizes = np.concatenate([*draws, EXTREMES])
    x = rng.permutation(np.r_[sizes, -sizes])
    y, slope = results = run(ops, kind, x)
    exact, exact_slope = reference(kind, x)
    rounded = exact.astype(np.float64)

    unit = np.spacing(np.abs(x if "gelu" in kind else rounded))
    if kind == "silu":  # x times a subnormal sigmoid
        unit = np.maximum(unit, np.abs(x) * 5e-324)
    is_finite = np.isfinite(x)
    assert (np.abs(y - exact) / unit)[is_finite].max() <= 4
    np.testing.assert_allclose(slope, exact_slope.astype(np.float64), rtol=0, atol=2e-14)
    is_extreme = np.isin(np.abs(x), EXTREMES) | ~is_finite
    np.testing.assert_array_equal(y[is_extreme], rounded[is_extreme])
    assert (np.signbit(y) == np.signbit(rounded))[~np.isnan(y)].all()

    # Threads split an array anywhere, so the remainders of a vectorized loop must give its bits.
    parts = np.split(x[:600], np.cumsum([1, 2, 7] * 59))
    np.testing.assert_array_equal(np.hstack([run(ops, kind, p) for p in parts]), results[:, :600])
