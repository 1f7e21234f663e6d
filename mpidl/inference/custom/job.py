"""Predicts a whole dataset with a module that has its own `training_step`, and writes a file."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

import mpidl
from mpidl.comm.context import Context
from mpidl.comm.signals import StopRequest
from mpidl.data.admission import readers_of
from mpidl.data.schema.field import Arrays
from mpidl.errors import ConfigError
from mpidl.inference.custom.data import evaluate_custom, open_batches
from mpidl.inference.custom.predictions import StepPredictions, output_error
from mpidl.inference.inputs.ids import SAMPLE, Columns
from mpidl.inference.jobs.job import PredictionJob, PredictionOutcome
from mpidl.inference.jobs.sharded import BATCHES, CHUNKS, Begin, Prediction
from mpidl.inference.predict import Predictor
from mpidl.inference.results.output import TABLE, check_size
from mpidl.inference.results.sealed_store import HEADER, SEALS
from mpidl.inference.results.store import (
    DONE,
    LENGTHS,
    OFFSETS,
    PLACES,
    SUMS,
    Notes,
    PredictionLayout,
)
from mpidl.log import logger
from mpidl.modeling.custom.batches import BatchSource

RESERVED = frozenset({SAMPLE, DONE, SUMS, PLACES, SEALS, HEADER, "", "."})


class _SampleNumbers:
    """A `SampleSource` that returns only sample indices.

    The prefetch thread reads these, while the user's dataset is read in the main thread.
    """

    def __init__(self, length: int) -> None:
        self._length = length
        self.units: Mapping[str, str] = {}

    def __len__(self) -> int:
        return self._length

    def read(self, low: int, high: int) -> Arrays:
        return {SAMPLE: np.arange(low, high)}

    def ids(self, low: int, arrays: Arrays) -> Columns:
        return dict(arrays)

    def close(self) -> None:
        pass


class _StepPrediction(Prediction):
    """Reads each chunk of samples and computes its predictions with the user's module."""

    def __init__(self, predictor: Predictor, steps: StepPredictions, context: Context) -> None:
        super().__init__(predictor, (), None, context)
        self._steps = steps

    def _chunks(
        self, arrays: Arrays, count: int, chunk: int
    ) -> tuple[Columns, NDArray[np.float64] | None]:
        first, last = arrays[SAMPLE][[0, -1]].tolist()
        columns = {}
        for name, output in self._steps.compute(first, last + 1).items():
            if isinstance(output, list):
                columns[name + LENGTHS] = np.array(list(map(len, output)), np.int64)
            columns[name] = np.concatenate(output) if isinstance(output, list) else output
        return columns, None


class CustomPredictionJob(PredictionJob):
    """The `PredictionJob` for a PyTorch module that defines its own `training_step`."""

    def _prepare(self) -> None:
        if self.settings.join or any(self.settings.source.values()):
            raise ConfigError(
                "a model with its own training_step reads only datasets, so --join and options for "
                "raw files do not apply",
                option="--join" if self.settings.join else "",
                remedy="remove them",
            )

    def _predict(
        self, paths: Sequence[Path], out: Path, stop: StopRequest, *, restart: bool, begin: Begin
    ) -> PredictionOutcome:
        predictor, context = self.predictor, self.context
        with context.fail_together("choosing the data"):
            choice = self._choose(paths)
        evaluation = evaluate_custom(predictor, choice, context) if self.settings.metrics else None
        with open_batches(predictor, choice, context, scored=False) as source:
            with context.fail_together("preparing the prediction"):
                steps = StepPredictions(predictor, source, context, self.settings.outputs)
                layout = self._describe(steps, source)
                _check_file(steps, layout, out)
            if steps.inseparable and context.is_root:
                logger.notice(
                    f"{', '.join(steps.inseparable)}: the size depends on the sample, so each "
                    "sample is computed alone. It is faster to return a list with a tensor for "
                    "each sample from predict_step"
                )
            self._prediction = _StepPrediction(predictor, steps, context)
            samples = _SampleNumbers(len(source))
            outcome = self._write(paths, samples, layout, out, stop, restart=restart, begin=begin)
        return replace(outcome, result=replace(outcome.result, evaluation=evaluation))

    def _describe(self, steps: StepPredictions, source: BatchSource) -> PredictionLayout:
        predictor, samples = self.predictor, len(source)
        columns: dict[str, tuple[tuple[int, ...], str]] = {SAMPLE: ((), "<i8")}
        ragged = {}
        for name, form in steps.forms.items():
            suffixed = {name + LENGTHS, name + OFFSETS} if form.kind != "rows" else set()
            if name in RESERVED or "/" in name or suffixed & steps.forms.keys():
                what = "cannot be stored under this name"
                raise output_error(name, what, predictor.config.model.name, "rename it")
            if form.kind == "rows":
                columns[name] = form.shape, form.dtype
            else:
                columns[name + LENGTHS], ragged[name] = ((), "<i8"), (form.shape, form.dtype)
        about: dict[str, Any] = {
            "backend": predictor.ops.name,
            "checkpoint": predictor.digest,
            "data": readers_of(source.reader)[0].digest,
            "outputs": list(steps.forms),
            "samples": samples,
            "version": mpidl.__version__,
        }
        chunk = steps.batch * min(max(samples // (CHUNKS * steps.batch), 1), BATCHES[1])
        notes = Notes({"checkpoint": str(predictor.path), "task": predictor.spec.task})
        return PredictionLayout(samples, chunk, columns, 0, about, notes, ragged=ragged)


def _check_file(steps: StepPredictions, layout: PredictionLayout, out: Path) -> None:
    """Reject an output file format that cannot hold these predictions."""
    if layout.ragged and out.suffix == TABLE:
        raise ConfigError(
            f"a table cannot hold outputs of variable size: {', '.join(layout.ragged)}",
            option="--out",
            remedy="write a .h5 or .npz file, or select other outputs with --output",
        )
    forms = steps.forms.values()
    size = sum(form.rows * math.prod(form.shape) * np.dtype(form.dtype).itemsize for form in forms)
    check_size(out, int(layout.samples * size))
