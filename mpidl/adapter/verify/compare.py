"""Compares the outputs of two implementations of a model. Does not need PyTorch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.base.usercode.code import explain

Batch = Mapping[str, NDArray[Any]]  # inputs by name, (n, ...) each
Function = Callable[[Batch], Any]
Draw = Callable[[np.random.Generator, int, float], Batch]  # takes a batch size and a scale

MAX_SAMPLES = 32
MAX_ELEMENTS = 1 << 20  # of a batch of real samples, unless it has only `MIN_SAMPLES`
MIN_SAMPLES = 2
BLOCK_ELEMENTS = 1 << 16
RANDOM_BATCHES = ((3, 1.0), (1, 1.0), (5, 0.05), (4, 20.0))  # batch size and scale
FLOAT32_TOLERANCE = 1e-4
ROUNDING = 1e-6  # relative error that float32 arithmetic accumulates in a layer


class Probe(NamedTuple):
    """A batch on which two implementations are compared, and its description for messages."""

    title: str
    batch: Batch


def count_samples(available: int, sample_elements: int) -> int:
    """Return how many of the available samples to use when comparing two models."""
    return min(available, MAX_SAMPLES, max(MIN_SAMPLES, MAX_ELEMENTS // max(sample_elements, 1)))


def real_probes(samples: Batch | None) -> list[Probe]:
    """Return test batches of up to three sizes from the user's samples; [] without samples."""
    available = min(map(len, samples.values())) if samples else 0
    if not samples or not available:
        return []
    count = count_samples(available, sum(array[0].size for array in samples.values()))
    probes = []
    for size in dict.fromkeys((count, 3, 1)):
        rows = np.linspace(0, available - 1, size).round().astype(np.int64)
        batch = {name: array[rows] for name, array in samples.items()}
        probes.append(Probe(f"a batch of {size} of your samples", batch))
    return probes


def random_probes(draw: Draw) -> list[Probe]:
    """Return random batches of several sizes and scales; they are the same in every call."""
    generator = np.random.default_rng(0)
    return [
        Probe(f"a batch of {size} random inputs of scale {scale:g}", draw(generator, size, scale))
        for size, scale in RANDOM_BATCHES
    ]


def relative_error(actual: Any, expected: Any, scale: float = 0.0) -> float:
    """Return the largest difference relative to `scale`, by default the largest expected value.

    Elements whose expected value is not finite are ignored. Different shapes give infinity.
    """
    actual, expected = np.asarray(actual), np.asarray(expected)
    if actual.shape != expected.shape:
        return math.inf
    dtype = np.result_type(actual, expected, np.float64)
    largest = difference = 0.0
    # In blocks, because the logits of a language model can take gigabytes.
    blocks = np.nditer(
        (actual, expected),
        flags=("buffered", "external_loop", "zerosize_ok"),
        op_dtypes=(dtype, dtype),
        buffersize=BLOCK_ELEMENTS,
    )
    for actual_block, expected_block in blocks:
        finite = np.isfinite(expected_block)
        reference = expected_block[finite]
        largest = np.abs(reference).max(initial=largest)
        difference = np.abs(actual_block[finite] - reference).max(initial=difference)
    error = float(difference) / (scale or float(largest) or 1.0)
    return math.inf if math.isnan(error) else error


def find_mismatch(
    original: Function,
    result: Function,
    probes: Sequence[Probe],
    tolerance: float = FLOAT32_TOLERANCE,
) -> str:
    """Run two functions on each test batch in `probes`, and describe the first difference.

    Probes that the original cannot compute, such as a batch of one sample, are skipped.

    Args:
        tolerance: Allowed difference, relative to the largest output.

    Returns:
        A phrase for an error message, such as "differs by ...". Empty if the functions agree.

    Raises:
        Exception: The error of the original, if it fails on every probe.
    """
    failures = []
    is_first_skipped = False  # the others have unusual sizes or values, which may be invalid
    for probe in probes:
        try:
            expected = np.array(original(probe.batch))
        except Exception as error:
            failures.append(error)
            is_first_skipped |= probe is probes[0]
            continue
        if mismatch := _compare_probe(original, result, probe, expected, tolerance):
            return mismatch
        del expected  # before the next one is computed
    if failures and len(failures) == len(probes):
        raise failures[0]
    if is_first_skipped:
        cause = f"the model fails on it ({explain(failures[0])})"
        logger.notice(f"the verification omits {probes[0].title}: {cause}")
    return ""


def _compare_probe(
    original: Function, result: Function, probe: Probe, expected: NDArray[Any], tolerance: float
) -> str:
    try:
        actual = np.asarray(result(probe.batch))
    except Exception as error:
        return f"fails on {probe.title} ({explain(error)[:200]})"
    if actual.shape != expected.shape:
        return f"returns the shape {actual.shape} instead of {expected.shape} for {probe.title}"
    difference = relative_error(actual, expected)
    if difference <= tolerance or difference <= _rounding_error(original, probe.batch, expected):
        return ""
    return f"differs by {difference:.1e} of the largest output on {probe.title}"


def _rounding_error(original: Function, batch: Batch, expected: NDArray[Any]) -> float:
    """Estimate how far rounding alone moves the outputs of an ill-conditioned model."""
    generator = np.random.default_rng(0)
    perturbed = {
        name: (array * (1 + ROUNDING * generator.standard_normal(array.shape))).astype(array.dtype)
        if array.dtype.kind == "f"
        else array
        for name, array in batch.items()
    }
    try:
        error = relative_error(original(perturbed), expected)
    except Exception:  # the original validates its inputs
        return 0.0
    # A jump is no rounding error: it comes from a discontinuity or from state.
    return 3 * error if error < 1e-2 else 0.0
