"""Reading plans: how the columns, arrays and series of source files are interpreted.

A plan is stored with a dataset and its checkpoints, so that new files are read like the training
data. Attributes that are None or empty are undecided and get inferred from the file.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Protocol, TypeVar

import msgspec
from msgspec import Meta

from mpidl.base.log import WarningText
from mpidl.data.schema.sequences import PackedArray
from mpidl.migrations.reading_plans import UNDECODED_KEY

Role = Literal["feature", "label", "other"]
# number: continuous; class: integer categories; word: string categories; date: timestamps;
# id: sample identifier; text: free text; drop: ignored
Kind = Literal["number", "class", "word", "date", "id", "text", "drop"]
# sample: unordered samples; time: ordered steps; channel: levels, bands, colors;
# y and x: a map or an image; other: any other axis, which keeps its position
Axis = Literal["sample", "time", "channel", "y", "x", "other"]
Text = Annotated[str, Meta(max_length=1000)]
Cells = Annotated[tuple[Text, ...], Meta(max_length=1000)]
Axes = Annotated[tuple[Axis, ...], Meta(max_length=32)]
# The axes of one sample; "class" is the axis of a one-hot label
AxisNames = tuple[Literal[Axis, "class"], ...]
FileOption = Literal["format", "sample_per", "dim", "table", "channels", "in_place", "unpack"]
# skip: windows omit missing steps; insert: they hold NaN for them; ignore: each row is a step
GapRule = Literal["skip", "insert", "ignore"]
_Part = TypeVar("_Part", bound=msgspec.Struct)


class ColumnPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How one table column is read.

    Attributes:
        kind: Column type; None if undecided.
        role: Use in training; None if undecided.
        unit: Physical unit, as named by the file.
        form: Cell format: "1,234.5" or "1.234,5" for numbers, or a `strptime` format for dates;
            "any case" or "exact case" for categories; None if plain or undecided.
        missing: Additional cell values that count as missing.
        words: Class names in index order, or the categories of a one-hot feature.
        why: Human-readable reason for `kind`.
        kept: Whether a numeric column with the role "other" is stored as a field of its own.
        double: Whether the numbers are stored in float64, because float32 cannot resolve them.
    """

    kind: Kind | None = None
    role: Role | None = None
    unit: Text | None = None
    form: Text | None = None
    missing: Cells = ()
    words: tuple[str, ...] = ()
    why: Text = ""
    kept: bool | None = None
    double: bool | None = None


class ArrayPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How one array is read: a NetCDF or Zarr variable, an HDF5 dataset or an .npz member.

    Attributes:
        axes: Meaning of each axis in file order; empty if undecided.
        kind: "drop" to ignore the array, "class" or "number" to interpret integers; None if
            undecided.
        role: Use in training; None if undecided.
        unit: Physical unit, as named by the file.
        missing: Missing values in addition to those declared by attributes.
        why: Human-readable reason for `axes`.
        form: "any case" or "exact case" for the strings of a label; None if undecided.
    """

    axes: Axes = ()
    kind: Kind | None = None
    role: Role | None = None
    unit: Text | None = None
    missing: Cells = ()
    why: Text = ""
    form: Text | None = None


class SeriesPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How samples are grouped into time series and ordered.

    Attributes:
        by: Columns or fields that identify a series; "file" means one series per file.
        order: The column or coordinate to sort by, or several date parts such as year, month and
            day; empty for file order.
        step: Usual interval between steps: seconds for dates, otherwise in the column's units.
        why: Human-readable reason for these choices.
        within: Whether each row, group or file is a trajectory with a time axis of its own.
        thinning: The first step and the stride, if only every nth step of the files is used.
        gaps: How windows treat missing steps. With None, they end only at long gaps, and files
            without times continue each other.
        days_off: The days of the week, from Monday as 0, that do not count as missing steps.
        group: The column of --group, whose values no window mixes. New files need not have it.
    """

    by: tuple[str, ...] = ()
    order: tuple[str, ...] = ()
    step: float | None = None
    why: Text = ""
    within: bool | None = None
    thinning: tuple[Annotated[int, Meta(ge=0)], Annotated[int, Meta(ge=2)]] | None = None
    gaps: GapRule | None = None
    days_off: Annotated[tuple[Annotated[int, Meta(ge=0, le=6)], ...], Meta(max_length=2)] = ()
    group: Text = ""


class LinePlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Which lines of a text table or workbook hold data; see `CsvImporter.Options`."""

    skip_rows: Annotated[int, Meta(ge=0)] | None = None
    header_row: Annotated[int, Meta(ge=1)] | None = None
    skip_footer: Annotated[int, Meta(ge=0)] | None = None
    comment: Text | None = None
    sheet: Text | None = None


class FilePlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The options that selected the arrays of a dataset, to be applied to new files.

    Attributes:
        shapes: The shape of each feature and label, before windows are cut; 0 for a ragged axis.
        targets: The names of the label fields.
        options: Arguments of `open_source` that are strings or flags, such as `sample_per`.
        axes: The values of --axes by array; "" is the default.
        pad: The value of --pad, as a string because JSON has no NaN.
        windows: The values of --frames and --ahead.
        masked: The labels that are padded with missing values instead of `pad`.
    """

    shapes: Mapping[str, tuple[int, ...]] = {}
    targets: tuple[str, ...] = ()
    features: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    options: Mapping[FileOption, str | bool] = {}
    axes: Mapping[str, Axes] = {}
    pad: Annotated[str, Meta(pattern=r"^(|nan|-?inf|-?\d+(\.\d+)?(e[+-]\d+)?)\Z")] = ""
    windows: tuple[int, int] | None = None
    masked: tuple[str, ...] = ()


class OpenerPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The function of --open. Only `mpidl.importers.opener.function` may run it.

    Attributes:
        name: The value of --open.
        sha256: The checksum of `source` and `imports`; see `Code.sha256`.
        source: The content of its file; empty for a function of an installed package.
        imports: The content of the user's files that it imports, by relative path.
        arguments: The values of --arg, as the user has written them.
        checks_attributes: Whether a CF attribute that may not fit a result's values is an error.
            Otherwise it applies, as it did to the training data.
    """

    name: Annotated[str, Meta(max_length=5000, pattern=r"^[^\x00-\x1f]+:\w+\Z")]
    sha256: Text
    source: bytes = b""
    imports: Mapping[Text, bytes] = {}
    arguments: Mapping[str, str] = {}
    checks_attributes: bool = False


class AxisPick(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One value of --sel or --isel.

    Attributes:
        dimension: The name of an axis in the file, or its meaning.
        text: One value, a list or a range.
        field: The field to which it applies; "" for all that have the axis.
        length: The length of the axis in the dataset's files; 0 until it has been applied.
        count: The number of positions that it has selected there.
        among: The coordinate in the dataset's files, if the selection depends on its order.
    """

    dimension: Text
    text: Annotated[str, Meta(max_length=100_000)]
    by_position: bool = False
    field: Text = ""
    length: Annotated[int, Meta(ge=0)] = 0
    count: Annotated[int, Meta(ge=0)] = 0
    among: PackedArray | None = None

    @property
    def option(self) -> str:
        return "--isel" if self.by_position else "--sel"

    @property
    def written(self) -> str:
        """The option as the user writes it."""
        prefix = f"{self.field}:" if self.field else ""
        return f"{self.option} {prefix}{self.dimension}={self.text}"


class ReadingPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How source files are read.

    Attributes:
        columns: Plan of each table column by name, in file order.
        arrays: Plan of each array by name.
        series: Plan of the time series; None if the samples are unordered or it is undecided.
        axes: Default axes for arrays with this number of dimensions.
        missing: Additional missing values for all columns and arrays.
        labels: Default interpretation of integer labels; None if undecided.
        names: Column renames, from the name in a file to the name in `columns`.
        lines: The user's choice of lines in text tables and workbooks; None if all is detected.
        template: How the text fields were built from records, as values of --template.
        files: How the arrays were selected; None if no option was needed.
        picks: The selections within each sample.
        skips_gaps: The value of --skip-gaps.
        undecoded: Whether a category of pandas is read as its code, and a month of a 360-day
            calendar has 30.44 days. Only a migration sets it, for data that were read like this.
        opener: The function that has read the files; None if they were read directly.
        from_xarray: Whether `fit` has read an `xarray.Dataset` by the names of its axes.
        same_units: The values of --same-unit, from a file's spelling to the expected one.
    """

    columns: Mapping[str, ColumnPlan] = {}
    arrays: Mapping[str, ArrayPlan] = {}
    series: SeriesPlan | None = None
    axes: Axes = ()
    missing: Cells = ()
    labels: Literal["number", "class"] | None = None
    names: Mapping[Text, Text] = {}
    lines: LinePlan | None = None
    template: tuple[str, ...] = ()
    files: FilePlan | None = None
    picks: tuple[AxisPick, ...] = ()
    skips_gaps: bool = False
    undecoded: bool = msgspec.field(default=False, name=UNDECODED_KEY)
    opener: OpenerPlan | None = None
    from_xarray: bool = False
    same_units: Mapping[Text, Text] = {}

    def column(self, name: str) -> ColumnPlan:
        """Return the plan of a column; an empty plan for an unknown name."""
        return self.columns.get(name, _OPEN_COLUMN)

    def array(self, name: str) -> ArrayPlan:
        """Return the plan of an array; an empty plan for an unknown name."""
        return self.arrays.get(name, _OPEN_ARRAY)

    @property
    def label_columns(self) -> tuple[str, ...]:
        return tuple(name for name, column in self.columns.items() if column.role == "label")

    def has_double(self, names: Iterable[str]) -> bool:
        """Return whether one of these columns needs float64."""
        return any(self.column(name).double for name in names)

    def case_rule(self, name: str) -> str | None:
        """Return the `form` that says whether letter case tells the classes of a field apart."""
        return self.array(name).form or self.column(name).form

    def missing_in(self, name: str) -> Cells:
        """Return the user-declared missing values that apply to an array."""
        return (*self.missing, *self.array(name).missing)

    def with_words(self, specified: ReadingPlan) -> ReadingPlan:
        """Return a copy of this plan, overridden by everything that the plan `specified` sets."""
        return ReadingPlan(
            {
                **self.columns,
                **{k: _override(self.column(k), v) for k, v in specified.columns.items()},
            },
            {
                **self.arrays,
                **{k: _override(self.array(k), v) for k, v in specified.arrays.items()},
            },
            _either(self.series, specified.series),
            specified.axes or self.axes,
            tuple(dict.fromkeys((*self.missing, *specified.missing))),
            specified.labels or self.labels,
            {**self.names, **specified.names},
            _either(self.lines, specified.lines),
            specified.template or self.template,
            specified.files or self.files,
            (*self.picks, *specified.picks),
            self.skips_gaps or specified.skips_gaps,
            self.undecoded or specified.undecoded,
            specified.opener or self.opener,
            self.from_xarray or specified.from_xarray,
            {**self.same_units, **specified.same_units},
        )


PRECISION = "precision"  # a key of `Field.reference` for `ColumnPlan.double`, if there is no plan
_OPEN_COLUMN = ColumnPlan()
_OPEN_ARRAY = ArrayPlan()
OPEN = ReadingPlan()  # the empty plan: everything is undecided
READ_UNDECODED = WarningText(
    "these files are read like the training data: with 30.44 days in a 360-day calendar's month, "
    "and with pandas' internal codes and names. To correct that, shard or index the training "
    "files again, and train a new model"
)


def has_selection(plan: ReadingPlan | None) -> bool:
    """Return whether a plan has --sel, --isel or --skip-gaps."""
    return plan is not None and bool(plan.picks or plan.skips_gaps)


def _either(base: _Part | None, overrides: _Part | None) -> _Part | None:
    return _override(base, overrides) if base and overrides else base or overrides


def _override(base: _Part, overrides: _Part) -> _Part:
    given = msgspec.structs.asdict(overrides)
    return msgspec.structs.replace(
        base, **{key: value for key, value in given.items() if value not in (None, (), "")}
    )


LabelKind = Literal["number", "class"]


class StoredField(Protocol):
    """A field as a manifest or a checkpoint describes it."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of one sample."""

    @property
    def columns(self) -> tuple[str, ...]:
        """Return the names of the field's table columns, if known."""

    @property
    def reference(self) -> Mapping[str, float | str] | None:
        """Return `Field.reference`, or None if the file lacks that key."""

    @property
    def missing(self) -> tuple[float, ...]:
        """Return the imputed values; empty if missing values are rejected."""

    @property
    def present(self) -> float:
        """Return the fraction of a label's values that are not missing."""


@dataclass(frozen=True)
class TrainingData:
    """Facts about the training data that take precedence over guesses about new files.

    Attributes:
        features: Name of each feature field -> its sample shape.
        labels: Name of each label field -> its sample shape.
        label_kind: Whether labels are continuous ("number") or class indices without names
            ("class"); None if the classes have names.
        unplanned: Whether the training data have no reading plan. They then took every number as
            written, and applied fewer CF attributes.
        raw_numbers: Whether the training data were read without applying any file attribute.
    """

    features: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    labels: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    label_kind: LabelKind | None = None
    unplanned: bool = False
    raw_numbers: bool = False

    def has_shape(self, name: str, shape: tuple[int, ...]) -> bool:
        """Return whether field `name` (any field, if `name` is new) had this sample shape."""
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
