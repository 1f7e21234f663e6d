"""What a format gives: a `Source` of samples; and the base class of the importers."""

from __future__ import annotations

import struct
import tokenize
import zipfile
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, wraps
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.data.schema.field import Arrays, Field, FieldMetadata, describe_field
from mpidl.data.schema.plan import OPEN, UNTRAINED, ArrayPlan, Axis, ReadingPlan, Role, TrainingData
from mpidl.data.schema.ragged import Integers
from mpidl.data.schema.reference import Reference
from mpidl.errors import DataError, errno_of, unreadable
from mpidl.former.names import warn
from mpidl.options import Section
from mpidl.registry import NoOptions

if TYPE_CHECKING:
    from mpidl.data.sources.series_windows import WindowedSeries

_Class = TypeVar("_Class", bound=type[Any])
_POSITIONS = (
    *("samples", "read", "class_names", "label", "candidates", "notes", "roles", "classes"),
    *("units", "references", "fills", "columns", "levels", "missing", "numbers", "keys"),
    *("shared", "column"),
)
# Argument that mapped field names to values -> the key of `FieldMetadata` that replaces it
_PER_FIELD = {
    "roles": "role",
    "classes": "classes",
    "units": "units",
    "references": "reference",
    "fills": "fill",
    "columns": "columns",
}
_REMOVED = frozenset({"class_names", "label", "levels", "shared", *_PER_FIELD})


def accept_legacy_arguments(source_class: _Class) -> _Class:
    """Let `Source` and `dataclasses.replace` take the old arguments, with a warning."""
    initialize = source_class.__init__

    @wraps(initialize)
    def initialize_either(source: Source, *args: Any, **kwargs: Any) -> None:
        # The third positional argument was `class_names` and is now the mapping `metadata`.
        if len(args) > 2 and not isinstance(args[2], Mapping):
            args, kwargs = (), dict(zip(_POSITIONS, args, strict=False), **kwargs)
        legacy = {name: kwargs.pop(name) for name in _REMOVED & kwargs.keys()}
        initialize(source, *args, **kwargs)
        if legacy:
            _warn(f"Source({', '.join(f'{name}=' for name in sorted(legacy))})")
            vars(source).update(_convert(source, legacy))

    source_class.__init__ = initialize_either  # type: ignore[method-assign]
    for name, key in _PER_FIELD.items():
        setattr(source_class, name, property(_getter(name, key)))
    return source_class


