"""Defines `Source`, a uniform view of raw data, and `Importer`, the base class of file formats."""

from __future__ import annotations

import struct
import tokenize
import zipfile
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from pathlib import Path
from typing import Any, ClassVar, Literal, TypeVar

import numpy as np
from msgspec import UNSET, structs
from numpy.typing import NDArray

from mpidl.base.files import meant
from mpidl.base.messages import list_names
from mpidl.base.registry import NoOptions
from mpidl.comm.context import Context
from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Arrays, Field, FieldMetadata, Reference, describe_field, is_cut
from mpidl.data.schema.grid import NO_GRID, FieldGrid
from mpidl.data.schema.plan import OPEN, UNTRAINED, ReadingPlan, Role, TrainingData
from mpidl.data.schema.ragged import Integers
from mpidl.data.schema.ranges import Indices, list_indices, overlaps
from mpidl.data.schema.windows import StoredWindows, WindowCutter, cut_windows
from mpidl.data.sources.layout.places import PLACE_NAMES, SourcePlaces
from mpidl.data.sources.questions import or_opener, suggest_opener
from mpidl.errors import DataError, errno_of, unreadable
from mpidl.options import Section

T = TypeVar("T")
Channels = Literal["first", "last"]
SHOWN_FILES = 4
LABEL_NAMES = {"label", "labels", "y", "target", "targets", "class", "classes"}
# Lowercase spellings of a missing value
MISSING = {"", "-", "?", "na", "n/a", "nan", "-nan", "null", "none", "<na>", "#n/a", "#na"}
MISSING |= {"#div/0!", "#value!", "#ref!", "#num!", "#name?", "#null!"}  # errors of spreadsheets
MALFORMED = (
    ValueError,
    OSError,
    EOFError,
    KeyError,
    MemoryError,  # from forged sizes
    OverflowError,
    struct.error,
    zipfile.BadZipFile,
    RuntimeError,  # from encrypted zip archives
    zlib.error,
    SyntaxError,  # from .npy headers, which are Python literals
    tokenize.TokenError,
)


@dataclass(frozen=True)
class Roles:
    """Which fields or columns to read and how, as specified by the user or a trained model.

    Attributes:
        features: Feature names. If there are any, nothing else is a feature.
        labels: Label names. If there are none, `LABEL_NAMES` are recognized.
        missing: Read missing feature values as NaN instead of rejecting them.
        known: The input columns or fields of a trained model, each with its `Field.reference`. If a
            table has all of these columns, they are its default features.
        plan: The types and axes of columns and arrays, from the user or a trained model.
        apart: Whether the labels are supplied separately, so that no column is a label.
        few: If not 0, the importer may read a subsample of about this many samples.
        training: Shapes and label kind of the training data, if a model is to read the samples.
        unlabeled: Read a missing label as NaN, or as the class -1, instead of rejecting it.
        defers_gaps: `missing` is set only because the caller rejects missing values itself.
        in_place: Keep values and axes as they are stored, unless an option converts them.
        unpack: Apply `scale_factor` and `add_offset`; only files in place can do without.
        pads: Arrays may differ in shape between files, because the caller pads them.
        rows: The range of samples that the caller will use, to which notes are limited.
        by_position: Join files as they are stored, whatever their coordinates and names.
        fixed_axes: The names or meanings of the axes along which files are not aligned.
        only_labels: Whether the features come from other files.
        label_files: The tables whose rows hold the labels of the input tables.
        skips_unmatched: Leave out the inputs and the labels whose keys have no partner.
        key: The columns by which `label_files` are joined, each as NAME or INPUTS=LABELS.
        is_side: Whether these are only the inputs or the labels; options may concern the others.
        trims: Whether the caller omits samples that `rows` includes.
        keeps_bad_cells: Read a table's unusable cells as NaN or infinity, for a caller that omits
            their samples.
        keeps_empty_rows: Whether a row of empty cells in a text table is a row.
        split_by: The column that decides the split. Its categories are no input by default.
    """

    features: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    missing: bool = False
    known: Mapping[str, Reference] = field(default_factory=dict)
    plan: ReadingPlan = OPEN
    apart: bool = False
    few: int = 0
    training: TrainingData = UNTRAINED
    unlabeled: bool = False
    defers_gaps: bool = False
    in_place: bool = False
    unpack: bool = True
    pads: bool = False
    rows: tuple[int, int | None] = (0, None)
    by_position: bool = False
    only_labels: bool = False
    fixed_axes: tuple[str, ...] = ()
    split_by: str | None = None
    label_files: tuple[Path, ...] = ()
    skips_unmatched: bool = False
    keeps_empty_rows: bool = False
    is_side: bool = False
    trims: bool = False
    keeps_bad_cells: bool = False
    key: tuple[str, ...] = ()

    @property
    def label(self) -> str | None:
        """Return the first label name, or None."""
        return self.labels[0] if self.labels else None

    @property
    def is_trained(self) -> bool:
        """Return whether the files are read for a model or an earlier dataset, by its plan."""
        is_stored = self.plan.files or any(array.why for array in self.plan.arrays.values())
        return bool(self.known or self.training != UNTRAINED or is_stored)

    def left_out(self) -> list[str]:
        """Return the columns that a trained model expects, but that the user has dropped.

        Each of these columns is filled with its mean.
        """
        known = {name for entry in self.known for name in (entry, entry.partition("=")[0])}
        dropped = [name for name, entry in self.plan.columns.items() if entry.kind == "drop"]
        return [name for name in dropped if self.missing and name in known]


