"""The work of a batch job for a PyTorch module that takes the collated batches of a dataset."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.custom.batches import BatchSource
from mpidl.assembly.custom.build import step_layer
from mpidl.assembly.custom.evaluate import EvaluationPlan, LocalEvaluation
from mpidl.assembly.history.ranges import RangeWatch
from mpidl.data.custom.dropping import unmarked
from mpidl.data.custom.hashes import digest_batch
from mpidl.errors import MpidlError
from mpidl.inference.custom.predictions import OutputForms, classify_logits
from mpidl.inference.inputs.ids import SAMPLE, Columns
from mpidl.inference.jobs.work import (
    ChunkWork,
    Computed,
    Failed,
    attempt,
    chunk_of_batches,
    encode_text,
)
from mpidl.inference.predict import Predictor
from mpidl.inference.results.grids import OutputGrids
from mpidl.inference.results.journal import ChunkNote
from mpidl.inference.results.layout import PredictionLayout
from mpidl.inference.runner import VALUE
from mpidl.task import Evaluation

Digests = dict[range, bytes]


class _BatchWork(ChunkWork):
    """Reads one batch at a time while it computes, so its inputs are only the batches' digests."""

    _source: BatchSource

    def set_watch(self, watch: RangeWatch | None) -> None:
        self._source.watch = watch

    def read(self, rows: range) -> Digests:
        return {}

    def _cut(self, rows: range) -> list[range]:
        raise NotImplementedError

    def _read_batch(self, digests: Digests, rows: range) -> Any:
        batch = self._source.marked_batch(rows.start, rows.stop)
        if not self.has_checksums:  # before the module can change the batch
            digests[rows] = digest_batch(unmarked(batch))
        return batch

    def digest(self, rows: range, inputs: Digests) -> bytes:
        def digest_part(part: range) -> bytes:
            if part not in inputs:
                self._read_batch(inputs, part)
            return inputs[part]

        self._source.prefetch([batch for batch in self._cut(rows) if not inputs])
        parts = (pair for batch in self._cut(rows) for pair in attempt(batch, digest_part))
        digests = (b"?" if isinstance(digest, MpidlError) else digest for _, digest in parts)
        return hashlib.sha256(b"".join(digests)).digest()


class StepWork(_BatchWork):
    """Computes the outputs of `predict_step` or `forward`.

    Batch boundaries and seeds depend only on sample indices.

    Args:
        data: Fingerprint of the data.
        where: The name of the data in messages.
        wanted: Names of the outputs to keep; empty for all. "label" and "probability" declare a
            single output to be logits.
        ids: Returns the index and id columns of samples, if they have ids.
    """

    def __init__(
        self,
        predictor: Predictor,
        source: Any,
        data: str = "",
        where: str = "",
        wanted: Sequence[str] = (),
        ids: Callable[[range], Columns] | None = None,
    ) -> None:
        self.predictor, self._source, self._where = predictor, source, where
        self._ids = ids or (lambda rows: {SAMPLE: np.array(rows, np.int64)})
        self._wants_classes = "label" in wanted or "probability" in wanted
        self.grids = source.grids
        self._output_grids = OutputGrids(predictor.task, self.grids)
        self.forms = forms = OutputForms(predictor, partial(self._run, {}), len(source), wanted)
        self.good_row = forms.good_row
        about, notes = self.describe(len(source), data, outputs=list(forms.forms))
        chunk = chunk_of_batches(forms.batch, len(source))
        columns = {name: ((), array.dtype.str) for name, array in self._ids(range(1)).items()}
        self.layout = forms.extend(PredictionLayout(len(source), chunk, columns, 0, about, notes))

    def _cut(self, rows: range) -> list[range]:
        return [rows[low : low + self.forms.batch] for low in range(0, len(rows), self.forms.batch)]

    def _run(self, digests: Digests, rows: range) -> dict[str, Any]:
        outputs = self.predictor.predict_batch(unmarked(self._read_batch(digests, rows)), rows)
        if self._wants_classes and outputs.keys() == {VALUE}:
            return outputs | classify_logits(outputs[VALUE], len(rows))
        return outputs

    def compute(self, rows: range, inputs: Digests) -> Iterator[Computed | Failed]:
        self._source.prefetch(self._cut(rows))
        for batch in self._cut(rows):
            for part, outputs in attempt(batch, partial(self._run, inputs)):
                if isinstance(outputs, MpidlError):
                    yield Failed.of_sample(part.start, outputs, self._where)
                else:
                    columns = self.forms.separate(outputs, part)
                    forms = self.forms.forms
                    dense = {name: columns[name] for name in forms if forms[name].kind == "rows"}
                    columns |= self._output_grids.restore(dense)
                    yield Computed(part, self._ids(part) | columns)

    def compute_all(self) -> dict[str, Any]:
        """Return each output as one array, or as a list with an array per sample."""
        self.has_checksums, parts = True, []  # nothing is resumed, so no digest is needed
        for item in self.compute(range(self.layout.samples), {}):
            if isinstance(item, Failed):
                raise item.error
            parts.append(item.columns)
        return {
            name: np.concatenate([part[name] for part in parts])
            if form.kind == "rows"
            else [encode_text(value) for part in parts for value in part[name]]
            for name, form in self.forms.forms.items()
        }


class StepEvaluationWork(_BatchWork):
    """Runs `validation_step`, with the batches and seeds of a validation during training.

    Such a batch cannot be split, so an error always ends the job.
    """

    def __init__(self, predictor: Predictor, source: Any, data: str, plan: EvaluationPlan) -> None:
        self.predictor, self._source, self._plan = predictor, source, plan
        self._digests: Digests = {}
        read = lambda rows: self._read_batch(self._digests, rows)  # noqa: E731
        self._run = LocalEvaluation(step_layer(predictor.step_model()), read, len(source), plan)
        about, notes = self.describe(len(source), data, metrics=True)
        chunk = chunk_of_batches(plan.global_batch, len(source))
        self.layout = PredictionLayout(len(source), chunk, {}, 0, about, notes)

    def try_first_batch(self) -> None:
        """Raise if the step fails on the first micro-batch. The module keeps its attributes."""
        layer = step_layer(self.predictor.step_model())
        attributes = layer.export_state().data
        try:
            self._run.encode([(0, piece) for piece in self._cut(range(1))[:1]])
        finally:
            layer.import_state(attributes)

    def _cut(self, rows: range) -> list[range]:
        size, samples = self._plan.global_batch, len(self._source)
        return [piece for low in rows[::size] for piece in self._plan.cut(low // size, samples)]

    def compute(self, rows: range, inputs: Digests) -> Iterator[Computed | Failed]:
        size, self._digests = self._plan.global_batch, inputs
        self._source.prefetch(self._cut(rows))
        for low in range(0, len(rows), size):
            batch = rows[low : low + size]
            pieces = [(batch.start // size, piece) for piece in self._cut(batch)]
            yield Computed(batch, terms=self._run.encode(pieces))

    def evaluation(self, sums: NDArray[np.float64], notes: Sequence[ChunkNote]) -> Evaluation:
        terms, self._digests = [term for note in notes for term in note.terms], {}
        return self._run.conclude(terms, self.predictor.task)
