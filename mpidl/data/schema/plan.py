"""Reading options that make new files match the training data of a model or an earlier dataset."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Protocol, TypeVar

import msgspec
from msgspec import Meta

Role = Literal["feature", "label", "other"]
# number: an amount; class: whole numbers that name classes; word: texts that do; date: a time;
# id: tells samples apart; text: prose; drop: left out
Kind = Literal["number", "class", "word", "date", "id", "text", "drop"]
# sample: one after the other without an order; time: in order; channel: levels, bands, colors;
# y and x: a map or an image; other: anything else, which stays where it is
Axis = Literal["sample", "time", "channel", "y", "x", "other"]
Text = Annotated[str, Meta(max_length=1000)]
Cells = Annotated[tuple[Text, ...], Meta(max_length=1000)]
Axes = Annotated[tuple[Axis, ...], Meta(max_length=32)]
_Part = TypeVar("_Part", bound=msgspec.Struct)


class ColumnPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One column of a table.

    Attributes:
        kind: What its cells are; None: open.
        role: What training uses it for; None: open.
        unit: Unit of its numbers, as the file names it.
        form: How its cells are written: "1,234.5" or "1.234,5" for numbers that group thousands or
            have decimal commas, a format of `strptime` for dates; None: plain, or open.
        missing: Cells that hold no value, besides the usual ones.
        words: Its classes in the order of their numbers, or its words, each a feature of 0 and 1.
        why: The reason for `kind`, for people.
    """

    kind: Kind | None = None
    role: Role | None = None
    unit: Text | None = None
    form: Text | None = None
    missing: Cells = ()
    words: tuple[str, ...] = ()
    why: Text = ""


class ArrayPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One array: a variable of NetCDF or Zarr, a dataset of HDF5, a member of an .npz archive.

    Attributes:
        axes: What each of its axes is, in the order of the file; none: open.
        kind: "drop" leaves it out, "class" and "number" say what whole numbers are; None: open.
        role: What training uses it for; None: open.
        unit: Unit of its numbers, as the file names it.
        missing: Numbers that stand for no value, besides those that its attributes name.
        why: The reason for `axes`, for people.
    """

    axes: Axes = ()
    kind: Kind | None = None
    role: Role | None = None
    unit: Text | None = None
    missing: Cells = ()
    why: Text = ""


class SeriesPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What orders the samples of series, and tells several series apart.

    Attributes:
        by: Columns or fields whose values tell series apart; "file" stands for the file itself.
        order: The column or coordinate that orders each, or columns that hold parts of the time,
            as a year, a month and a day; none: the order of the file.
        step: The usual distance of two steps along it: seconds of dates, else in its own units.
        why: The reason, for people.
    """

    by: tuple[str, ...] = ()
    order: tuple[str, ...] = ()
    step: float | None = None
    why: Text = ""


class ReadingPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How files are read.

    Attributes:
        columns: Name of a column of a table -> its plan, in the order of the file.
        series: None: the samples have no order, or it is open.
        axes: The axes of each array that has as many, unless `arrays` says more.
        missing: Cells and numbers that stand for no value anywhere, besides the usual ones.
        labels: What whole numbers in labels are, unless a column or array says more; None: open.
        names: Name of a column in some files -> the one by which `columns` knows it.
    """

    columns: Mapping[str, ColumnPlan] = {}
    arrays: Mapping[str, ArrayPlan] = {}
    series: SeriesPlan | None = None
    axes: Axes = ()
    missing: Cells = ()
    labels: Literal["number", "class"] | None = None
    names: Mapping[Text, Text] = {}

    def column(self, name: str) -> ColumnPlan:
        """What is known of a column; everything is open where nothing is."""
        return self.columns.get(name, _OPEN_COLUMN)

    def array(self, name: str) -> ArrayPlan:
        """What is known of an array; everything is open where nothing is."""
        return self.arrays.get(name, _OPEN_ARRAY)

    @property
    def label_columns(self) -> tuple[str, ...]:
        """Names of the columns that are labels."""
        return tuple(name for name, one in self.columns.items() if one.role == "label")

    def missing_in(self, name: str) -> Cells:
        """What stands for no value in an array."""
        return (*self.missing, *self.array(name).missing)

    def with_words(self, said: ReadingPlan) -> ReadingPlan:
        """This plan, and what `said` has to say instead.

        Args:
            said: By a user, whose words count more than what a model or a file knows.
        """
        series = self.series
        if said.series is not None:
            series = said.series if series is None else _changed(series, said.series)
        return ReadingPlan(
            {**self.columns, **{k: _changed(self.column(k), v) for k, v in said.columns.items()}},
            {**self.arrays, **{k: _changed(self.array(k), v) for k, v in said.arrays.items()}},
            series,
            said.axes or self.axes,
            tuple(dict.fromkeys((*self.missing, *said.missing))),
            said.labels or self.labels,
            {**self.names, **said.names},
        )


_OPEN_COLUMN = ColumnPlan()
_OPEN_ARRAY = ArrayPlan()
OPEN = ReadingPlan()  # nothing is known


def _changed(known: _Part, said: _Part) -> _Part:
    """A part of a plan with what is not open in `said`."""
    given = msgspec.structs.asdict(said)
    return msgspec.structs.replace(
        known, **{key: value for key, value in given.items() if value not in (None, (), "")}
    )


Shape = tuple[int, ...]
LabelKind = Literal["number", "class"]


class StoredField(Protocol):
    """A field as a manifest or a checkpoint describes it."""

    @property
    def shape(self) -> Shape:
        """The shape of one sample."""

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of its table columns, if known."""

    @property
    def reference(self) -> Mapping[str, float | str] | None:
        """What its numbers refer to; None in files of mpidl 0.1.0."""

    @property
    def missing(self) -> tuple[float, ...]:
        """The substitutes for missing values; empty if missing values are rejected."""

    @property
    def present(self) -> float:
        """The fraction of a label's values that are not missing."""


@dataclass(frozen=True)
class TrainingData:
    """Facts about the training data that take precedence over guesses about new files.

    Attributes:
        features: Name of each feature field -> its sample shape.
        labels: Name of each label field -> its sample shape.
        label_kind: Whether labels are continuous ("number") or class indices without names
            ("class"); None if the classes have names.
        unplanned: Whether the data were read before reading plans existed (mpidl 0.1.0 and 0.2.0).
            Those releases took every number as written and applied fewer CF attributes.
        raw_numbers: Whether they were read without any attribute (mpidl 0.1.0).
    """

    features: Mapping[str, Shape] = field(default_factory=dict)
    labels: Mapping[str, Shape] = field(default_factory=dict)
    label_kind: LabelKind | None = None
    unplanned: bool = False
    raw_numbers: bool = False

    def has_shape(self, name: str, shape: Shape) -> bool:
        """Return whether the field `name` had this sample shape; for a new name, any field."""
        shapes = {**self.features, **self.labels}
        return shapes[name] == shape if name in shapes else shape in shapes.values()


UNTRAINED = TrainingData()


def label_kind(classes: int | None, class_names: Sequence[str] | None) -> LabelKind | None:
    """Return `TrainingData.label_kind` for a label with these classes."""
    if classes is None:
        return "number"
    return None if class_names else "class"


def training_options(
    features: Mapping[str, StoredField],
    labels: Mapping[str, StoredField],
    kind: LabelKind | None,
    plan: ReadingPlan | None,
    options: Mapping[str, Any],
) -> dict[str, Any]:
    """Return the arguments of `open_source` that read new files like the training data.

    Args:
        features: The feature fields of the training data by name.
        labels: The label fields by name.
        kind: The result of `label_kind`.
        plan: The stored reading plan, if there is one.
        options: Arguments from the user, which take precedence.
    """
    training = TrainingData(
        {name: feature.shape for name, feature in features.items()},
        {name: label.shape for name, label in labels.items()},
        kind,
        unplanned=plan is None,
        raw_numbers=plan is None and all(field.reference is None for field in features.values()),
    )
    return {
        "known": {
            column: feature.reference or {}
            for name, feature in features.items()
            for column in feature.columns or (name,)
        },
        "missing": any(f.missing or f.present < 1 for f in (*features.values(), *labels.values())),
        "training": training,
        **options,
        "plan": (plan or OPEN).with_words(options.get("plan", OPEN)),
    }