NO_ROLES = Roles()


class UnknownName(str):
    """A note that is a name in the options, which no array of an input has.

    It is an error unless another input of the command has the name; see `drop_known_names`.
    """


def drop_known_names(notes: Iterable[str], parts: Collection[Source]) -> tuple[str, ...]:
    """Return the notes of joined sources, with each `UnknownName` only if all parts have it."""
    return tuple(
        note
        for note in notes
        if not isinstance(note, UnknownName) or all(note in part.notes for part in parts)
    )


@dataclass(frozen=True)
class Source:
    """Raw data with random access to its samples.

    Attributes:
        samples: Number of samples.
        read: Function (start, stop) that returns an array (stop - start, *shape) for each field.
        metadata: What is known about each field besides its values.
        column: Optional function (field, start, stop) that reads one field without the others.
        bounds: If set, only rank r can read the samples [bounds[r], bounds[r + 1]), except that
            every rank can read sample 0.
        candidates: Fields or columns that could be the label, if it is unknown.
        notes: Assumptions made while reading, for the user.
        missing: Whether features may contain NaN and `Field.fill`, to be imputed by the mean.
        numbers: Index in the files of each sample, if the source is a subset.
        total: Number of samples in the files, if the source is an evenly spaced subsample.
        keys: Name of each sample in the files, if the format has names.
        plan: How all columns and arrays were interpreted; None if the format leaves no choices.
        parts: Names of the splits in the files, if there are several.
        values: Function that takes the name of any column or coordinate, and returns one number per
            sample. Dates become seconds since 1970, and strings become integer codes. The name
            "file" gives the index of each sample's file.
        spans: Start and end time (n, 2) of each window, labels included, in seconds or steps; None
            unless the samples are windows of a time series.
        cut: The sliding windows and their time steps, if the samples are windows of a time series.
        sizes: The `Ragged.sizes` of all samples for each ragged field.
        separate: Whether samples are read one at a time, so that long ranges have no advantage.
        requires_one_grid: Whether other coordinates in a paired file are an error, not a warning.
        places: Where the files have the samples.
        is_scattered: Whether a subset should read only its own samples, since each is costly.
        aliases: The field that each path or pattern of the options selects.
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
    requires_one_grid: bool = False
    places: SourcePlaces | None = None
    is_scattered: bool = False
    aliases: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def fields(self) -> dict[str, Field]:
        """Return the fields from the first sample and `metadata`, without counts or statistics."""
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
        """Return the first field that is declared a label; guessed labels do not count."""
        known = (
            name for name, metadata in self.metadata.items() if metadata.get("role") == "label"
        )
        return next(known, None)

    @property
    def labels(self) -> dict[str, Field]:
        """Return the dense fields that are labels."""
        return {n: f for n, f in self.fields.items() if f.role == "label" and not f.ragged}

    @property
    def optional_labels(self) -> list[str]:
        """Return the labels guessed from field names, if samples are read one at a time."""
        return [n for n in self.labels if self.separate and "role" not in self.metadata.get(n, {})]

    @property
    def class_names(self) -> tuple[str, ...] | None:
        """Return the class names of the label, if it has any."""
        return next(
            (label.class_names for label in self.labels.values() if label.class_names), None
        )

    def grid(self, name: str) -> FieldGrid:
        """Return the grid of a field; for a window, of one step. An unknown grid has no axes."""
        grid = self.metadata.get(name, {}).get("grid", NO_GRID)
        field = self.fields[name]
        shape = field.shape[1:] if is_cut(field) else field.shape
        if len(grid.axes) < len(shape):
            return NO_GRID
        return grid.resized(shape)  # padding changes lengths, and a one-hot label loses an axis

    def with_notes(self, notes: Iterable[str]) -> Source:
        """Return the source with the notes that it does not have yet."""
        new = [note for note in dict.fromkeys(notes) if note not in self.notes]
        return replace(self, notes=(*self.notes, *new)) if new else self

    def with_metadata(self, more: Mapping[str, FieldMetadata], **changes: Any) -> Source:
        """Return a copy with more field metadata.

        Args:
            more: New metadata by field. These fields move to the end of `metadata`, whose order
                determines which label is the first.
            changes: New values of other attributes.
        """
        known = {name: metadata for name, metadata in self.metadata.items() if name not in more}
        for name, metadata in more.items():
            known[name] = {**self.metadata.get(name, FieldMetadata()), **metadata}
        return replace(self, metadata=known, **changes)

    def with_slices(self, changes: Mapping[str, Mapping[str, Any]]) -> Source:
        """Record conversions in the `FieldSlice` of some fields, so that they apply in place."""
        metadata = dict(self.metadata)
        for name, attributes in changes.items():
            if stored := metadata.get(name, {}).get("slice"):
                metadata[name] = {**metadata[name], "slice": structs.replace(stored, **attributes)}
        return replace(self, metadata=metadata)

    def read_field(self, name: str, start: int, stop: int) -> NDArray[Any]:
        """Return one field of the samples [start, stop)."""
        if self.column is None:
            array: NDArray[Any] = self.read(start, stop)[name]
            return array
        return self.column(name, start, stop)

    def with_arrays(self, change: Callable[[str, NDArray[Any], int], NDArray[Any]]) -> Source:
        """Return a source that applies `change(field, array, first_index)` to each array read."""

        def read(start: int, stop: int) -> Arrays:
            return {
                name: change(name, array, start) for name, array in self.read(start, stop).items()
            }

        def column(name: str, start: int, stop: int) -> NDArray[Any]:
            return change(name, self.read_field(name, start, stop), start)

        return replace(self, read=read, column=column)

    def role(self, name: str, array: NDArray[Any]) -> Role:
        """Return the role of a field: the declared role, else a guess from some of its samples."""
        known = self.metadata.get(name, {})
        if known.get("encoded") == "text":
            return known.get("role", "other")
        return known.get("role") or infer_role(name, array, self.label)

    def _find_bad_cell(self, name: str, index: int) -> DataError | None:
        """Return an error with a table's line and column, if a sample has an unusable cell."""
        if not (self.places and self.places.find_bad_cell):
            return None
        rows = np.array([self.number(index)])
        if self.cut is not None and (windows := self.places.windows):
            first = int(self.cut.firsts[index])
            rows = windows.numbers[first : first + self.cut.span]
        return self.places.find_bad_cell(name, rows.tolist())

    def number(self, index: int) -> int:
        """Return the index that sample `index` of this subset has in the original files."""
        return index if self.numbers is None else int(self.numbers[index])


