"""Defines `Field`, which describes one named array of each sample, and compares fields.

The meaning of a field's values is given by its attributes under the CF (Climate and Forecast)
conventions, such as units, scale, offset and calendar, or by the names of its table columns. If
only one of two datasets has an attribute, the fields still match. The exceptions are scale and
offset, which count as 1 and 0 if they are absent.
"""

from __future__ import annotations

import hashlib
import math
import struct
from collections.abc import Mapping
from typing import Annotated, Any, Literal, NamedTuple, Protocol, TypedDict

import msgspec
import numpy as np
from msgspec import UNSET, Meta, UnsetType
from numpy.typing import NDArray

from mpidl.data.schema.column_units import check_units
from mpidl.data.schema.description import FieldSlice, SampleBlocks
from mpidl.data.schema.grid import FieldGrid
from mpidl.data.schema.grid_comparison import JoinedGrid
from mpidl.data.schema.packing import Fill, Marks
from mpidl.data.schema.plan import AxisNames, Role
from mpidl.data.schema.projection import OF_PROJECTION, projection_error
from mpidl.data.schema.ragged import Integers, Ragged, peak_mean_rows
from mpidl.data.schema.sequences import PackedArray
from mpidl.errors import DataError

Reference = Mapping[str, float | str]
GIVEN_AS = "given_as"  # in a `Reference`: a label () that a DataLoader would give as (n, 1)
UNPACKED: Reference = {"scale_factor": 1.0, "add_offset": 0.0}
# Grid mapping attributes that do not identify the coordinate system (GeoTransform locates a tile)
ASIDE = frozenset({"long_name", "comment", "GeoTransform"})
DIALECT = ("header", "separator", "encoding")  # options of text tables that `reference` records
LONGEST = 200  # maximum length of a string in a manifest
CONVERT = (
    "convert one of them; if both mean the same, make these attributes identical in the files or "
    "in manifest.json"
)

UNPACK = (
    "read both in the same way: packed values are unpacked, except with 'mpidl index --no-unpack' "
    "and in indexes whose manifest has no 'packing'"
)
REMEDIES = {
    **dict.fromkeys(UNPACKED, UNPACK),
    "dtype": "convert the images to the same number of bits",
    "tokenizer": "tokenize both corpora with the same --tokenizer (by default, tokens are bytes)",
    "window": "use the same --window for both corpora",
}


class FieldMeaning(Protocol):
    """The attributes of a field that determine what its values mean."""

    @property
    def units(self) -> str | None:
        """Return the physical unit of the values."""

    @property
    def reference(self) -> Reference | None:
        """Return the CF scale and offset, calendar and coordinate system; None if unknown."""

    @property
    def columns(self) -> tuple[str, ...]:
        """Return the names of the table columns; empty if unknown."""


def is_cut(field: FieldMeaning) -> bool:
    """Return whether the field's samples are sliding windows over a time series."""
    return "frames" in (field.reference or {})