def _convert(source: Source, legacy: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of `source` that express the old arguments."""
    if legacy.get("label") is not None:
        source = source.with_metadata({legacy["label"]: {"role": "label"}})
    for name, key in _PER_FIELD.items():
        metadata: Any = {field: {key: value} for field, value in legacy.get(name, {}).items()}
        source = source.with_metadata(metadata)
    if legacy.get("class_names") is not None:
        labels = [source.label] if source.label else list(source.labels)
        names = tuple(legacy["class_names"])
        source = source.with_metadata({label: {"class_names": names} for label in labels})
    attributes: dict[str, Any] = {"metadata": source.metadata}
    if legacy.get("levels"):
        arrays = {name: _levels(len(source.fields[name].shape)) for name in legacy["levels"]}
        attributes["plan"] = (source.plan or OPEN).with_words(ReadingPlan(arrays=arrays))
    if legacy.get("shared") is not None:
        starts = np.arange(float(source.samples))
        attributes["spans"] = np.stack([starts, starts + legacy["shared"]], axis=1)
    return attributes


def _levels(dimensions: int) -> ArrayPlan:
    """Return the axes of a field whose samples are (..., levels, latitude, longitude)."""
    other: Axis = "other"
    leading = [other] * (dimensions - 3)
    return ArrayPlan(("sample", *leading, "channel", "y", "x"), why="the importer names its levels")


def _getter(name: str, key: str) -> Callable[[Any], dict[str, Any]]:
    def get(source: Any) -> dict[str, Any]:
        _warn(f"Source.{name}")
        values = {field: metadata.get(key) for field, metadata in source.metadata.items()}
        return {field: value for field, value in values.items() if value is not None}

    return get


def _warn(old: str) -> None:
    warn(f"{old} is deprecated since mpidl 0.3.0: use Source.metadata, .plan and .spans")


T = TypeVar("T")
SHOWN_FILES = 4
LABEL_NAMES = {"label", "labels", "y", "target", "targets", "class", "classes"}
# What programs write where a value is missing, in lower case
MISSING = {"", "-", "?", "na", "n/a", "nan", "-nan", "null", "none", "<na>", "#n/a", "#na"}
MALFORMED = (
    ValueError,
    OSError,
    EOFError,
    KeyError,
    MemoryError,  # of sizes that a file claims
    OverflowError,
    struct.error,
    zipfile.BadZipFile,
    RuntimeError,  # of encrypted zip archives
    zlib.error,
    SyntaxError,  # of headers of .npy files, which are literals of Python
    tokenize.TokenError,
)


@dataclass(frozen=True)
class Roles:
    """The fields, or columns of a table, that the user names.

    Attributes:
        features: Where there are any, nothing else is a feature.
        labels: Where there are none, usual names count (`LABEL_NAMES`).
        missing: Missing values of features become NaN, and are not refused.
        known: What a model was trained on, and what its numbers refer to: the features of a table
            that has all of these, where the user names none.
        plan: What the user, or a trained model, says of columns, arrays and series.
        apart: Labels are given apart: no column is one.
        few: Some of the samples are enough, if there are many: about so many; 0: all are needed.
        training: Shapes and label kind of the training data, if a model is to read the samples.
    """

    features: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    missing: bool = False
    known: Mapping[str, Reference] = field(default_factory=dict)
    plan: ReadingPlan = OPEN
    apart: bool = False
    few: int = 0
    training: TrainingData = UNTRAINED

    @property
    def label(self) -> str | None:
        """The first label, for formats that have one."""
        return self.labels[0] if self.labels else None

    def left_out(self) -> list[str]:
        """Columns that a trained model has learned from, and a user drops: their mean is taken."""
        known = {name for one in self.known for name in (one, one.partition("=")[0])}
        dropped = [name for name, one in self.plan.columns.items() if one.kind == "drop"]
        return [name for name in dropped if self.missing and name in known]


NO_ROLES = Roles()


@accept_legacy_arguments
@dataclass(frozen=True)
class Source:
    """Raw data with random access to its samples.

    Attributes:
        read: (start, stop) -> an array (stop - start, *shape) for each field.
        metadata: Name of a field -> what is known of it besides its samples, see `fields`.
        column: (field, start, stop) -> what `read` gives for this field, where the others can be
            left in the files.
        bounds: Where only rank r can read the samples from bounds[r] to bounds[r + 1], and each can
            read the first one; none: each rank reads any.
        candidates: Fields or columns that could be the label, where it is not known.
        notes: What was assumed in reading, for people.
        missing: Features may hold NaN and their `Field.fill`, which stand for their means.
        numbers: The numbers of these samples in the files, where they are a part of them.
        total: Samples in the files, of which these are some that are evenly spaced; None: all.
        keys: Names of the samples in the files by their numbers, where the format has them.
        plan: How the files are read, with nothing left open; None: the format has no plan.
        parts: Names of the data sets in the files, where they have several.
        values: Name of a column or coordinate, also of one that is no field -> a number for each
            sample (n,): dates in seconds since 1970, words and ids as codes; "file": which file.
        spans: (n, 2), when each sample of a series begins and ends, labels included, in seconds or
            steps; None: these are no series.
        cut: How samples lie in the steps of series; None: these are no series.
        sizes: Name of each ragged field, which `read` returns as `Ragged` -> the `Ragged.sizes` of
            all samples.
        separate: Whether samples are read one at a time, so that long ranges have no advantage.
    """

    samples: int
    read: Callable[[int, int], Arrays]
    metadata: Mapping[str, FieldMetadata] = field(default_factory=dict)
    candidates: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    missing: bool = False
    numbers: NDArray[np.int64] | None = None
    total: int | None = None
    keys: Sequence[str] = ()
    spans: NDArray[np.float64] | None = None
    cut: WindowedSeries | None = None
    column: Callable[[str, int, int], NDArray[Any]] | None = None
    bounds: tuple[int, ...] = ()
    plan: ReadingPlan | None = None
    parts: tuple[str, ...] = ()
    values: Callable[[str], NDArray[Any]] | None = None
    sizes: Mapping[str, Integers] = field(default_factory=dict)
    separate: bool = False

    @cached_property
    def fields(self) -> dict[str, Field]:
        """The fields by the first sample and `metadata`; classes and statistics are not counted."""
        first = self.read(0, min(1, self.samples))
        fields = {
            name: describe_field(array, self.role(name, array), self.metadata.get(name, {}))
            for name, array in first.items()
        }
        for name in fields.keys() & self.sizes.keys():
            fields[name] = fields[name].with_sizes(first[name].axes, self.sizes[name])
        return fields

    @property
    def label(self) -> str | None:
        """The first field that is known to be a label, not only by its name."""
        known = (name for name, one in self.metadata.items() if one.get("role") == "label")
        return next(known, None)

    @property
    def labels(self) -> dict[str, Field]:
        """Return the dense fields that are labels."""
        return {n: f for n, f in self.fields.items() if f.role == "label" and not f.ragged}

    @property
    def optional_labels(self) -> list[str]:
        """Return the labels of `separate` samples that were only inferred from their names."""
        return [n for n in self.labels if self.separate and "role" not in self.metadata.get(n, {})]

    @property
    def class_names(self) -> tuple[str, ...] | None:
        """Names of the classes of the label, where it has some."""
        return next((one.class_names for one in self.labels.values() if one.class_names), None)

    def with_metadata(self, more: Mapping[str, FieldMetadata], **changes: Any) -> Source:
        """The source with more that is known of its fields.

        Args:
            more: What counts instead of `metadata`, and behind it: labels keep this order.
            changes: Other attributes.
        """
        known = {name: one for name, one in self.metadata.items() if name not in more}
        for name, one in more.items():
            known[name] = {**self.metadata.get(name, FieldMetadata()), **one}
        return replace(self, metadata=known, **changes)

    def read_field(self, name: str, start: int, stop: int) -> NDArray[Any]:
        """One field of the samples [start, stop)."""
        if self.column is None:
            return self.read(start, stop)[name]
        return self.column(name, start, stop)

    def with_arrays(self, change: Callable[[str, NDArray[Any], int], NDArray[Any]]) -> Source:
        """The source with changed arrays.

        Args:
            change: (field, its array, number of the first sample) -> what is read instead.
        """

        def read(start: int, stop: int) -> Arrays:
            return {name: change(name, one, start) for name, one in self.read(start, stop).items()}

        def column(name: str, start: int, stop: int) -> NDArray[Any]:
            return change(name, self.read_field(name, start, stop), start)

        return replace(self, read=read, column=column)

    def role(self, name: str, array: NDArray[Any]) -> Role:
        """Return the role of a field: the declared role, else a guess from some of its samples."""
        known = self.metadata.get(name, {})
        if known.get("encoded") == "text":
            return known.get("role", "other")
        return known.get("role") or infer_role(name, array, self.label)

    def number(self, index: int) -> int:
        """The number in the files of the sample `index`."""
        return index if self.numbers is None else int(self.numbers[index])


class Importer(ABC):
    """Base class of the formats of raw data. A subclass declares what it accepts.

    Attributes:
        INPUT: What the user gives, for help and documentation.
        SUFFIXES: Ends of file names that mean this format.
        SEVERAL_FILES: Whether it takes more than one path.
        COLLECTIVE: Whether `open` takes the ranks too, as its last argument, which read together.
        HEEDS_ROLES: Whether `open` gives the named roles itself, as for columns of a table.
        Options: What it can be told; each option becomes one of the command line.
    """

    INPUT: ClassVar[str]
    SUFFIXES: ClassVar[tuple[str, ...]] = ()
    SEVERAL_FILES: ClassVar[bool] = False
    COLLECTIVE: ClassVar[bool] = False
    HEEDS_ROLES: ClassVar[bool] = False
    Options: ClassVar[type[Section]] = NoOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Whether `path` looks like this format."""
        return path.is_file() and path.name.lower().endswith(cls.SUFFIXES)

    @classmethod
    @abstractmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: Any) -> Source:
        """The samples in files of this format.

        Args:
            paths: The files; exactly one unless `SEVERAL_FILES`.
            roles: Names of features and labels, where the user gives some.
            options: An instance of `Options`.

        Raises:
            DataError: A file cannot be read; the message names it.
        """


