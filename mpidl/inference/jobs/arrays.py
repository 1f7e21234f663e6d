"""The work of a batch job for a model that takes arrays of fixed shapes."""

from __future__ import annotations

import hashlib
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from threading import Lock
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.evaluate import OnBatch, efficient_pass_size, pass_size
from mpidl.assembly.history.ranges import RangeWatch
from mpidl.data.schema.field import Arrays
from mpidl.errors import MpidlError
from mpidl.inference.inputs.datasets import DatasetSamples
from mpidl.inference.inputs.samples import SampleSource
from mpidl.inference.jobs.work import (
    MAX_BATCHES,
    PROBED,
    ChunkWork,
    Computed,
    Failed,
    attempt,
    chunk_of_batches,
    first_success,
)
from mpidl.inference.outputs import Output, Passed, compute
from mpidl.inference.predict import Predictor
from mpidl.inference.results.begun import BegunJob
from mpidl.inference.results.grids import OutputGrids
from mpidl.inference.results.layout import PredictionLayout
from mpidl.inference.variables import Variables, has_variables
from mpidl.nn import Loss

CHUNK_BYTES = 16 << 20  # limit on the inputs and outputs of a chunk with several batches
FEWEST_BATCHES = 4  # per chunk, if they fit into `CHUNK_BYTES`
AT_ONCE = 4  # maximum number of chunks that a rank claims at once


def batch_size(predictor: Predictor) -> int:
    """Return the number of samples per forward pass."""
    return predictor.options.batch_size or pass_size(predictor.model, predictor.through)


def enlarge_batch(predictor: Predictor, loss: Loss | None, chunk: int | None = None) -> int:
    """Return `batch_size`, or a larger size for a small model. That size divides `chunk`."""
    batch = batch_size(predictor)
    if predictor.options.batch_size:
        return batch
    efficient = efficient_pass_size(predictor.model, predictor.through, loss)
    if chunk is not None:
        efficient = chunk if chunk <= efficient else math.gcd(chunk, efficient)
    return max(batch, efficient)


def _samples_that_fit(predictor: Predictor) -> int:
    numbers = math.prod(predictor.model.input_shape) + math.prod(predictor.shape)
    return CHUNK_BYTES // (4 * numbers)


