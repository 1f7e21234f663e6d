"""The interface between a batch job and what it computes, and the isolation of bad records."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

import mpidl
from mpidl.assembly.history.ranges import RangeWatch
from mpidl.data.schema.field import Reference
from mpidl.data.schema.grid import FieldGrid
from mpidl.data.schema.origins import SampleOrigins
from mpidl.data.sources.layout.places import MovingCoordinate
from mpidl.errors import (
    BackendError,
    MpidlError,
    RankLostError,
    Reason,
    SecurityError,
    UnreadableError,
    find_reason,
)
from mpidl.inference.jobs.team import TileTeam
from mpidl.inference.predict import Predictor
from mpidl.inference.results.answers import KeptAnswers
from mpidl.inference.results.begun import BegunJob
from mpidl.inference.results.journal import BadRecord, ChunkNote
from mpidl.inference.results.layout import LENGTHS, SIZES, Notes, PredictionLayout
from mpidl.models.pretrained.preview import TokenCounts
from mpidl.task import Evaluation

CHUNKS = 64  # target number of chunks, so that ranks of different speed finish together
MAX_BATCHES = 16  # per chunk
PROBED = 64  # the first samples, among which one must succeed for a job to start
# Errors that are not the fault of a record, and therefore always end the job
FATAL = (BackendError, RankLostError, SecurityError, UnreadableError)
Items = TypeVar("Items", range, list[Any])
T = TypeVar("T")


@dataclass(frozen=True)
class Computed:
    """The results of some samples.

    Attributes:
        rows: The indices of the samples.
        columns: For each output, an array with a row per sample or a list with a string or an array
            per sample. An output that the layout lacks is ignored.
        sums: The metric sums of consecutive chunks, from the chunk of the first sample on.
        terms: See `ChunkNote`.
        is_assembled: Whether `columns` already are the result of `assemble_chunk`.
    """

    rows: Sequence[int]
    columns: Mapping[str, Any] = field(default_factory=dict)
    sums: NDArray[np.float64] | None = None
    terms: Sequence[bytes] = ()
    counts: TokenCounts = field(default_factory=TokenCounts)
    is_assembled: bool = False


@dataclass(frozen=True)
class Failed:
    """A sample without a result: its entry in the error file, and the error that ends the job."""

    row: int
    record: BadRecord
    error: MpidlError

    @classmethod
    def of_sample(cls, row: int, error: MpidlError, where: str) -> Failed:
        """Name a sample of arrays or of a dataset by its index."""
        record = BadRecord(row, None, error.file or where, None, str(error.what))
        if find_reason(error) != Reason.BAD_SAMPLE:
            error = error.replace(what=f"sample {row} of {where}: {error.what}")
        return cls(row, record, error)


class ChunkStream(Protocol):
    """Computes several chunks at once, so that a batch or a pipeline never drains between them."""

    @property
    def wants_input(self) -> bool:
        """Whether another chunk would keep the model busier. It is true if none is unfinished."""

    def add(self, inputs: Any) -> None:
        """Queue the inputs of one chunk."""

    def step(self) -> list[Computed | Failed]:
        """Run about one forward pass, and return the samples that are finished."""


class ChunkWork(ABC):
    """What a batch job computes: it reads samples, digests them, and applies the model.

    Attributes:
        good_row: A sample that is known to succeed, if there is one.
        known_evaluation: Metrics that were computed before the job, if any.
        at_once: The maximum number of chunks that a rank claims at once.
        joins_chunks: Whether one call of `read` and `compute` may cover several chunks.
        prefetches: Whether `read` and `digest` may run in a thread, concurrently with `compute`.
        has_checksums: Whether `layout.about` identifies every byte of the input, as the manifest of
            a stored dataset does. The chunks then need no digest of their own.
        read_origins: Returns where the samples come from, if that is known.
        grids: The grids of the data's fields, aligned with the model.
        moving_coordinates: The coordinates of a grid that differs between the samples.
        references: The `Field.reference` of each field, once the origins have been read.
        keeps_answers: Whether its stream stores the results of single samples.
        forecast_steps: The N of the output forecast:N, or 0.
        has_tiles: Whether each chunk is one sample, whose tiles a team of ranks can share.
        team: The team that this rank leads through its next call of `compute`, if any.
        scratch: A folder for temporary files with results; None if these must stay in memory.
    """

    predictor: Predictor
    layout: PredictionLayout
    good_row: int | None = None
    known_evaluation: Evaluation | None = None
    at_once = 1
    joins_chunks = True
    prefetches = has_checksums = False
    read_origins: Callable[[], SampleOrigins | None] | None = None
    moving_coordinates: tuple[MovingCoordinate, ...] = ()
    references: Mapping[str, Reference] = {}
    grids: Mapping[str, FieldGrid] = MappingProxyType({})
    keeps_answers = False
    forecast_steps = 0
    has_tiles = False
    team: TileTeam | None = None
    scratch: Path | None = None

    @abstractmethod
    def read(self, rows: range) -> Any:
        """Return the inputs of some samples. A bad record must not raise an error here."""

    def keep(self, rows: range) -> None:
        """Announce that `read` will skip these samples now, and may return to them later."""

    @abstractmethod
    def compute(self, rows: range, inputs: Any) -> Iterator[Computed | Failed]:
        """Yield each sample of `rows` once, in any order. The job may stop between two items."""

    def assist(self, rows: range, team: TileTeam) -> None:
        """Compute the tiles that the team's leader requests. It is called if `has_tiles` is set."""
        raise NotImplementedError

    def open_stream(self, answers: KeptAnswers) -> ChunkStream | None:
        """Return a stream that replaces `compute`, or None.

        Args:
            answers: Stores the results of single samples until their chunk is finished.
        """
        return None

    def probe(self, inputs: Any) -> None:
        """Apply the model to the inputs of `good_row`, and raise its error if it fails."""
        assert self.good_row is not None
        item = next(self.compute(range(self.good_row, self.good_row + 1), inputs))
        if isinstance(item, Failed):
            raise item.error

    @abstractmethod
    def digest(self, rows: range, inputs: Any) -> bytes:
        """Return the digest of one chunk among `inputs`, whether or not it has been computed."""

    def follow(self, begun: BegunJob) -> None:
        """Adapt `layout` to the interrupted job that this one resumes."""

    def set_watch(self, watch: RangeWatch | None) -> None:
        """Pass the inputs of each further batch to `watch`, if they are arrays."""

    def add_variables(self) -> None:
        """Add an array for each predicted variable to the default outputs, if there are any."""

    def preview(self) -> str:
        """Describe what the model is given, or return ""."""
        return ""

    def evaluation(self, sums: Any, notes: Sequence[ChunkNote]) -> Evaluation:
        """Return the metrics of all chunks. All ranks call it, if metrics are requested."""
        return self.predictor.task.evaluation(sums)

    def describe(self, samples: int, data: str, **options: Any) -> tuple[dict[str, Any], Notes]:
        """Return what must match for the job to resume, and the attributes of its output."""
        predictor = self.predictor
        about = dict(predictor.about) | {
            "backend": predictor.ops.name,
            "checkpoint": predictor.digest,
            "data": data,
            "samples": samples,
            "version": mpidl.__version__,
        }
        about |= {"batch_size": size} if (size := predictor.options.batch_size) else {}
        attributes = {"checkpoint": str(predictor.path), "task": predictor.spec.task}
        return about | options, Notes(attributes, predictor.class_names)