def source_from_arrays(arrays: Arrays, where: str) -> Source:
    """A source over arrays, or HDF5 datasets, of equal length.

    Args:
        arrays: Field -> (n, *shape).

    Raises:
        DataError: The lengths differ.
    """
    samples = equal_lengths({name: array.shape for name, array in arrays.items()}, where)
    return Source(
        samples,
        lambda start, stop: {name: array[start:stop] for name, array in arrays.items()},
    )


def concatenated(parts: Sequence[Source]) -> Source:
    """The samples of sources of the same fields, one behind the other.

    Args:
        parts: At least one.
    """
    stops = list(accumulate(part.samples for part in parts))

    def pieces(start: int, stop: int) -> list[tuple[Source, int, int]]:
        """The parts that hold these samples, and where they begin and end there; at least one."""
        found = []
        for part, end in zip(parts, stops, strict=True):
            first = end - part.samples
            low, high = max(start, first), min(stop, end)
            if low < high:
                found.append((part, low - first, high - first))
        return found or [(parts[0], 0, 0)]

    def read(start: int, stop: int) -> Arrays:
        held = [part.read(low, high) for part, low, high in pieces(start, stop)]
        return {name: np.concatenate([piece[name] for piece in held]) for name in held[0]}

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        return np.concatenate(
            [p.read_field(name, low, high) for p, low, high in pieces(start, stop)]
        )

    def values(name: str) -> NDArray[Any]:
        if name == "file":
            return np.repeat(np.arange(len(parts)), [part.samples for part in parts])
        return np.concatenate([read_values(part, name) for part in parts])

    return Source(stops[-1], read, column=column, values=values)