@dataclass(frozen=True)
class WindowedSeries:
    """Sliding windows over time steps.

    Attributes:
        steps: A source whose samples are the ordered steps.
        firsts: First step of each sample.
        frames: Number of steps in a feature window.
        ahead: Forecast horizon: labels come from this many steps after the window's last step.
        roles: The role of each field of a sample.
    """

    steps: Source
    firsts: Indices
    frames: int
    ahead: int
    roles: dict[str, Role]

    @property
    def span(self) -> int:
        """Return the number of steps that one sample covers."""
        return self.frames + self.ahead

    def read(self, start: int, stop: int) -> Arrays:
        wanted = self.firsts[start : max(start, stop)]
        low = int(wanted.min()) if len(wanted) else 0
        arrays = self.steps.read(low, int(wanted.max()) + self.span if len(wanted) else low)
        places = wanted - low
        return {
            name: cut_windows(arrays[name], places, self.frames, self._ahead(role))
            for name, role in self.roles.items()
        }

    def _ahead(self, role: Role) -> int | None:
        return None if role == "feature" else self.ahead if role == "label" else 0

    def of(self, numbers: Indices) -> WindowedSeries:
        """Return the windows of the samples `numbers`."""
        return replace(self, firsts=self.firsts[numbers])

    def cover(self) -> tuple[Indices, StoredWindows]:
        """Return the positions of the needed time steps, and the windows over these steps."""
        whole = self.describe(np.sort(self.firsts))
        ranges, places = WindowCutter(whole).cover([(0, len(self.firsts))])
        return list_indices(ranges), whole.starting_at(places)

    def describe(self, firsts: Indices) -> StoredWindows:
        """Return the manifest entry of windows that begin at the stored rows `firsts`."""
        features = tuple(name for name, role in self.roles.items() if role == "feature")
        labels = tuple(name for name, role in self.roles.items() if role == "label")
        fields = self.steps.fields
        # Class labels have no statistics to share with their past, and may be renumbered.
        copies = {
            name: origin
            for name in features
            if (origin := str((fields[name].reference or {}).get(PAST))) in labels
            and fields[origin].dtype.startswith("float")
            and fields[origin].dtype == fields[name].dtype
        }
        windows = StoredWindows(self.frames, self.ahead, (), features, labels, copies or UNSET)
        return windows.starting_at(firsts)