def list_step_shapes(fields: Mapping[str, Field]) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the features and labels that may be on a grid, without a window axis."""
    shapes = {}
    for name, field in fields.items():
        if field.role != "other" and not field.columns:
            shapes[name] = field.shape[1:] if is_cut(field) else field.shape
    return shapes


def brief(reference: Reference) -> dict[str, float | str]:
    """Return the attributes with each long string shortened to a prefix and a digest."""
    return {name[:LONGEST]: _brief(value) for name, value in reference.items()}


def _brief(value: float | str) -> float | str:
    if not isinstance(value, str) or len(value) <= LONGEST:
        return value
    return f"{value[:100]}... (SHA-256 {hashlib.sha256(value.encode()).hexdigest()[:32]})"


def check_field_units(
    fields: Mapping[str, FieldMeaning], known: Mapping[str, FieldMeaning], where: str, origin: str
) -> None:
    """Raise a `DataError` if `fields` have other units than the `known` ones of `origin`."""
    units, expected = ({n: f.units or "" for n, f in each.items()} for each in (fields, known))
    check_units(units, expected, where, origin, "the field")


def check_projections(
    fields: Mapping[str, FieldMeaning],
    known: Mapping[str, FieldMeaning],
    where: str,
    origin: str,
    option: str = "--by-position",
) -> None:
    """Raise a `DataError` if `fields` have another map projection than the `known` ones."""
    for name in sorted(fields.keys() & known.keys()):
        ours, theirs = fields[name].reference or {}, known[name].reference or {}
        for key in sorted(ours.keys() & theirs.keys()):
            if key.endswith(OF_PROJECTION) and ours[key] != theirs[key]:
                raise projection_error(key, (ours[key], theirs[key]), where, origin, option)


def refuse_other(
    name: str, here: FieldMeaning, there: FieldMeaning, where: str, origin: str
) -> None:
    """Raise a `DataError` if a field's units, metadata or columns differ between two datasets.

    Args:
        here: The field in the dataset to check, whose path is `where`.
        there: The same field in the dataset to compare with, whose name is `origin`.
    """
    check_field_units({name: here}, {name: there}, where, origin)
    ours, theirs = _attributes(here), _attributes(there)
    for key in (ours.keys() & theirs.keys()) - {"tiff", *DIALECT}:  # these only select the decoder
        if ours[key] != theirs[key] and not key.endswith(OF_PROJECTION):  # `check_projections`
            raise DataError(
                f"the attribute {key} of {name!r} must match, but is "
                f"{ours[key]!r} here and {theirs[key]!r} in {origin}",
                file=where,
                column=name,
                remedy=REMEDIES.get(key, CONVERT),
            )
    for number, (column, other) in enumerate(zip(here.columns, there.columns, strict=False), 1):
        if column != other:
            raise DataError(
                f"column {number} of {name!r} is {column!r} here, but {other!r} in {origin}",
                file=where,
                column=name,
                remedy=f"shard the files again to match: --like {origin}",
            )


def _attributes(field: FieldMeaning) -> dict[str, Any]:
    return {} if field.reference is None else {**UNPACKED, **field.reference}


MAX_CLASSES = 1 << 20
MAX_CHANNELS = 4096  # limit for per-channel statistics of arrays
Count = Annotated[int, Meta(ge=0, le=1 << 62)]
Deviation = Annotated[float, Meta(ge=0)]
Arrays = dict[str, Any]  # field -> array (n, *shape of one sample), or `Ragged`
Encoded = Literal["bool", "text"]
Shape = tuple[int, ...]
_ByColumn = Annotated[tuple[float, ...], Meta(min_length=1)]
SentinelLimits = tuple[_ByColumn, _ByColumn]


class Statistics(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Mean and standard deviation of a field, for normalizing inputs and real-valued targets.

    Attributes:
        mean: Mean of all elements.
        std: Standard deviation of all elements.
        checksum: Checksum of the other attributes, see `with_checksum`.
        channel_means: Mean of each channel (last axis); empty if `channels_of` returns 0.
        channel_stds: Standard deviation of each channel.
    """

    mean: float
    std: Deviation
    checksum: str
    channel_means: tuple[float, ...] = ()
    channel_stds: tuple[Deviation, ...] = ()

    @staticmethod
    def with_checksum(
        mean: float,
        std: float,
        channel_means: tuple[float, ...] = (),
        channel_stds: tuple[float, ...] = (),
    ) -> Statistics:
        """Return statistics with a checksum: 16 hex digits of the SHA-256 of the float64 values."""
        numbers = (mean, std, *channel_means, *channel_stds)
        digest = hashlib.sha256(struct.pack(f"<{len(numbers)}d", *numbers)).hexdigest()
        return Statistics(mean, std, digest[:16], channel_means, channel_stds)

    @property
    def is_finite(self) -> bool:
        numbers = (self.mean, self.std, *self.channel_means, *self.channel_stds)
        return all(map(math.isfinite, numbers))

    @property
    def is_intact(self) -> bool:
        """Return whether the checksum matches the values."""
        return self == Statistics.with_checksum(
            self.mean, self.std, self.channel_means, self.channel_stds
        )


