"""The comparison with a reference accepts measured rounding errors, and nothing more."""

import numpy as np
import pytest

from mpidl.check.compare import ROUNDING, compare_tensors, compare_with_reference
from mpidl.check.steps import RecordedStep, StepInput

WEIGHTS = np.linspace(1, 2, 64, dtype=np.float32)


class Amplifying:
    """A reference whose gradient amplifies changes of the weights by `gain`."""

    def __init__(self, gain):
        self.gain = gain

    def replay(self, inputs):
        return [step(start, 1 + self.gain * (start.parameters["w"] - WEIGHTS)) for start in inputs]


def step(start, gradient):
    return RecordedStep(
        start, 1.0, {"w": gradient}, {"w": start.parameters["w"] - 0.1 * gradient}, {}
    )


@pytest.mark.parametrize(
    ("gain", "error", "differs"),
    [(1, 5e-5, False), (1, 2e-4, True), (1e3, 1e-3, False), (1e3, 2e-2, True), (1, np.nan, True)],
)
def test_tolerance_follows_the_sensitivity_of_the_reference(gain, error, differs):
    run = step(StepInput({"w": WEIGHTS}, 0.1, None, 1.0), np.full(64, 1 + error, np.float32))
    comparison = compare_with_reference([run], Amplifying(gain), ROUNDING["float32"])
    assert (comparison.difference is not None) == differs


def test_infinities_and_large_integers_are_compared_exactly():
    tensors = {"mask": np.array([-np.inf, np.nan, 1.0]), "count": np.array([2**60])}
    assert compare_tensors(1, "buffer", tensors, tensors, 1e-5) is None
    for name, changed in {"mask": [np.inf, np.nan, 1.0], "count": [2**60 + 1]}.items():
        other = tensors | {name: np.array(changed)}
        assert compare_tensors(1, "buffer", other, tensors, 1e-5).tensor == name


def test_the_gradient_of_a_matrix_has_the_smaller_tolerance():
    start = StepInput({"w": WEIGHTS[None]}, 0.1, None, 1.0)
    run = step(start, np.full((1, 64), 1 + 5e-5, np.float32))
    assert compare_with_reference([run], Amplifying(1), ROUNDING["float32"]).difference
