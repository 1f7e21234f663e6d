"""The work of a batch job on the records of JSONL, CSV, Parquet, text and image files."""

from __future__ import annotations

import hashlib
import io
import math
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import create_ops
from mpidl.base.messages import list_names
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.errors import ConfigError, DataError, MpidlError
from mpidl.importers.common.image_decoding import ImageReader
from mpidl.importers.records.files import RecordFiles
from mpidl.importers.records.record import FileRecord, count_bytes, encode_id
from mpidl.importers.records.template import RecordTemplate, show_content
from mpidl.inference.inputs.ids import KEY, SAMPLE, Columns
from mpidl.inference.inputs.records import IMAGE, LABEL, RecordMapping, read_row
from mpidl.inference.jobs.chunks import FEW_RECORDS, ChunkLimits, cut_chunks
from mpidl.inference.jobs.work import ChunkStream, ChunkWork, Computed, Failed, attempt
from mpidl.inference.predict import Predictor
from mpidl.inference.results.answers import KeptAnswers
from mpidl.inference.results.begun import BegunJob
from mpidl.inference.results.journal import BadRecord, ChunkNote
from mpidl.inference.results.layout import PredictionLayout
from mpidl.models.pretrained.preview import (
    TokenCounts,
    describe_classes,
    describe_example,
    match_classes,
)
from mpidl.nn import CrossEntropy
from mpidl.task import Evaluation, FieldSpec, InputSpec, TargetSpec
from mpidl.task.classification import Classification

if TYPE_CHECKING:
    from mpidl.generation.paged_model import PagedModel

# A chunk of text records has many batches, so that sorting it by length leaves little padding.
MAX_TEXTS = 1024
TEXT_BATCH = 32  # the usual size of a batch whose size depends on its lengths
SORTED_BATCHES = 4  # in a chunk that has little padding
TOKEN_BYTES = 4  # of typical text
MAX_EXAMPLES = 128  # per chunk of a language model, which is much slower than an encoder
RECORD_BATCHES = 4  # per chunk of other records
KEPT_BYTES = 128 << 20  # of unfinished chunks, so that a resumed job need not rewind its input
_OBJECT_BYTES = 600  # of a record in memory, besides its strings


class RecordInput(NamedTuple):
    """A record, with the fields that the model reads or the error of reading them."""

    row: int
    record: FileRecord
    fields: dict[str, Any] | MpidlError


Ready = list[tuple[RecordInput, Any]]  # records, each with its tokens or other model inputs