class LevelMoments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The number of values, their mean and their standard deviation, for each level of a field.

    Attributes:
        shape: The last axes of a sample, with length 1 for those over which values are pooled.
    """

    shape: Annotated[tuple[Annotated[int, Meta(ge=1)], ...], Meta(min_length=1)]
    packed: PackedArray

    def __post_init__(self) -> None:
        size = 3 * math.prod(self.shape)
        if self.packed.dtype != "<f8" or not size == self.packed.length <= 3 * MAX_CHANNELS:
            raise ValueError("the statistics by level must have three numbers for each level")

    @staticmethod
    def of(values: NDArray[np.float64]) -> LevelMoments:
        return LevelMoments(values.shape[1:], PackedArray.of(values.astype("<f8").ravel()))

    @property
    def values(self) -> NDArray[np.float64]:
        """Return the counts, means and deviations as an array (3, *shape)."""
        return self.packed.values.reshape(3, *self.shape)


class Gaps(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Counts of the samples in which a field has missing values; recorded by `mpidl index`.

    Attributes:
        samples: Number of samples that contain NaN or infinities.
        filled: Number of samples that contain their file's fill value.
        file: File of the first sample with NaN or infinities, if any.
        row: Row of that sample in `file`.
    """

    samples: Count
    filled: Count
    file: str = ""
    row: Count = 0