@dataclass(frozen=True, eq=False)
class ReadRequest:
    """The files to open, and what the user or a trained model says about them.

    Attributes:
        format: The name of the importer; None if it must be chosen.
        options: The given format options by name, which are not parsed yet.
        channels: Position of the channels in images; "first" transposes (c, h, w) to (h, w, c).
        aligned_axes: The value of a trained model's `data.aligned_axes`.
        context: The ranks that read together.
    """

    paths: Sequence[Path]
    roles: Roles = NO_ROLES
    format: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    channels: Channels | None = None
    aligned_axes: Sequence[str] | None = None
    context: Context | None = None

    def with_roles(self, **changes: Any) -> ReadRequest:
        """Return a copy with other attributes of `roles`."""
        return replace(self, roles=replace(self.roles, **changes))


class Importer(ABC):
    """Base class of raw data formats. A subclass declares the files that it accepts.

    Attributes:
        INPUT: Description of the input, for help and documentation.
        SUFFIXES: File name suffixes of this format.
        COLLECTIVE: Whether `open` is collective and takes the context as its last argument.
        HEEDS_ROLES: Whether `open` assigns the requested roles itself, as table importers do.
        DECRYPTS: False if another library opens the files, which cannot read encrypted ones.
        Options: The format's options; each becomes a command-line option.
    """

    INPUT: ClassVar[str]
    SUFFIXES: ClassVar[tuple[str, ...]] = ()
    COLLECTIVE: ClassVar[bool] = False
    HEEDS_ROLES: ClassVar[bool] = False
    DECRYPTS: ClassVar[bool] = True
    Options: ClassVar[type[Section]] = NoOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Return whether `path` looks like this format."""
        return path.is_file() and path.name.lower().endswith(cls.SUFFIXES)

    @classmethod
    def claims(cls, request: ReadRequest) -> bool:
        """Return whether the roles, options or content need this importer, whatever the suffix.

        Raises:
            DataError: The files may have this format or another, and only the user can tell.
        """
        return False

    @classmethod
    @abstractmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: Any) -> Source:
        """Return a source over files of this format.

        Its notes must report the dropped names that match nothing; see `note_absent_drops`.

        Args:
            roles: Names of features and labels, where the user gives some.
            options: An instance of `Options`.

        Raises:
            DataError: A file cannot be read; the message names it.
        """


def source_from_arrays(arrays: Arrays, where: str) -> Source:
    """Return a source over arrays or HDF5 datasets; raise a `DataError` if their lengths differ."""
    samples = equal_lengths({name: array.shape for name, array in arrays.items()}, where)
    return Source(
        samples,
        lambda start, stop: {name: array[start:stop] for name, array in arrays.items()},
    )


def concatenated(parts: Sequence[Source]) -> Source:
    """Concatenate one or more sources that have the same fields."""
    starts = [0, *accumulate(part.samples for part in parts)]

    def pieces(start: int, stop: int) -> list[tuple[int, int, int]]:
        return list(overlaps(starts, start, stop)) or [(0, 0, 0)]  # an empty read keeps the dtypes

    def read(start: int, stop: int) -> Arrays:
        blocks = [parts[index].read(low, high) for index, low, high in pieces(start, stop)]
        return {name: np.concatenate([block[name] for block in blocks]) for name in blocks[0]}

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        return np.concatenate([parts[i].read_field(name, a, b) for i, a, b in pieces(start, stop)])

    def values(name: str) -> NDArray[Any]:
        if name == "file":
            return np.repeat(np.arange(len(parts)), np.diff(starts))
        return np.concatenate([read_values(part, name) for part in parts])

    return Source(starts[-1], read, column=column, values=values)


def read_values(part: Source, name: str) -> NDArray[Any]:
    """Return one value per sample from the column or field `name`, such as a patient id.

    Raises:
        KeyError: There is no such column, or the field has several values per sample.
    """
    if part.values is not None:
        return part.values(name)
    if part.fields[name].encoded == "text":
        return np.array(part.fields[name].decode(part.read_field(name, 0, part.samples)))
    if part.fields[name].shape:
        raise KeyError(name)
    return part.read_field(name, 0, part.samples)


def read_keys(source: Source, name: str) -> NDArray[Any]:
    """Like `read_values`, for a name from the options: also any array, or one of `PLACE_NAMES`."""
    if (values := _find_column(source, name)) is not None:
        return values
    if source.places is None or name not in PLACE_NAMES:
        raise KeyError(name)
    return source.places.codes(name, _list_numbers(source))


def is_place(source: Source, name: str) -> bool:
    """Return whether a name means a place in the files. A column of that name comes first."""
    return name in PLACE_NAMES and _find_column(source, name) is None


def _find_column(source: Source, name: str) -> NDArray[Any] | None:
    with suppress(KeyError):
        return read_values(source, name)
    places = source.places
    with suppress(KeyError):
        if places is not None and places.column is not None:
            return places.column(name)[places.rows_of(_list_numbers(source))]
    return None


def _list_numbers(source: Source) -> NDArray[np.int64]:
    return np.arange(source.samples) if source.numbers is None else source.numbers


def source_from_files(
    paths: Sequence[Path],
    load: Callable[[Path], NDArray[Any]],
    remedy: str,
    join: Callable[[Arrays, str], Source] = source_from_arrays,
) -> Source:
    """Return a source over files that hold one array each.

    The first file holds the features, the second the labels, and any further files other fields.

    Args:
        load: Reads one file.
        remedy: Remedy to report for an unreadable file.
        join: Builds the source from the arrays and a description of the files.

    Raises:
        DataError: A file is unreadable, or the lengths differ.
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
    """Return whether a table cell stands for a missing value, such as "NA" or ""."""
    return cell.strip().lower() in MISSING


