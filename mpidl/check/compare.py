"""Compares training steps: bit for bit, or up to the rounding error of a reference.

Rounding differences grow from step to step, so a reference starts each step from the parameters of
the run. Within a step, deep networks still amplify them, and an activation next to the kink of a
ReLU changes a gradient abruptly. The tolerance of each tensor is therefore measured: the reference
repeats the steps with parameters that are perturbed in their last bits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.check.findings import Difference
from mpidl.check.steps import RecordedStep, StepInput, Tensors, l2_norm

FLOAT32_EPSILON = 2.0**-23
NOISE_FACTOR = 4.0  # a difference may be this multiple of the measured rounding error
# Adam turns the rounding error of a tiny gradient into an update of the size of the learning rate.
# Updates are compared only for elements whose gradients agreed this well in all steps so far.
SAME_GRADIENT = 2e-5
UPDATE_TOLERANCE = 1e-4
# The gradient of a bias is a long float32 sum, often of equal terms. Its rounding error depends on
# how the sum is split, which perturbed parameters do not reveal.
VECTOR_TOLERANCE = 1e-4

Key = tuple[int, str, str]  # step, quantity, tensor


class Reference(Protocol):
    """Another implementation of a job's training steps."""

    def replay(self, inputs: Sequence[StepInput]) -> list[RecordedStep]:
        """Rerun the job's first steps from fresh state, starting each from the given parameters."""


@dataclass(frozen=True)
class Rounding:
    """The rounding errors of a precision.

    Attributes:
        tolerance: Relative difference that is accepted without a measurement.
        perturbations: Relative sizes of the perturbations, in the order in which they are tried.
    """

    tolerance: float
    perturbations: tuple[float, ...]


ROUNDING = {
    "float32": Rounding(1e-5, (4 * FLOAT32_EPSILON, 8 * FLOAT32_EPSILON, 16 * FLOAT32_EPSILON)),
    "float16": Rounding(2.0**-9, (2.0**-11, 2.0**-10)),
    "bfloat16": Rounding(2.0**-6, (2.0**-8, 2.0**-7)),
}
ROUNDING["float64"] = ROUNDING["float32"]


class Comparison(msgspec.Struct, frozen=True):
    """The result of a comparison with a reference.

    Attributes:
        difference: The first difference that rounding does not explain.
        error: Largest relative difference of a step's gradients, all tensors taken together.
        steps: Number of steps whose gradients were compared, and were not zero.
    """

    difference: Difference | None
    error: float
    steps: int


@dataclass(frozen=True)
class _Deviation:
    """The L2 norms of one tensor's error and of the tensor itself, and the allowed error.

    Attributes:
        floor: Additional error that is allowed if the tensor consists only of rounding noise, like
            the gradient of a bias before batch norm.
    """

    distance: float
    size: float
    allowed: float
    floor: float = 0.0

    def exceeds(self, noise: float) -> bool:
        floor = self.floor if 10 * noise >= self.size - self.distance else 0.0
        return self.distance > self.allowed + NOISE_FACTOR * noise + floor

    @property
    def relative(self) -> float:
        return min(self.distance / self.size, 2.0) if self.size else float(self.distance > 0)


def compare_with_reference(
    run: Sequence[RecordedStep], reference: Reference, rounding: Rounding
) -> Comparison:
    """Repeat a run's steps with a reference implementation; find the first real difference."""
    inputs = [step.input for step in run]
    expected = reference.replay(inputs)
    deviations = dict(_measure(run, expected, rounding.tolerance))
    noise = dict.fromkeys(deviations, 0.0)
    unexplained = [key for key, deviation in deviations.items() if deviation.exceeds(0.0)]
    for seed, size in enumerate(rounding.perturbations):
        # Both signs: one of them moves an activation across a kink that is next to it.
        for signed in (size, -size):
            if not unexplained:
                break
            needed = inputs[: unexplained[-1][0]]
            probe = reference.replay([_perturb(start, signed, seed) for start in needed])
            for key, deviation in _measure(probe, expected, rounding.tolerance):
                if key in noise and math.isfinite(deviation.distance):
                    noise[key] = max(noise[key], deviation.distance)
            unexplained = [key for key in unexplained if deviations[key].exceeds(noise[key])]
    errors = _gradient_errors(deviations)
    first = next((Difference(*key, deviations[key].relative) for key in unexplained), None)
    return Comparison(first, max(errors, default=0.0), len(errors))