def chunk_of_batches(batch: int, samples: int, fewest: int = 1, most: int = MAX_BATCHES) -> int:
    """Return the number of samples per chunk, which must not depend on the rank count."""
    return batch * max(1, min(max(samples // (CHUNKS * batch), fewest), most))


def attempt(items: Items, function: Callable[[Items], T]) -> Iterator[tuple[Items, T | MpidlError]]:
    """Apply a function to a batch, and bisect the batch if that fails.

    Yields:
        Parts of the batch with their results, and single items with their errors.

    Raises:
        MpidlError: The error is not caused by any single item.
    """
    try:
        result = function(items)
    except FATAL:
        raise
    except MpidlError as caught:
        error = caught
    else:
        yield items, result
        return
    if len(items) == 1:
        yield items, error
        return
    is_explained = False
    for half in (items[: len(items) // 2], items[len(items) // 2 :]):
        for part, outcome in attempt(half, function):
            is_explained |= isinstance(outcome, MpidlError)
            yield part, outcome
    if not is_explained:
        raise error


def first_success(items: range, function: Callable[[range], T]) -> tuple[range, T]:
    """Return the first sample for which a function succeeds, and its result.

    Raises:
        MpidlError: The error of the first sample, if the function fails for all.
    """
    errors = []
    for index in range(len(items)):
        ((part, outcome),) = attempt(items[index : index + 1], function)
        if not isinstance(outcome, MpidlError):
            return part, outcome
        errors.append(outcome)
    raise errors[0]


def assemble_chunk(
    layout: PredictionLayout, rows: range, parts: Sequence[Computed]
) -> tuple[dict[str, NDArray[Any]], NDArray[np.float64] | None]:
    """Return the columns of whole chunks in input order, and the metric sums of each chunk.

    A sample without a result gets zeros. Variable-size outputs are concatenated.
    """
    length = layout.chunk or len(rows)  # chunks of different lengths are not joined
    sums = np.zeros((-(-len(rows) // length), layout.sums)) if layout.sums else None
    for part in parts:
        if sums is not None and part.sums is not None:
            first = (part.rows[0] - rows.start) // length
            sums[first : first + len(part.sums)] += part.sums
    if len(parts) == 1 and parts[0].is_assembled:
        return dict(parts[0].columns), sums
    if len(parts) == 1 and parts[0].rows == rows and not layout.ragged:  # avoid a copy
        return {name: parts[0].columns[name] for name in layout.columns}, sums
    columns = {}
    for name, (shape, dtype) in layout.ragged.items():
        items = [np.empty((0, *shape), dtype)] * len(rows)
        for part in parts:
            for row, item in zip(part.rows, part.columns[name], strict=True):
                items[row - rows.start] = encode_text(item)
        if name + SIZES in layout.columns:
            rank = layout.columns[name + SIZES][0][0]
            shapes = [item.shape if item.ndim == rank else (0,) * rank for item in items]
            columns[name + SIZES] = np.array(shapes, np.int64)
            items = [item.ravel() for item in items]
        columns[name] = np.concatenate(items)
        columns[name + LENGTHS] = np.array(list(map(len, items)), np.int64)
    for name, (shape, dtype) in layout.columns.items():
        if name not in columns:
            columns[name] = np.zeros((len(rows), *shape), dtype)
            for part in parts:
                columns[name][np.subtract(part.rows, rows.start)] = part.columns[name]
    return columns, sums


def encode_text(value: str | NDArray[Any]) -> NDArray[Any]:
    """Return a string as an array of its UTF-8 bytes, and an array unchanged."""
    if not isinstance(value, str):
        return value
    return np.frombuffer(value.encode("utf-8", "backslashreplace"), np.uint8)
