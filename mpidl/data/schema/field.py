"""A field: one array of each sample, from the importer that reads it to the model that takes it."""

from __future__ import annotations

import hashlib
import math
import struct
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import numpy as np
from msgspec import UNSET, Meta, UnsetType
from numpy.typing import NDArray

from mpidl.data.schema.packing import Fill
from mpidl.data.schema.plan import Role
from mpidl.data.schema.ragged import Integers, Ragged, peak_mean_rows
from mpidl.data.schema.reference import LONGEST, Reference, brief

MAX_CLASSES = 1 << 20
MAX_CHANNELS = 4096  # of a field whose channels have statistics of their own
Count = Annotated[int, Meta(ge=0, le=1 << 62)]
Deviation = Annotated[float, Meta(ge=0)]
Arrays = dict[str, Any]  # field -> array (n, *shape of one sample), or `Ragged`
Encoded = Literal["bool", "text"]
Shape = tuple[int, ...]


class Statistics(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Mean and standard deviation of a field, for normalizing inputs and real-valued targets.

    Attributes:
        mean: Mean of all elements.
        std: Their standard deviation.
        checksum: Checksum of all these numbers, see `with_checksum`.
        channel_means: Channel means of the elements of each channel, which are the last axis; empty
            for numbers, for (h, w), and where there are more than `MAX_CHANNELS`.
        channel_stds: Their standard deviations.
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
        """With the first 16 digits of the SHA-256 of all numbers, little-endian float64."""
        numbers = (mean, std, *channel_means, *channel_stds)
        digest = hashlib.sha256(struct.pack(f"<{len(numbers)}d", *numbers)).hexdigest()
        return Statistics(mean, std, digest[:16], channel_means, channel_stds)

    @property
    def is_finite(self) -> bool:
        """Whether all numbers are."""
        numbers = (self.mean, self.std, *self.channel_means, *self.channel_stds)
        return all(map(math.isfinite, numbers))

    @property
    def is_intact(self) -> bool:
        """Whether the checksum fits."""
        return self == Statistics.with_checksum(
            self.mean, self.std, self.channel_means, self.channel_stds
        )


class Gaps(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Samples in which a field has elements that are no values; of files in place only.

    Attributes:
        samples: Number of samples that hold NaN or infinities.
        filled: Samples that hold the fill value of their file.
        file: The file of the first sample with NaN or infinities, if there is one.
        row: Its place there.
    """

    samples: Count
    filled: Count
    file: str = ""
    row: Count = 0


class RaggedAxes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The axes of a field whose lengths differ between samples.

    Attributes:
        axes: Their positions in a sample, ascending. `Field.shape` has their longest lengths.
        mean_rows: Rows per sample (the product of these lengths) in the run of consecutive samples
            that has the most, rounded up. Sizes the windows of the loader.
    """

    axes: Annotated[tuple[Count, ...], Meta(min_length=1, max_length=16)]
    mean_rows: Count


class Field(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One array of each sample.

    Attributes:
        dtype: Its NumPy name.
        shape: Shape of one sample; () for a number.
        role: What training uses it for.
        classes: Labels, or the tokens of a feature, lie in [0, classes).
        class_names: Names of the classes, in the order of their numbers.
        statistics: Mean and deviation of a feature that is no token, or of a label of real numbers.
        units: Unit of its values, as the source names it.
        reference: What else its numbers refer to, see `mpidl.data.schema.reference`; None: unknown.
        extent: Smallest and largest value, where it has statistics.
        absent: Classes that have no sample.
        gaps: Where there are any.
        columns: Names of the columns of a table that it is made of, where they have some.
        missing: What a reader puts for missing values, a number for all or for each channel; none:
            they are refused.
        fill: The numbers that stand for missing values in the files, besides NaN.
        present: Share of the values of a label that are there: losses and metrics leave out others.
        ragged: Its variable axes, if it has any; readers then return a `Ragged`.
        encoded: What its uint8 values stand for: booleans, or the UTF-8 bytes of a string.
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
    missing: Annotated[tuple[float, ...], Meta(max_length=MAX_CHANNELS)] = ()
    fill: Fill | None = None
    present: Annotated[float, Meta(gt=0, le=1)] = 1.0
    # UNSET is not written, so that earlier releases can read datasets without these features.
    ragged: RaggedAxes | UnsetType = UNSET
    encoded: Encoded | UnsetType = UNSET

    @property
    def instead(self) -> tuple[float, ...]:
        """As `missing`; NaN for a label that lacks values."""
        return self.missing if self.present == 1 else (math.nan,)

    @property
    def sample_bytes(self) -> int:
        """Return the bytes of one sample; for a ragged field, see `RaggedAxes.mean_rows`."""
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
        """Return the longest length of each variable axis."""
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
        """Return this field as a ragged one, given the lengths (n, len(axes)) of all samples."""
        longest = dict(zip(axes, sizes.max(axis=0, initial=1).tolist(), strict=True))
        shape = tuple(longest.get(axis, size) for axis, size in enumerate(self.shape))
        ragged = RaggedAxes(axes, peak_mean_rows(sizes))
        return msgspec.structs.replace(self, shape=shape, ragged=ragged)

    def decode(self, stored: Any) -> Any:
        """Return samples of this field as their source had them: booleans, or a list of strings."""
        if self.encoded == "text":
            return [sample.tobytes().decode(errors="surrogateescape") for sample in stored]
        if self.encoded == "bool" and isinstance(stored, Ragged):
            return Ragged(stored.values != 0, stored.sizes, stored.axes)
        return stored != 0 if self.encoded == "bool" else stored


class FieldMetadata(TypedDict, total=False):
    """Attributes of a `Field` that files, importers and users tell before samples are read."""

    role: Role
    classes: int | None
    class_names: tuple[str, ...] | None
    units: str | None
    reference: Reference
    columns: tuple[str, ...]
    fill: Fill | None
    encoded: Encoded


def describe_field(array: NDArray[Any], role: Role, known: FieldMetadata) -> Field:
    """A field by some of its samples, without what has to be counted.

    Args:
        array: (n, *shape), n may be 0.
        role: What it is used for, where `known` does not say so.
        known: What is told of it; long texts become short ones, as manifests have them.
    """
    dtype = to_storable(array).dtype
    units = known.get("units")
    return Field(
        dtype.name if dtype.kind in "biuf" else dtype.str,  # names of texts are no dtypes
        array.shape[1:],
        known.get("role", role),
        classes=known.get("classes"),
        class_names=known.get("class_names"),
        units=units[:LONGEST] if units else None,
        reference=brief(known.get("reference", {})),
        columns=known.get("columns", ()),
        fill=known.get("fill"),
        encoded=known.get("encoded", UNSET) if dtype == np.uint8 else UNSET,
    )


def to_storable(array: Any) -> Any:
    """Return a dense array or `Ragged` in native byte order, without bool and long double."""
    if isinstance(array, Ragged):
        return Ragged(to_storable(array.values), array.sizes, array.axes)
    if array.dtype.kind == "b":
        return array.astype(np.uint8)
    if array.dtype == np.longdouble:
        return array.astype(np.float64)
    return array.astype(array.dtype.newbyteorder("="), copy=False)


def plain_name(name: str) -> bool:
    """Whether a field can have this name.

    HDF5 takes others for paths, which can lead into other files.
    """
    return name not in ("", ".") and "/" not in name and "\0" not in name


class Part(NamedTuple):
    """One of several equal parts of a sample, which is cut along its first axis.

    Attributes:
        number: Number of the part, from 0.
        total: How many there are.
    """

    number: int
    total: int

    def shape(self, whole: Shape) -> Shape:
        """Of the part of a sample of the shape `whole`."""
        return (whole[0] // self.total, *whole[1:]) if self.total > 1 else whole

    def slab(self, whole: Shape) -> tuple[Shape, Shape]:
        """The first element of the part, and its shape."""
        shape = self.shape(whole)
        return tuple(self.number * size for size in shape[:1]) + (0,) * len(shape[1:]), shape


WHOLE = Part(0, 1)