def compare_exactly(
    run: Sequence[RecordedStep], other: Sequence[RecordedStep]
) -> Difference | None:
    """Return the first tensor that is not bitwise identical in two runs, or None."""
    differences = (compare_tensors(*pair) for pair in _pair_quantities(run, other))
    return next(filter(None, differences), None)


def compare_within_noise(
    run: Sequence[RecordedStep], other: Sequence[RecordedStep], repeated: Sequence[RecordedStep]
) -> Difference | None:
    """Return the first difference of two runs that exceeds the one between two identical runs.

    The tensors of a quantity are taken together, because a small one may be equal by chance.

    Args:
        repeated: A repetition of `other`.
    """
    pairs = zip(_pair_quantities(run, other), _pair_quantities(repeated, other), strict=True)
    for (number, quantity, actual, expected), (_, _, again, _) in pairs:
        deviations = dict(_deviations(actual, expected, 0.0))
        total = _combine(deviations.values())
        noise = _combine(deviation for _, deviation in _deviations(again, expected, 0.0))
        floor = ROUNDING["float32"].tolerance * total.size
        if quantity != "loss" and total.distance > NOISE_FACTOR * noise.distance + floor:
            name = max(deviations, key=lambda name: deviations[name].distance)
            return Difference(number, quantity, name, deviations[name].relative)
    return None


def measure_noise(run: Sequence[RecordedStep], repeated: Sequence[RecordedStep]) -> float:
    """Return the relative difference of the first gradients that differ in two identical runs."""
    errors = (
        _combine(deviation for _, deviation in _deviations(one.gradients, two.gradients, 0.0))
        for one, two in zip(run, repeated, strict=False)
    )
    return next((error.relative for error in errors if error.distance), 0.0)


def _pair_quantities(
    run: Sequence[RecordedStep], other: Sequence[RecordedStep]
) -> Iterator[tuple[int, str, Tensors, Tensors]]:
    for number, (step, repeated) in enumerate(zip(run, other, strict=True), 1):
        yield number, "parameter", step.input.parameters, repeated.input.parameters
        yield number, "buffer", step.buffers, repeated.buffers
        yield number, "gradient", step.gradients, repeated.gradients
        yield number, "update", step.parameters, repeated.parameters
        yield number, "average", step.averages, repeated.averages
        yield number, "loss", _loss(step), _loss(repeated)


def _combine(deviations: Iterable[_Deviation]) -> _Deviation:
    """Return the deviation of several tensors, taken as one."""
    tensors = list(deviations)
    distance = math.hypot(*(tensor.distance for tensor in tensors))
    return _Deviation(distance, math.hypot(*(tensor.size for tensor in tensors)), 0.0)


def compare_averages(run: Sequence[RecordedStep], decay: float) -> Difference | None:
    """Check a run's weight EMA against an EMA recomputed from its weights in float64."""
    averages: Tensors = {}
    largest: dict[str, float] = {}  # an average that passes through 0 keeps its rounding error
    for number, step in enumerate(run, 1):
        for name, actual in step.averages.items():
            values = step.parameters[name].astype(np.float64)
            averages[name] = decay * averages.get(name, values) + (1 - decay) * values
            size = largest[name] = max(largest.get(name, 0.0), _finite_norm(values))
            deviation = _Deviation(_distance(actual, averages[name]), size, 0.0)
            if deviation.relative > ROUNDING["float32"].tolerance:
                return Difference(number, "average", name, deviation.relative)
    return None


def compare_tensors(
    step: int, quantity: str, actual: Tensors, expected: Tensors, tolerance: float = 0.0
) -> Difference | None:
    """Return the first tensor whose relative difference exceeds a tolerance."""
    for name, deviation in _deviations(actual, expected, tolerance):
        if deviation.distance > deviation.allowed:
            return Difference(step, quantity, name, deviation.relative)
    return None


def _perturb(start: StepInput, size: float, seed: int) -> StepInput:
    rng = np.random.default_rng(seed)
    parameters = {
        name: values + values * (2 * size) * (rng.random(values.shape, np.float32) - 0.5)
        for name, values in start.parameters.items()
    }
    return replace(start, parameters=parameters)