class RecordWork(ChunkWork):
    """Reads the fields of records, digests them, and names a bad record by file, line and id.

    Args:
        repeats: The number of consecutive rows that each record has in the results.
    """

    at_once = 8
    joins_chunks = False
    good_row: int

    def __init__(
        self, predictor: Predictor, files: RecordFiles, mapping: RecordMapping, repeats: int = 1
    ) -> None:
        self.predictor = predictor
        self._files = files
        self._mapping = mapping
        self._names = mapping.names
        self._repeats = repeats
        self._keys = {KEY if key == SAMPLE else key: key for key in files.keys}  # by column
        self._began_without_bounds = False  # whether it continues a job without `chunk_bounds`
        self._kept: dict[range, list[RecordInput]] = {}
        self._kept_bytes = 0

    def _begin_layout(self, limits: ChunkLimits, **options: Any) -> PredictionLayout:
        """Return a layout that has only the columns that identify a record."""
        numbers, weights = self._files.weights
        bounds = cut_chunks(numbers * self._repeats, weights * self._repeats, limits)
        samples = int(bounds[-1])
        if self._mapping.template:
            options["template"] = self._mapping.template.entries
        about, notes = self.describe(samples, "records", fields=dict(self._names), **options)
        ids = {column: ((), self._files.id_dtypes[key]) for column, key in self._keys.items()}
        columns = {SAMPLE: ((), "<i8")} | ids
        return PredictionLayout(
            samples, 0, columns, 0, about, notes, keys=(*ids,) or (KEY,), bounds=bounds
        )

    def follow(self, begun: BegunJob) -> None:
        layout = self.layout
        self._began_without_bounds = begun.bounds is None
        added = list(self._keys)[1:] if self._began_without_bounds else []
        self._keys = {column: key for column, key in self._keys.items() if column not in added}
        columns = {name: column for name, column in layout.columns.items() if name not in added}
        self.layout = replace(layout, chunk=begun.chunk, bounds=begun.bounds, columns=columns)

    def preview(self) -> str:
        ((item, prepared),) = self._prepare_rows(range(self.good_row, self.good_row + 1))
        return "\n  ".join([self._mapping.describe(self._files), *self._show(item, prepared)])

    @abstractmethod
    def _show(self, item: RecordInput, prepared: Any) -> Iterator[str]:
        """Yield the lines of the preview that describe the first example."""

    @abstractmethod
    def _count(self, prepared: Any) -> TokenCounts:
        """Count the tokens in the result of `_prepare`."""

    def _select(self, record: FileRecord) -> dict[str, Any] | MpidlError:
        try:
            return self._mapping.apply(record)
        except DataError as error:
            return error

    def keep(self, rows: range) -> None:
        if not self._files.can_seek and self._kept_bytes < KEPT_BYTES:
            inputs = self._kept[rows] = self.read(rows)
            self._kept_bytes += sum(count_bytes([i.record.fields, i.fields]) for i in inputs)
            self._kept_bytes += len(inputs) * _OBJECT_BYTES

    def read(self, rows: range) -> list[RecordInput]:
        if rows in self._kept:
            return self._kept.pop(rows)
        first = rows.start // self._repeats
        records = self._files.read(first, rows[-1] // self._repeats + 1)
        pairs = [(record, self._select(record)) for record in records]
        return [RecordInput(row, *pairs[row // self._repeats - first]) for row in rows]

    def digest(self, rows: range, inputs: list[RecordInput]) -> bytes:
        digest = hashlib.sha256()
        further_keys = list(self._keys.values())[1:]
        for _, record, fields in inputs:
            values = {"": fields.what} if isinstance(fields, MpidlError) else fields
            for value in (
                record.id,
                *map(record.fields.get, further_keys),
                *values,
                *values.values(),
            ):
                data = value if isinstance(value, bytes) else ascii(value).encode()
                digest.update(len(data).to_bytes(8) + data)
        return digest.digest()

    def _ids(self, inputs: Sequence[RecordInput]) -> Columns:
        ids: Columns = {SAMPLE: np.array([item.row // self._repeats for item in inputs], np.int64)}
        for column, key in self._keys.items():
            dtype = np.dtype(self._files.id_dtypes[key])
            values = [item.record.fields.get(key) for item in inputs]
            ids[column] = np.array(
                values if dtype.kind == "i" else [*map(encode_id, values)], dtype
            )
        return ids

    def _fields(self, item: RecordInput) -> dict[str, Any]:
        """Return the values that a record has, or raise the error of reading it."""
        if isinstance(item.fields, MpidlError):
            raise item.fields
        return {n: v for n, v in item.fields.items() if v is not None or not self._names}

    def fail(self, item: RecordInput, error: MpidlError) -> Failed:
        record = item.record
        file, what = (encode_id(text).decode() for text in (str(record.file), error.what))
        key = record.id
        if key is not None and not (isinstance(key, int) and abs(key) < 1 << 63):
            key = encode_id(key).decode()
        entry = BadRecord(item.row // self._repeats, key, file, record.line or None, what)
        return Failed(item.row, entry, error.replace(where=record.where, file=record.file))

    @abstractmethod
    def _prepare(self, item: RecordInput) -> Any:
        """Validate a record, and return its model inputs."""

    @abstractmethod
    def _batches(self, ready: Ready) -> Iterable[Ready]:
        """Group records into batches."""

    @abstractmethod
    def _run(self, batch: Ready) -> Any:
        """Apply the model. An error is attributed to the records that cause it."""

    @abstractmethod
    def _collect(self, items: list[RecordInput], outputs: Any) -> Computed:
        """Convert the result of `_run` to columns."""

    def _prepare_rows(self, rows: range) -> Ready:
        """Read and prepare records, or raise an error that names the first bad one."""
        ready = []
        for item in self.read(rows):
            try:
                ready.append((item, self._prepare(item)))
            except MpidlError as error:
                raise self.fail(item, error).error from error
        return ready

    def prepare_chunk(self, inputs: list[RecordInput]) -> tuple[list[Ready], list[Failed]]:
        """Return the batches of the valid records of a chunk, and the bad records."""
        ready = []
        failed = []
        for item in inputs:
            try:
                ready.append((item, self._prepare(item)))
            except (DataError, ConfigError) as error:
                failed.append(self.fail(item, error))
        return list(self._batches(ready)), failed

    def collect(self, batch: Ready, outputs: Any) -> Computed:
        """Return the results of a batch, with its token counts."""
        counts = sum((self._count(prepared) for _, prepared in batch), TokenCounts())
        return replace(self._collect([item for item, _ in batch], outputs), counts=counts)

    def compute_batch(self, batch: Ready) -> Iterator[Computed | Failed]:
        """Apply the model to a batch, and isolate the records on which it fails."""
        for part, outputs in attempt(batch, self._run):
            if isinstance(outputs, MpidlError):
                yield self.fail(part[0][0], outputs)
            else:
                yield self.collect(part, outputs)

    def compute(self, rows: range, inputs: list[RecordInput]) -> Iterator[Computed | Failed]:
        batches, failed = self.prepare_chunk(inputs)
        yield from failed
        for batch in batches:
            yield from self.compute_batch(batch)


class _PipelineStream:
    """Keeps one batch of texts in each stage of a pipeline while they are scored."""

    def __init__(self, work: RecordWork, model: PagedModel) -> None:
        self._work = work
        self._model = model
        self._failed: list[Computed | Failed] = []
        self._waiting: deque[Ready] = deque()
        self._started: deque[tuple[Ready, Callable[[], Any]]] = deque()

    @property
    def wants_input(self) -> bool:
        return not self._failed and len(self._waiting) + len(self._started) < self._model.depth

    def add(self, inputs: list[RecordInput]) -> None:
        batches, failed = self._work.prepare_chunk(inputs)
        self._waiting += batches
        self._failed += failed

    def step(self) -> list[Computed | Failed]:
        if self._failed:
            failed, self._failed = self._failed, []
            return failed
        while self._waiting and len(self._started) < self._model.depth:
            batch = self._waiting.popleft()
            inputs = self._work.predictor.collate([prepared for _, prepared in batch])
            self._started.append((batch, self._model.start_scoring(inputs)))
        batch, wait = self._started.popleft()
        try:
            outputs = wait()
        except MpidlError:
            return list(self._work.compute_batch(batch))
        return [self._work.collect(batch, outputs)]


class RecordPrediction(RecordWork):
    """Computes a model's outputs for records, in batches of similar length, and their metrics.

    Args:
        wanted: Names of the outputs to keep; empty for all, and None for an evaluation.
        scored: Compute metrics, for which a classifier needs the input `LABEL`.
        is_row: The fields are numbers that form one vector, the sole argument of `forward`.
        by_position: Whether a file's classes may have other names than the model's.
    """

    def __init__(
        self,
        predictor: Predictor,
        files: RecordFiles,
        mapping: RecordMapping,
        wanted: Sequence[str] | None,
        *,
        scored: bool,
        is_row: bool = False,
        by_position: bool = False,
    ) -> None:
        super().__init__(predictor, files, mapping)
        self._is_row = is_row
        self._metrics = _choose_metrics(predictor) if scored else None
        label = mapping.template.source_of(mapping.names.get(LABEL, ""))
        self._file_classes = files.class_names(label) if scored else {}
        self._matched: set[Path] = {
            path
            for path, names in self._file_classes.items()
            if match_classes(names, predictor.class_names)
        }
        for path in self._file_classes.keys() - self._matched if not by_position else ():
            _check_unnamed(self._file_classes[path], predictor.class_names, path)
        probed = len(files) if files.can_seek else len(files.head)
        # Imports PyTorch, which generation with a built-in model does not need
        from mpidl.inference.custom.predictions import OutputForms

        self._forms = forms = OutputForms(
            predictor, lambda rows: self._run(self._prepare_rows(rows)), probed, wanted or ()
        )
        self.good_row = forms.good_row
        layout = self._begin_layout(
            self._choose_limits(), outputs=list(forms.forms), metrics=scored
        )
        layout = replace(layout, columns={}) if wanted is None else forms.extend(layout)
        self.layout = replace(layout, sums=self._metrics.sums if self._metrics else 0)

    def open_stream(self, answers: KeptAnswers) -> ChunkStream | None:
        model = self.predictor.loaded.split
        return None if model is None else _PipelineStream(self, model)

    def _choose_limits(self) -> ChunkLimits:
        predictor = self.predictor
        batch = predictor.options.batch_size
        if (processor := predictor.processor) and processor.takes == "text":
            is_causal = processor.kind == "causal"
            size = (1 if is_causal else SORTED_BATCHES) * predictor.batch_tokens * TOKEN_BYTES
            most = MAX_EXAMPLES if is_causal else MAX_TEXTS
            unit = TEXT_BATCH if len(self._files) < FEW_RECORDS else 1
            return ChunkLimits(batch or unit, most, bool(batch), size)
        has_text = set(self._files.text_names) - set(self._files.keys)
        is_uniform = self._is_row or IMAGE in self._names or not has_text
        return ChunkLimits(
            self._forms.batch, RECORD_BATCHES * self._forms.batch, bool(batch) or is_uniform
        )

    def _fields(self, item: RecordInput) -> dict[str, Any]:
        fields = super()._fields(item)
        if self._matched and item.record.file in self._matched and not self._began_without_bounds:
            names = self._file_classes[item.record.file]
            if type(label := fields.get(LABEL, -1)) in (int, float) and label in range(len(names)):
                fields[LABEL] = names[int(label)]
        return fields

    def _show(self, item: RecordInput, prepared: Any) -> Iterator[str]:
        inputs = prepared.inputs
        if (processor := self.predictor.processor) and prepared.length:
            yield describe_example(
                processor, inputs["input_ids"], inputs.get("labels", ()), show_content
            )
        elif IMAGE not in self._names:
            yield f"first example: {show_content(str(self._fields(item)))}"
        if not isinstance(self._metrics, _ClassMetrics):
            return
        known = self.predictor.class_names
        if self._began_without_bounds and self._matched:
            return  # the resumed job matches them by position
        if self._file_classes:
            lines = (describe_classes(n, known, show_content) for n in self._file_classes.values())
            yield from dict.fromkeys(lines)
        else:
            label = str(self._fields(item)[LABEL])
            is_index = label not in known and label.removesuffix(".0").isdecimal()
            names = list(map(str, range(len(known)))) if is_index else [label]
            yield describe_classes(names, known, show_content)

    def _count(self, prepared: Any) -> TokenCounts:
        if (processor := self.predictor.processor) is None or not prepared.length:
            return TokenCounts()
        return TokenCounts.of(processor, prepared.inputs["input_ids"], prepared.inputs.is_truncated)

    def _prepare(self, item: RecordInput) -> Any:
        fields = self._fields(item)
        if "messages" not in self._names:  # an example has only some of its possible fields
            for name in self._names.keys() - fields.keys() - {"text_pair"}:
                item.record.get(self._names[name])  # raises the error for a missing field
        if self._is_row:
            return self.predictor.prepare({self.predictor.sole_argument: read_row(fields)})
        if isinstance(self._metrics, _ClassMetrics):
            self._metrics.find_class(fields[LABEL])
        if IMAGE in self._names and self.predictor.loaded.decodes_images:
            decoder = ImageReader(self.predictor.image_options)  # as for the training data
            fields[IMAGE] = decoder.read(item.record.file, io.BytesIO(fields[IMAGE]))
        return self.predictor.prepare(fields)

    def _batches(self, ready: Ready) -> Iterable[Ready]:
        if self._forms.inseparable:
            return ([pair] for pair in ready)
        batches = self.predictor.batches([prepared for _, prepared in ready])
        return ([ready[index] for index in batch] for batch in batches)

    def _run(self, batch: Ready) -> dict[str, Any]:
        rows = [item.row for item, _ in batch]
        return self.predictor.predict_records([prepared for _, prepared in batch], rows)

    def _collect(self, items: list[RecordInput], outputs: dict[str, Any]) -> Computed:
        rows, metrics = [item.row for item in items], self._metrics
        sums = metrics.add(outputs, list(map(self._fields, items)))[None] if metrics else None
        return Computed(rows, self._ids(items) | self._forms.separate(outputs, rows), sums)

    def evaluation(self, sums: NDArray[np.float64], notes: Sequence[ChunkNote]) -> Evaluation:
        assert self._metrics is not None
        return self._metrics.evaluation(sums)


class _ClassMetrics:
    """The metrics of the task "classification", for a classifier that outputs probabilities."""

    def __init__(self, names: Sequence[str]) -> None:
        target = TargetSpec((FieldSpec(LABEL, ()),), len(names), tuple(names))
        self._task = Classification(
            Classification.Options(), InputSpec("classification", (), target)
        )
        self._loss = CrossEntropy(create_ops("numpy", threads=1))
        self.sums, self.evaluation = self._task.sums, self._task.evaluation
        self._numbers = {str(number): number for number in range(len(names))}
        for spellings in ([name.casefold() for name in names], names):
            self._numbers |= {name: number for number, name in enumerate(spellings)}
        self._names = names

    def find_class(self, label: Any) -> int:
        """Return the index of a class that is given by its name, or else by its index."""
        plain = str(label).strip().casefold()
        # pandas writes integers as floats if their column once had a missing value.
        for spelling in (str(label), plain, plain.removesuffix(".0")):
            if spelling in self._numbers:
                return self._numbers[spelling]
        what = f"the class {label!r:.80} is unknown to the model"
        raise DataError(
            what, column=LABEL, remedy=f"use an index, or {', '.join(self._names[:20])}"
        )

    def add(self, outputs: Mapping[str, Any], fields: Sequence[Mapping[str, Any]]) -> NDArray[Any]:
        labels = np.array([self.find_class(record[LABEL]) for record in fields], np.int64)
        logits = np.log(outputs["probability"].astype(np.float32).clip(np.finfo(np.float32).tiny))
        sums, result = np.zeros(self.sums), self._loss(logits.copy(), labels, 1)
        self._task.add(sums, self._task.scored(logits, result, {LABEL: labels}))
        return sums


class _TokenMetrics:
    """The mean loss per predicted token of a language model, and its perplexity."""

    sums = 3

    def add(self, outputs: Mapping[str, Any], fields: Sequence[Mapping[str, Any]]) -> NDArray[Any]:
        return np.array([math.fsum(outputs["nll"]), outputs["tokens"].sum(), len(fields)])

    def evaluation(self, sums: NDArray[np.float64]) -> Evaluation:
        loss, perplexity = float(sums[0] / sums[1]), math.inf
        with suppress(OverflowError):
            perplexity = math.exp(loss)
        return Evaluation(loss, int(sums[2]), {"perplexity": perplexity}, -loss)


def _check_unnamed(names: Sequence[str], known: Sequence[str], path: Path) -> None:
    """Reject other class names than the model's, unless either side only numbers its classes."""
    for side in (names, known):
        if all(name.removeprefix("LABEL_") == str(number) for number, name in enumerate(side)):
            return
    raise DataError(
        f"has the classes {show_content(list_names(names))}, but the model has {list_names(known)}",
        file=path,
        option=BY_POSITION,
        remedy=f"if they correspond in this order, add {BY_POSITION}",
    )


def _choose_metrics(predictor: Predictor) -> _ClassMetrics | _TokenMetrics:
    kind = predictor.processor.kind if predictor.processor else ""
    if kind == "causal":
        return _TokenMetrics()
    if kind == "classification" and predictor.class_names:
        module = predictor._predictor_source.pretrained
        if module is not None and module.is_multilabel:
            raise ConfigError(
                "the metrics of records assume one class each, but the model is multi-label",
                file=predictor.path,
                remedy="use 'mpidl predict' without --metrics, and score its probabilities",
            )
        return _ClassMetrics(predictor.class_names)
    raise ConfigError(
        "metrics of records require a Hugging Face classifier or causal language model",
        file=predictor.path,
        remedy="use 'mpidl predict' without --metrics; for a module, use 'mpidl evaluate'",
    )


class RecordBatches:
    """Presents records as the `BatchSource` of a module's `validation_step`."""

    def __init__(self, predictor: Predictor, files: RecordFiles, template: RecordTemplate) -> None:
        self._predictor, self._files = predictor, files
        self._template = template

    def __len__(self) -> int:
        return len(self._files)

    def prefetch(self, ranges: Sequence[range]) -> None:
        """Do nothing: records have no worker processes."""

    def marked_batch(self, low: int, high: int) -> Any:
        """Return the records [low, high) as a collated batch."""
        items = [
            self._predictor.prepare(record.checked() | self._template.render(record))
            for record in self._files.read(low, high)
        ]
        return self._predictor.collate(items, range(low, high))