def require_existing(path: Path) -> None:
    """Raise a `DataError` if an input does not exist."""
    if not path.exists():
        remedy = meant(path) or "check the path"
        raise DataError("the file or folder does not exist", file=path, remedy=remedy)


def reject_repeated_files(paths: Sequence[str]) -> None:
    """Reject a file that occurs twice, also through a link: it would reach several splits."""
    names: dict[Path, str] = {}
    for path in filter(None, paths):
        if (real := Path(path).resolve()) in names:
            what = "is given twice" + (f", also as {names[real]}" if names[real] != path else "")
            raise DataError(what, file=path, remedy="name each file once")
        names[real] = path


def require_one_file(paths: Sequence[Path], format: str) -> Path:
    """Return the only path; raise a `DataError` if there are several."""
    if len(paths) > 1:
        raise DataError(
            f"expected one input of the format {format}, got {len(paths)}",
            file=paths[1],
            remedy=suggest_opener("to join the files, return the arrays of each"),
        )
    return paths[0]


def unusable(error: Exception, path: Path, remedy: str) -> DataError:
    """Return the error for a file that could not be parsed in its format."""
    return unreadable(errno_of(error), str(path)) or DataError(
        f"cannot be read: {error}", file=path, remedy=remedy
    )


def infer_role(name: str, array: NDArray[Any], label: str | None) -> Role:
    """Guess a field's role: a label from its name, a feature from its shape or dtype.

    Args:
        array: Some samples of the field.
        label: Name of the label field; None to recognize `LABEL_NAMES`.
    """
    if name == label or (label is None and name.lower() in LABEL_NAMES):
        return "label"
    return "feature" if array.ndim > 1 or array.dtype.kind == "f" else "other"