class Suspect(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A value that looks like an undeclared sentinel, and the range of all other values.

    Attributes:
        column: Its position on the last axis, if it stands out only from that column.
    """

    value: float
    low: float
    high: float
    column: Count | None = None


class RaggedAxes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The axes of a field whose lengths differ between samples.

    Attributes:
        axes: Positions of the variable-length axes in a sample, ascending. `Field.shape` holds the
            maximum length of each.
        mean_rows: An upper estimate of the typical sample size in rows, where a sample's number of
            rows is the product of its variable lengths. It is the highest moving average over
            consecutive samples, rounded up. The loader uses it to estimate how many samples fit
            into memory.
    """

    axes: Annotated[tuple[Count, ...], Meta(min_length=1, max_length=16)]
    mean_rows: Count


class Field(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The dtype, shape, role and metadata of one named array of each sample.

    Attributes:
        dtype: NumPy dtype name.
        shape: Shape of one sample; () for a scalar.
        role: Use in training: "feature", "label" or "other".
        classes: Number of classes of a label, or vocabulary size of a token feature.
        class_names: Class names in index order.
        statistics: Mean and standard deviation of a non-token feature or a continuous label.
        units: Physical unit of the values, as named by the source.
        reference: Attributes that define the meaning of the values: scale, offset, calendar and
            coordinate reference system; None if unknown.
        extent: Minimum and maximum value, if the field has statistics or `has_overflowed`.
        absent: Indices of the classes that have no samples.
        gaps: Counts of samples with missing values; None if there are none.
        columns: Names of the table columns that make up the field, if any.
        missing: The values that replace missing elements: a single value, or one per channel. Empty
            if missing values are an error.
        fill: Sentinel values that mark missing elements in the files, besides NaN.
        present: Fraction of label values that are not missing. Losses and metrics skip the rest.
        ragged: Variable-length axes, if any; readers then return a `Ragged`.
        encoded: Meaning of uint8 values: booleans, or the UTF-8 bytes of a string.
        axis_names: The meaning of each axis of a sample, if any is known.
        by_level: The statistics of each level, if the levels are not just the last axis.
        suspect: A sentinel that nobody has declared or confirmed, so that no run may start.
        sentinel_limits: The common sentinels from which on, downward and upward, such a value
            cannot be data of this field. Each is a single value, or one for each column.
        complete: If a label has gaps, whether this feature has none: a single value, or one for
            each column. A model imputes only the other inputs.
    """

    dtype: str
    shape: Annotated[tuple[Annotated[int, Meta(ge=1, le=1 << 40)], ...], Meta(max_length=16)]
    role: Role
    classes: Annotated[int, Meta(ge=1, le=MAX_CLASSES)] | None = None
    class_names: tuple[str, ...] | None = None
    statistics: Statistics | None = None
    units: Annotated[str, Meta(max_length=200)] | None = None
    reference: dict[str, float | Annotated[str, Meta(max_length=200)]] | None = None
    extent: tuple[float, float] | None = None
    absent: Annotated[tuple[Count, ...], Meta(max_length=MAX_CLASSES)] = ()
    gaps: Gaps | None = None
    columns: tuple[str, ...] = ()
    missing: tuple[float, ...] = ()
    fill: Fill | None = None
    present: Annotated[float, Meta(gt=0, le=1)] = 1.0
    ragged: RaggedAxes | UnsetType = UNSET
    encoded: Encoded | UnsetType = UNSET
    axis_names: AxisNames | UnsetType = UNSET
    by_level: LevelMoments | UnsetType = UNSET
    suspect: Suspect | UnsetType = UNSET
    sentinel_limits: SentinelLimits | UnsetType = UNSET
    complete: Annotated[tuple[bool, ...], Meta(min_length=1)] | UnsetType = UNSET

    @property
    def instead(self) -> tuple[float, ...]:
        """Return the values that replace missing elements: the means, or NaN for a label."""
        return self.missing if self.present == 1 else (math.nan,)

    @property
    def sample_bytes(self) -> int:
        """Return the size of one sample in bytes; an estimate if the samples vary in size."""
        row_bytes = np.dtype(self.dtype).itemsize * math.prod(self.row_shape)
        if self.ragged is UNSET:
            return row_bytes
        return row_bytes * self.ragged.mean_rows + 8 * (len(self.axes) + 1)

    @property
    def axes(self) -> tuple[int, ...]:
        """Return the positions of the variable axes; () for a dense field."""
        return () if self.ragged is UNSET else self.ragged.axes

    @property
    def row_shape(self) -> Shape:
        """Return the shape without the variable axes."""
        return tuple(size for axis, size in enumerate(self.shape) if axis not in self.axes)

    @property
    def longest(self) -> list[int]:
        """Return the maximum length of each variable-length axis."""
        return [self.shape[axis] for axis in self.axes]

    @property
    def type_name(self) -> str:
        """Return the dtype and shape for messages, as in "int64[2, <=40]"."""
        if self.encoded == "text":
            return "string"
        sizes = (f"<={n}" if axis in self.axes else str(n) for axis, n in enumerate(self.shape))
        return f"{self.encoded or self.dtype}[{', '.join(sizes)}]"

    def admits(self, shape: Shape | None) -> bool:
        """Return whether a sample can have this shape."""
        if shape is None or len(shape) != len(self.shape):
            return False
        sizes = enumerate(zip(shape, self.shape, strict=True))
        return all(n <= most if axis in self.axes else n == most for axis, (n, most) in sizes)

    def with_sizes(self, axes: tuple[int, ...], sizes: Integers) -> Field:
        """Return a copy of this field in which `axes` have variable length.

        Args:
            sizes: The lengths of these axes in each of the n samples, of shape (n, len(axes)).
        """
        longest = dict(zip(axes, sizes.max(axis=0, initial=1).tolist(), strict=True))
        shape = tuple(longest.get(axis, size) for axis, size in enumerate(self.shape))
        ragged = RaggedAxes(axes, peak_mean_rows(sizes))
        return msgspec.structs.replace(self, shape=shape, ragged=ragged)

    def decode(self, stored: Any) -> Any:
        """Convert stored samples back to their original type: booleans or a list of strings."""
        if self.encoded == "text":
            return [sample.tobytes().decode(errors="surrogateescape") for sample in stored]
        if self.encoded == "bool" and isinstance(stored, Ragged):
            return Ragged(stored.values != 0, stored.sizes, stored.axes)
        return stored != 0 if self.encoded == "bool" else stored


def has_overflowed(field: Field) -> bool:
    """Return whether a writer has published a field without statistics, because they overflow."""
    return field.statistics is None and field.extent is not None


def is_one_hot(field: Field) -> bool:
    """Return whether a label holds one-hot vectors."""
    return field.axis_names == ("class",)


class FieldMetadata(TypedDict, total=False):
    """The attributes of a `Field` that are known before any sample is read."""

    role: Role
    classes: int | None
    class_names: tuple[str, ...] | None
    units: str | None
    reference: Reference
    columns: tuple[str, ...]
    fill: Fill | None
    marks: Marks  # the declared missing values that reading has replaced with NaN
    is_padded: bool  # with NaN, which a label may then have without `Source.missing`
    encoded: Encoded
    fits_float32: bool  # see `Packing.fits_float32`
    axis_names: AxisNames
    grid: FieldGrid  # of a sample; read it with `Source.grid`
    joined: JoinedGrid  # the grids of the arrays in `blocks`
    slice: FieldSlice | None  # with `blocks`: where an HDF5 file has the values
    blocks: SampleBlocks


def describe_field(array: NDArray[Any], role: Role, known: FieldMetadata) -> Field:
    """Return the `Field` of an array, without statistics or other results of a full scan.

    Args:
        array: Samples of shape (n, *shape); n may be 0.
        role: Role to use if `known` specifies none.
        known: Metadata from the source. Long strings are shortened for the manifest.
    """
    dtype = to_storable(array).dtype
    units = known.get("units")
    axes = known.get("axis_names", ())
    has_names = len(axes) == array.ndim - 1 and set(axes) - {"other"}
    return Field(
        dtype.name if dtype.kind in "biuf" else dtype.str,  # np.dtype rejects names like "str32"
        array.shape[1:],
        known.get("role", role),
        classes=known.get("classes"),
        class_names=known.get("class_names"),
        units=units[:LONGEST] if units else None,
        reference=brief(known.get("reference", {})),
        columns=known.get("columns", ()),
        fill=known.get("fill"),
        encoded=known.get("encoded", UNSET) if dtype == np.uint8 else UNSET,
        axis_names=axes if has_names else UNSET,
    )


def to_storable(array: Any) -> Any:
    """Convert an array to a storable dtype: native byte order, no bool or long double."""
    if isinstance(array, Ragged):
        return Ragged(to_storable(array.values), array.sizes, array.axes)
    if array.dtype.kind == "b":
        return array.astype(np.uint8)
    if array.dtype == np.longdouble:
        return array.astype(np.float64)
    return array.astype(array.dtype.newbyteorder("="), copy=False)


def plain_name(name: str) -> bool:
    """Return whether `name` is a valid field name: not empty or ".", and without "/" or NUL.

    HDF5 would interpret the other names as paths, which can lead into other files.
    """
    return name not in ("", ".") and "/" not in name and "\0" not in name


class Part(NamedTuple):
    """One of several equal slices of a sample along its first axis.

    Attributes:
        number: Zero-based index of the slice.
        total: Number of slices.
    """

    number: int
    total: int

    def shape(self, whole: Shape) -> Shape:
        """Return the shape of this slice of a sample of shape `whole`."""
        return (whole[0] // self.total, *whole[1:]) if self.total > 1 else whole

    def slab(self, whole: Shape) -> tuple[Shape, Shape]:
        """Return the origin and the shape of this slice, as for an HDF5 hyperslab."""
        shape = self.shape(whole)
        return tuple(self.number * size for size in shape[:1]) + (0,) * len(shape[1:]), shape


WHOLE = Part(0, 1)