def chunk_size(predictor: Predictor, samples: int) -> int:
    """Return the number of samples per chunk."""
    batch = batch_size(predictor)
    most = min(MAX_BATCHES, _samples_that_fit(predictor) // batch)
    return chunk_of_batches(batch, samples, FEWEST_BATCHES, most)


class ArrayWork(ChunkWork):
    """Computes the outputs and metrics of a model on a `SampleSource`.

    The constructor predicts one sample to determine the layout. It calls `choose_chunk`,
    `plan_layout` and `predict_probe`, which a subclass may override.

    Args:
        data: Fingerprint of the data, from `identify_samples`.
        outputs: What to write for each sample; none for an evaluation.
        loss: The run's loss function, or None if metrics are not requested.
        where: The name of the data in messages.

    Attributes:
        on_batch: Called with the outputs and targets of each batch, if metrics are requested.
        watch: Gets the inputs of each batch.
    """

    on_batch: OnBatch | None = None
    watch: RangeWatch | None = None

    def __init__(
        self,
        predictor: Predictor,
        samples: SampleSource,
        data: str,
        outputs: Sequence[Output],
        loss: Loss | None = None,
        where: str = "",
    ) -> None:
        self.predictor, self._samples = predictor, samples
        self.outputs, self.where = outputs, where
        self.loss = None if loss is None else predictor.task.loss_of_evaluation(loss)
        self._reading = Lock()
        self._chunk = chunk = self.choose_chunk()
        self._batch = enlarge_batch(predictor, self.loss, chunk)
        self.at_once = max(1, min(AT_ONCE, _samples_that_fit(predictor) // chunk))
        # A custom dataset seeds the generators that the model uses too.
        self.prefetches = not isinstance(samples, DatasetSamples)
        self._data = data
        self._names = [":".join(filter(None, (each.name, each.argument))) for each in outputs]
        self.forecast_steps = max((output.steps for output in outputs), default=0)
        self.grids = samples.grids
        self._output_grids = OutputGrids(predictor.task, self.grids, self.forecast_steps)
        self.plan_layout()

    def set_watch(self, watch: RangeWatch | None) -> None:
        self.watch = watch

    def choose_chunk(self) -> int:
        """Return the number of samples per chunk."""
        return chunk_size(self.predictor, len(self._samples))

    def predict_probe(self, rows: range) -> Computed:
        """Return a result with the shapes and dtypes of these samples' outputs."""
        return self.predict_arrays(rows, self.read_arrays(rows))

    def plan_layout(self, **more: bool) -> None:
        """Predict one sample, and describe the outputs; `more` must match for a job to resume."""
        samples, outputs, spec = self._samples, self.outputs, self.predictor.spec
        if any(output.needs_masks for output in outputs):
            samples.masked = [field.name for field in spec.features if field.missing]
        probed = range(min(len(samples), PROBED))
        rows, first = first_success(probed, self.predict_probe)
        self.good_row = rows.start
        columns = {name: (a.shape[1:], a.dtype.str) for name, a in first.columns.items()}
        options = {"outputs": self._names, "metrics": self.loss is not None}
        if spec.tiles:  # a resumed job must not mix the results of two tilings
            options["tiles"] = [*spec.tiles.size, *(spec.tiles.margins or ())]
        about, notes = self.describe(len(samples), self._data, **options, **more)
        labels = spec.target.fields or spec.features  # a rollout predicts its features
        units = {f"value_{f.name}": samples.units.get(f.name, f.units or "") for f in labels}
        if spec.target.fields:
            units["value"] = ", ".join(dict.fromkeys(filter(None, units.values())))
        notes = replace(
            notes, units={n: text for n, text in units.items() if text and n in columns}
        )
        sums = 0 if self.loss is None else self.predictor.task.sums
        self.layout = PredictionLayout(len(samples), self._chunk, columns, sums, about, notes)

    def follow(self, begun: BegunJob) -> None:
        if begun.chunk and begun.chunk != self._chunk:  # another release or device has chosen it
            self._chunk = begun.chunk
            self.at_once = 1  # so that no batch spans two chunks
            self.layout = replace(self.layout, chunk=begun.chunk)

    def add_variables(self) -> None:
        if has_variables(self.predictor.task):
            self.outputs = [*self.outputs, Variables("variables", "", self.predictor)]
            self.plan_layout(variables=True)

    def read_arrays(self, rows: range) -> Arrays:
        """Read whole samples. Unlike `read`, raise the error of a bad sample."""
        with self._reading:
            return self._samples.read(rows.start, rows.stop)

    def read(self, rows: range) -> tuple[range, Arrays] | None:
        with suppress(MpidlError):  # `compute` finds the sample, or raises the error again
            return rows, self.read_arrays(rows)
        return None

    def _select(self, inputs: tuple[range, Arrays] | None, rows: range) -> Arrays:
        if inputs is None:
            return self.read_arrays(rows)
        part = slice(rows.start - inputs[0].start, rows.stop - inputs[0].start)
        return {name: array[part] for name, array in inputs[1].items()}

    def digest(self, rows: range, inputs: Any) -> bytes:
        fields: dict[str, Any] = defaultdict(hashlib.sha256)
        for part, arrays in attempt(rows, lambda part: self._select(inputs, part)):
            unreadable = {"": np.array(part)}
            for name, array in (unreadable if isinstance(arrays, MpidlError) else arrays).items():
                fields[name].update(np.ascontiguousarray(array).reshape(-1).view(np.uint8))
        return hashlib.sha256(b"".join(fields[name].digest() for name in sorted(fields))).digest()

    def compute(self, rows: range, inputs: Any) -> Iterator[Computed | Failed]:
        def predict(part: range) -> Computed:
            return self.predict_arrays(part, self._select(inputs, part))

        if len(rows) > self._chunk:
            with suppress(MpidlError):  # bisect chunk by chunk, whichever were claimed together
                yield predict(rows)
                return
        for low in range(0, len(rows), self._chunk):
            for part, outcome in attempt(rows[low : low + self._chunk], predict):
                if isinstance(outcome, MpidlError):
                    yield Failed.of_sample(part.start, outcome, self.where)
                else:
                    yield outcome

    def predict_arrays(self, rows: range, arrays: Arrays, *, scores: bool = True) -> Computed:
        """Return the outputs of whole samples, and with `scores` any requested metric sums."""
        passed = Passed(self.predictor, arrays, self._batch, rows.start)
        columns = self._output_grids.restore(compute(self.outputs, passed))
        ids = self._samples.ids(rows.start, arrays) if columns else {}
        sums = self._score(passed, self.loss, rows) if scores and self.loss is not None else None
        if self.watch is not None:
            self.watch.add(arrays)
        return Computed(rows, ids | columns, sums)

    def _score(self, passed: Passed, loss: Loss, rows: range) -> NDArray[np.float64]:
        """Return the metric sums of each chunk, with shape (chunks, sums)."""
        task = self.predictor.task
        sums = np.zeros((-(-len(rows) // self._chunk), task.sums))
        for row, scored in passed.score(loss):
            task.add(sums[row // self._chunk], scored)
            if self.on_batch is not None:
                self.on_batch(rows[row], scored)
        return sums