def read_values(part: Source, name: str) -> NDArray[Any]:
    """What `Source.values` gives, or the field of that name if it has one number for a sample.

    Raises:
        KeyError: There is no such column.
    """
    if part.values is not None:
        return part.values(name)
    if part.fields[name].encoded == "text":
        return np.array(part.fields[name].decode(part.read_field(name, 0, part.samples)))
    if part.fields[name].shape:
        raise KeyError(name)
    return part.read_field(name, 0, part.samples)


def source_from_files(
    paths: Sequence[Path],
    load: Callable[[Path], NDArray[Any]],
    remedy: str,
    join: Callable[[Arrays, str], Source] = source_from_arrays,
) -> Source:
    """A source over files of one array each: the features, the labels, then other fields.

    Args:
        paths: The files in this order.
        load: Reads one.
        remedy: For a file that cannot be read.
        join: (arrays, files for messages) -> the source.

    Raises:
        DataError: A file cannot be read, or the lengths differ.
    """
    names = ["image", "label", *(f"field{index}" for index in range(2, len(paths)))]
    arrays: Arrays = {}
    for name, path in zip(names, paths, strict=False):
        try:
            arrays[name] = load(path)
        except MALFORMED as error:
            raise unusable(error, path, remedy) from error
    if arrays["image"].ndim < 3:
        arrays = {"features" if name == "image" else name: array for name, array in arrays.items()}
    return join(arrays, name_files(paths))


def is_missing(cell: str) -> bool:
    """Whether a cell of a table says that its value is missing."""
    return cell.strip().lower() in MISSING


def unusable(error: Exception, path: Path, remedy: str) -> DataError:
    """The error for a file that could not be read as what it should be."""
    return unreadable(errno_of(error), str(path)) or DataError(
        f"cannot be read: {error}", file=path, remedy=remedy
    )


def infer_role(name: str, array: NDArray[Any], label: str | None) -> Role:
    """The role of a field: the label by its name, a feature by its shape or dtype.

    Args:
        array: Some samples of it, (n, *shape).
        label: The name of the label field, where it is known; else usual names count.
    """
    if name == label or (label is None and name.lower() in LABEL_NAMES):
        return "label"
    return "feature" if array.ndim > 1 or array.dtype.kind == "f" else "other"


def equal_lengths(shapes: Mapping[str, tuple[int, ...]], where: str) -> int:
    """Number of samples of arrays that all have them along their first dimension.

    Args:
        shapes: By the names of the arrays.

    Raises:
        DataError: There is no array, one is a single number, or the lengths differ.
    """
    if not shapes:
        raise DataError("holds no arrays", file=where, remedy="name a file with arrays")
    for name, shape in shapes.items():
        if not shape:
            raise DataError(
                f"{name!r} is a single number, not an array of samples",
                file=where,
                column=name,
                remedy="leave it out, or give it a dimension of the samples",
            )
    counts = {name: shape[0] for name, shape in shapes.items()}
    if len(set(counts.values())) != 1:
        raise DataError(
            f"the arrays have different numbers of samples: {counts}",
            file=where,
            remedy="make them equal, or leave out what has no samples: --read NAME=drop",
        )
    return next(iter(counts.values()))


def name_files(paths: Sequence[Path] | Sequence[str]) -> str:
    """Return the first few paths and the number of the others, for a message."""
    more = len(paths) - SHOWN_FILES
    return ", ".join(map(str, paths[:SHOWN_FILES])) + (f" and {more:,} more" if more > 0 else "")


def rank_range(count: int, context: Context | None) -> range:
    """Return this rank's part of `range(count)`; the parts are consecutive and may be empty."""
    rank, size = (0, 1) if context is None else (context.rank, context.size)
    return range(count * rank // size, count * (rank + 1) // size)


def gather_ranks(context: Context | None, value: Any, kind: type[T]) -> list[T]:
    """Return the values of all ranks; without a context, only `value`. Collective."""
    return [value] if context is None else context.allgather_object(value, kind)


@contextmanager
def together(context: Context | None, activity: str) -> Iterator[None]:
    """A block whose error is raised on all ranks; without a context on this one. Collective.

    Args:
        activity: What the block does, for the message of an error: "opening a.csv".
    """
    if context is None:
        yield
    else:
        with context.fail_together(activity):
            yield
