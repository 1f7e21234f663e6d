"""Compares the input gradient of a loaded model with central differences."""

import numpy as np


def assert_gradient(predict, gradient, x, rng, *, step=1e-6, rtol=1e-4):
    """Check the derivative along a random direction of each field of the dict `x`."""
    dy = rng.normal(size=predict(x).shape)
    gradients = gradient(x, dy)
    for name, values in x.items():
        assert gradients[name].shape == values.shape
        change = step * rng.normal(size=values.shape)
        after, before = (predict(x | {name: values + sign * change}) for sign in (1, -1))
        terms = gradients[name] * change
        expected = np.sum((after - before) * dy) / 2
        assert abs(terms.sum() - expected) <= rtol * np.linalg.norm(terms) + 1e-12, name
