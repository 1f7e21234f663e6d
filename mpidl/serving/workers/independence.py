"""Keeps the requests of a batch from changing each other's results in a user's module."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from itertools import accumulate
from typing import Any

import numpy as np

from mpidl.base.log import logger
from mpidl.serving.protocol.messages import RequestOutputs, TensorBatch

FIRST_CHECKS = 4  # joined batches; afterward the 8th, the 16th and so on
TOLERANCE = 1e-3  # relative to an output's largest value: rounding depends on the batch size
Run = Callable[[TensorBatch], list[RequestOutputs]]


class IndependentRequests:
    """Runs joined batches, until one gives other results than its requests give alone.

    It compares real requests, because a module's inputs may be unknown until they arrive.
    """

    def __init__(self) -> None:
        self._joined = 0  # batches whose requests have differed
        self._interacts = False

    def run(self, batch: TensorBatch, run: Run) -> list[RequestOutputs]:
        """Return the outputs of each request; `run` computes those of a joined batch."""
        if len(batch.rows) == 1:
            return run(batch)
        number = self._joined + 1
        if not self._interacts and number > FIRST_CHECKS and number.bit_count() > 1:
            self._joined = number
            return run(batch)
        first, *others = requests = list(_split(batch))
        is_telling = not all(_are_close(first.inputs, other.inputs) for other in others)
        # A module may overwrite its inputs, and reuse the memory of its outputs.
        alone = [copy.deepcopy(run(request)[0]) for request in copy.deepcopy(requests)]
        if is_telling and not self._interacts:
            pairs = zip(run(batch), alone, strict=True)
            self._interacts = not all(_are_close(a.outputs, b.outputs) for a, b in pairs)
            self._joined = number
            if self._interacts:
                logger.notice("the module's results depend on the batch, so requests run alone")
        return alone


def _split(batch: TensorBatch) -> Iterator[TensorBatch]:
    for rows, end in zip(batch.rows, accumulate(batch.rows), strict=True):
        inputs = {name: values[end - rows : end] for name, values in batch.inputs.items()}
        yield TensorBatch(inputs, [rows], batch.seed)


def _are_close(actual: Mapping[str, Any], expected: Mapping[str, Any]) -> bool:
    if actual.keys() != expected.keys():
        return False
    for name in actual:
        ours, theirs = np.asarray(actual[name]), np.asarray(expected[name])
        if ours.shape != theirs.shape or ours.dtype.kind not in "fV":  # "V" is bfloat16
            is_close = np.array_equal(ours, theirs)
        else:
            ours, theirs = ours.astype(np.float64), theirs.astype(np.float64)
            largest = np.abs(theirs[np.isfinite(theirs)]).max(initial=0)
            is_close = np.allclose(ours, theirs, 0, TOLERANCE * largest, equal_nan=True)
        if not is_close:
            return False
    return True