def _measure(
    run: Sequence[RecordedStep], expected: Sequence[RecordedStep], tolerance: float
) -> Iterator[tuple[Key, _Deviation]]:
    """Yield the difference between `run` and `expected` for each step and tensor."""
    agreeing: Tensors = {}
    for number, (step, wanted) in enumerate(zip(run, expected, strict=False), 1):
        quantities = {"buffer": _deviations(step.buffers, wanted.buffers, tolerance)}
        if not (_overflowed(step) or _overflowed(wanted)):
            quantities["gradient"] = _deviations(
                step.gradients, wanted.gradients, tolerance, VECTOR_TOLERANCE
            )
            quantities["update"] = _update_deviations(step, wanted, agreeing)
        elif _overflowed(step) != _overflowed(wanted):
            return  # only one optimizer has skipped the step, so their states differ from here on
        quantities["loss"] = _deviations(_loss(step), _loss(wanted), tolerance)
        for quantity, deviations in quantities.items():
            for name, deviation in deviations:
                yield (number, quantity, name), deviation


def _loss(step: RecordedStep) -> Tensors:
    return {"": np.array([step.loss])}


def _overflowed(step: RecordedStep) -> bool:
    """Check whether loss scaling has skipped the update."""
    scaled = step.input.loss_scale != 1
    return scaled and not all(np.isfinite(values).all() for values in step.gradients.values())


def _deviations(
    actual: Tensors, expected: Tensors, tolerance: float, vector_tolerance: float = 0.0
) -> Iterator[tuple[str, _Deviation]]:
    shared = {name for name, values in expected.items() if values is actual.get(name)}
    actual, expected = (
        {name: values for name, values in tensors.items() if name not in shared}
        for tensors in (actual, expected)
    )
    floats = {name: values for name, values in expected.items() if values.dtype.kind == "f"}
    sizes = {name: _finite_norm(values) for name, values in expected.items()}
    elements = sum(values.size for values in floats.values())
    rms = math.hypot(*(sizes[name] for name in floats)) / math.sqrt(max(elements, 1))
    for name in expected | actual:
        values, wanted = actual.get(name), expected.get(name)
        if values is None or wanted is None or values.shape != wanted.shape:
            yield name, _Deviation(math.inf, 0.0, 0.0)
            continue
        distance = _distance(values, wanted)
        size = max(sizes[name], _finite_norm(values)) if distance else sizes[name]
        relative = max(tolerance, vector_tolerance * (wanted.ndim < 2)) if name in floats else 0.0
        floor = relative * rms * math.sqrt(wanted.size)
        yield name, _Deviation(distance, size, relative * size, floor)


def _update_deviations(
    step: RecordedStep, wanted: RecordedStep, agreeing: Tensors
) -> Iterator[tuple[str, _Deviation]]:
    """Compare the parameter updates of a step, at the elements whose gradients agree.

    `agreeing` holds a mask per parameter. Elements whose gradients differ in this step are removed
    from the mask in place.
    """
    for name, after in wanted.parameters.items():
        gradient = wanted.gradients[name]
        mask = np.abs(step.gradients[name] - gradient) <= SAME_GRADIENT * np.abs(gradient)
        mask = agreeing[name] = mask & agreeing.get(name, True)
        update = step.parameters[name] - step.input.parameters[name]
        wanted_update = after - wanted.input.parameters[name]
        selected = math.sqrt(np.count_nonzero(mask) / max(mask.size, 1))
        size = max(_finite_norm(wanted_update), _finite_norm(update)) * selected
        allowed = UPDATE_TOLERANCE * size + 2 * FLOAT32_EPSILON * _finite_norm(after * mask)
        yield name, _Deviation(_distance(update * mask, wanted_update * mask), size, allowed)


def _gradient_errors(deviations: dict[Key, _Deviation]) -> list[float]:
    """Return, for each step with a nonzero gradient, the relative difference of its gradients."""
    steps: dict[int, list[_Deviation]] = {}
    for (step, quantity, _), deviation in deviations.items():
        if quantity == "gradient":
            steps.setdefault(step, []).append(deviation)
    return [total.relative for total in map(_combine, steps.values()) if total.size]


def _distance(actual: NDArray[Any], expected: NDArray[Any]) -> float:
    """Return the L2 distance; infinities and NaNs are equal only to themselves."""
    if actual.dtype.kind != "f":
        differs = actual != expected
        return max(l2_norm(actual.astype(np.float64) - expected), float(differs.any()))
    with np.errstate(invalid="ignore", over="ignore"):
        difference = actual - expected
        if math.isfinite(distance := l2_norm(difference)):
            return distance
        same = (actual == expected) | (np.isnan(actual) & np.isnan(expected))
        distance = l2_norm(np.where(same, 0, difference))
    return distance if math.isfinite(distance) else math.inf


def _finite_norm(values: NDArray[Any]) -> float:
    values = values if values.dtype.kind == "f" else values.astype(np.float64)
    norm = l2_norm(values)
    return norm if math.isfinite(norm) else l2_norm(values[np.isfinite(values)])