def equal_lengths(shapes: Mapping[str, tuple[int, ...]], where: str) -> int:
    """Return the common first dimension of the named shapes.

    Raises:
        DataError: There are no arrays, an array is a scalar, or the lengths differ.
    """
    if not shapes:
        raise DataError("holds no arrays", file=where, remedy="name a file with arrays")
    for name, shape in shapes.items():
        if not shape:
            raise DataError(
                f"{name!r} is a single number, not an array of samples",
                file=where,
                column=name,
                remedy=or_opener("drop it, or give it a sample axis", "repeat it for each sample"),
            )
    counts = {name: shape[0] for name, shape in shapes.items()}
    if len(set(counts.values())) != 1:
        raise DataError(
            f"the arrays have different numbers of samples: {counts}",
            file=where,
            remedy=or_opener(
                "make them equal, or drop the arrays that are not per sample: --read NAME=drop",
                "give the arrays one sample axis",
            ),
        )
    return next(iter(counts.values()))


def name_files(paths: Sequence[Path] | Sequence[str]) -> str:
    """Return the first few paths and the number of the others, for a message."""
    return list_names(map(str, paths), SHOWN_FILES)


def locate_sample(source: Source, index: int, field: str = "") -> tuple[str, str]:
    """Return the file of a sample, or "" if it has none, and its place there, for an error.

    Args:
        field: Selects the file if several files hold different fields of the sample.
    """
    number = source.number(index)
    places = source.places
    if places is None or number >= places.blocks.starts[-1]:
        return "", f"sample {number}"
    numbers = np.array([number])
    blocks = places.blocks
    step = f"step {blocks.locate(numbers).steps[0]} of " if blocks.steps else ""
    if field in places.field_blocks:
        blocks, numbers = places.field_blocks[field], places.rows_of(numbers)
    (block,), (row,), _ = blocks.locate(numbers)
    text = step + (f"sample {row}" if places.has_rows else "the sample")
    if blocks.groups:
        text += f" in {blocks.group(block)!r}"
    if source.cut is not None:
        text = f"the window that ends at {text}"
    return blocks.file(block), text


def rank_range(count: int, context: Context | None) -> range:
    """Return this rank's contiguous share of `range(count)`, which may be empty."""
    rank, size = (0, 1) if context is None else (context.rank, context.size)
    return range(count * rank // size, count * (rank + 1) // size)


def gather_ranks(context: Context | None, value: Any, kind: type[T]) -> list[T]:
    """All-gather `value`; without a context, the result holds only `value`. Collective."""
    return [value] if context is None else context.allgather_object(value, kind)


def read_column(source: Source, name: str) -> NDArray[Any] | None:
    """Return the values of a column, or None if there is no such column."""
    if source.values is None:
        return None
    try:
        return source.values(name)
    except KeyError:
        return None
