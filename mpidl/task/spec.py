"""What a trained model expects of a data set; stored in its checkpoints."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import cached_property
from typing import Literal

import msgspec

from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, require_dense
from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.schema.reference import refuse_other
from mpidl.errors import DataError
from mpidl.models.arguments import FieldShapes

Shape = tuple[int, ...]
Numbers = tuple[float, ...]
OTHER_DATA = (
    "shard the files like the training data (mpidl shard FILES --like TRAINING_DATASET), or train "
    "a new model"
)
CUSTOM = "custom"  # the task of a module with `training_step`


class FieldSpec(msgspec.Struct, frozen=True):
    """What a model keeps of a `Field`, and its normalization, (value - mean) / std.

    Attributes:
        shape: Shape of one sample; () for a number.
        mean: One number, or one for each channel (the last axis).
        std: One number, or one for each channel; 1 where there is nothing to scale.
        units: Unit of its values, where the training data say so.
        reference: What else its numbers refer to, see `mpidl.data.schema.reference`; None: unknown.
        center: Mean of the training data, as in `mean`, where values are not normalized by it.
        columns: Names of its columns, where it comes from a table that has some.
        missing: What stands for missing values, as `mean`; none: they are refused.
        present: Share of the values of a label that are there, see
            `mpidl.data.schema.field.Field`.
        dtype: What a model with several inputs gets: normalized values ("float"), or the stored
            values as "int64" or "bool". Before the model is built, it is the dtype to try first,
            and "mask" stands for integers that are 0 or 1. Empty: the model has one input, or
            is from 0.3.0, which normalized integers too.
    """

    name: str
    shape: Shape
    mean: tuple[float, ...] = (0.0,)
    std: tuple[float, ...] = (1.0,)
    units: str | None = None
    reference: dict[str, float | str] | None = None
    center: tuple[float, ...] = ()
    columns: tuple[str, ...] = ()
    missing: tuple[float, ...] = ()
    present: float = 1.0
    dtype: Literal["", "float", "int64", "mask", "bool"] = ""

    @property
    def is_integer(self) -> bool:
        """Whether the model gets the stored values as integers or booleans."""
        return self.dtype not in ("", "float")

    def unscaled(self) -> FieldSpec:
        """Return the field without normalization."""
        return msgspec.structs.replace(self, mean=(0.0,), std=(1.0,))

    @staticmethod
    def of(
        name: str, field: Field, mean: tuple[float, ...] = (0.0,), std: tuple[float, ...] = (1.0,)
    ) -> FieldSpec:
        """A field of the training data."""
        shared = ("shape", "units", "reference", "columns", "missing", "present")
        return FieldSpec(name, mean=mean, std=std, **{key: getattr(field, key) for key in shared})

    def check(self, manifest: Manifest, where: str) -> None:
        """Refuse a data set without this field.

        Raises:
            DataError: There is no field of this name and shape, or its numbers stand for others.
        """
        field = manifest.fields.get(self.name)
        if field is None or field.shape != self.shape:
            found = "no such field" if field is None else f"shape {field.shape}"
            what = f"the model takes {self.name!r} of shape {self.shape}, the data set has {found}"
            columns = field.columns if field else ()
            if columns and self.columns and (differ := sorted({*columns} ^ {*self.columns})):
                what += f"; only one of them has {', '.join(differ[:10])}"
            raise DataError(what, file=where, column=self.name, remedy=OTHER_DATA)
        require_dense({self.name: field}, where)
        refuse_other(self.name, field, self, where, "the training data")


class TargetSpec(msgspec.Struct, frozen=True):
    """What a model is compared with.

    Attributes:
        fields: Label fields; none where the inputs are their own targets.
        classes: Number of classes; None where targets are real values.
        class_names: Names of the classes, of labels that were words in the source.
        shape: Shape of the real values of one sample, all fields together.
    """

    fields: tuple[FieldSpec, ...] = ()
    classes: int | None = None
    class_names: tuple[str, ...] | None = None
    shape: Shape = ()

    @property
    def names(self) -> str:
        """The fields, for messages."""
        return ", ".join(field.name for field in self.fields)


class InputSpec(msgspec.Struct, frozen=True, dict=True):
    """What a trained model expects of a data set.

    Attributes:
        features: Input fields, which are joined along their channels.
        target: What outputs are compared with.
        layout: What fields (a, b) are, see `DataConfig`.
        apart: The model takes each input field by itself.
        plan: How the files of the training data were read, and new ones are; None: unknown.
    """

    task: str
    features: tuple[FieldSpec, ...]
    target: TargetSpec
    layout: Literal["image", "series"] = "image"
    apart: bool = False
    plan: ReadingPlan | None = None

    @cached_property  # asked for in every batch
    def shape(self) -> Shape:
        """Shape of one sample with all input fields, NHWC for images.

        A gray image (h, w) gets one channel, a series (t, c) is what it is. For a model that takes
        each field by itself, it is the number of their elements.
        """
        if self.apart:
            return (sum(map(math.prod, self.fields.values())),)
        return join_shapes([field.shape for field in self.features], self.layout)

    @property
    def fields(self) -> FieldShapes:
        """Return the shapes of the input fields, for a model that takes each by itself."""
        shapes = {field.name: channel_shape(field.shape, self.layout) for field in self.features}
        return FieldShapes(shapes, {field.name: field.dtype or "float" for field in self.features})

    def taken_as(self, dtypes: Mapping[str, str]) -> InputSpec:
        """Return the spec with the dtypes that a model takes; its integers are not normalized."""

        def settle(field: FieldSpec) -> FieldSpec:
            dtype = field.dtype and dtypes.get(field.name, "float")
            field = msgspec.structs.replace(field, dtype=dtype)
            return field.unscaled() if field.is_integer else field

        return msgspec.structs.replace(self, features=tuple(map(settle, self.features)))

    @property
    def field_names(self) -> list[str]:
        """All fields that training reads."""
        return list(dict.fromkeys(f.name for f in (*self.features, *self.target.fields)))

    def named_as(self, other: InputSpec) -> InputSpec:
        """With what `other` knows of names; one class is the same in an array of one element."""
        target = msgspec.structs.replace(
            self.target,
            class_names=self.target.class_names or other.target.class_names,
            fields=_named_as(self.target.fields, other.target.fields),
        )
        features = _named_as(self.features, other.features)
        return msgspec.structs.replace(self, features=features, target=target)

    def normalized_as(self, other: InputSpec) -> InputSpec:
        """With the means and deviations of `other`, in fields of the same name and columns."""
        target = _normalized_as(self.target.fields, other.target.fields)
        return msgspec.structs.replace(
            self,
            features=_normalized_as(self.features, other.features),
            target=msgspec.structs.replace(self.target, fields=target),
        )

    @cached_property
    def missing(self) -> dict[str, tuple[float, ...]]:
        """Fields that may lack values -> what is put instead: numbers, or NaN for targets."""
        found = {field.name: (math.nan,) for field in self.target.fields if field.present < 1}
        return found | {field.name: field.missing for field in self.features if field.missing}

    @property
    def feature_names(self) -> str:
        """The input fields, for messages."""
        return ", ".join(field.name for field in self.features)


def _normalized_as(
    fields: tuple[FieldSpec, ...], others: tuple[FieldSpec, ...]
) -> tuple[FieldSpec, ...]:
    known = {(one.name, one.shape, one.columns): one for one in others}
    found = [known.get((one.name, one.shape, one.columns), one) for one in fields]
    return tuple(
        msgspec.structs.replace(
            one, mean=other.mean, std=other.std, center=other.center, missing=other.missing
        )
        if len(one.mean) == len(other.mean) and bool(one.missing) == bool(other.missing)
        else one
        for one, other in zip(fields, found, strict=True)
    )


def _named_as(
    fields: tuple[FieldSpec, ...], others: tuple[FieldSpec, ...]
) -> tuple[FieldSpec, ...]:
    if len(fields) != len(others):
        return fields
    return tuple(_one_named_as(one, other) for one, other in zip(fields, others, strict=True))


def _one_named_as(one: FieldSpec, other: FieldSpec) -> FieldSpec:
    columns = one.columns if one.columns and other.columns else other.columns
    single = math.prod(one.shape) == math.prod(other.shape) == 1
    shape = other.shape if single else one.shape
    reference = one.reference
    if other.reference:  # later releases say more of the same data
        reference = {**other.reference, **(one.reference or {})}
    return msgspec.structs.replace(one, columns=columns, shape=shape, reference=reference)


def channel_shape(shape: Shape, layout: str) -> Shape:
    """`shape` with a last axis of channels: gray images get one, and single numbers."""
    if not shape or (len(shape) == 2 and layout == "image"):
        return (*shape, 1)
    return shape


def join_shapes(shapes: list[Shape], layout: str) -> Shape:
    """Shape of fields joined along their channels; one field is what it is.

    Raises:
        DataError: The other axes differ.
    """
    if len(shapes) == 1 and len(shapes[0]) != 2:
        return shapes[0]
    whole = [channel_shape(shape, layout) for shape in shapes]
    if len({shape[:-1] for shape in whole}) > 1:
        raise DataError(
            f"fields of the shapes {', '.join(map(str, shapes))} cannot be joined along their "
            "channels: the other axes differ",
            remedy="name fields of the same size, or one field",
        )
    return (*whole[0][:-1], sum(shape[-1] for shape in whole))


def normalization(field: Field, layout: str, *, channels: bool = True) -> tuple[Numbers, Numbers]:
    """Mean and standard deviation of a field; 0 and 1 where its data set has none.

    A standard deviation of 0 becomes 1: there is nothing to scale.

    Args:
        field: The field, as the manifest of its data set has it.
        layout: What a field (a, b) is: the columns of an "image" are no channels.
        channels: One number for each channel, where the data set has them.
    """
    found = field.statistics
    if found is None:
        return (0.0,), (1.0,)
    mean: Numbers = (found.mean,)
    std: Numbers = (found.std,)
    gray = len(field.shape) == 2 and layout == "image"
    if channels and found.channel_means and not gray:
        mean, std = found.channel_means, found.channel_stds
    return mean, tuple(one or 1.0 for one in std)
