"""The inputs and targets that a trained model expects from a dataset, as stored in checkpoints."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import Any, Literal

import msgspec
import numpy as np
from msgspec import UNSET, UnsetType
from numpy.typing import NDArray

from mpidl.data.schema.axes import MAP_AXES, FieldAxes, channel_shape
from mpidl.data.schema.field import Arrays, Field, SentinelLimits, is_cut, refuse_other
from mpidl.data.schema.grid import StoredGrids
from mpidl.data.schema.manifest import Manifest, require_dense
from mpidl.data.schema.plan import (
    OPEN,
    AxisNames,
    OpenerPlan,
    ReadingPlan,
)
from mpidl.data.schema.sentinels import list_missing_codes
from mpidl.data.schema.sequences import PackedArray
from mpidl.errors import DataError
from mpidl.models.arguments import FieldShapes
from mpidl.nn.module_interface import ModuleInterface, PackedOutputs, TargetForm
from mpidl.nn.specs import Shape as Shape
from mpidl.task.conventions import USUAL_CONVENTIONS, Conventions
from mpidl.task.limits import TargetLimits
from mpidl.task.log_scale import FittedLog, LogScale, join_logs
from mpidl.task.transforms import NO_TRANSFORMS, InputTransforms, fill_forward, find_imputed

Numbers = tuple[float, ...]
OTHER_DATA = (
    "shard the files like the training data (mpidl shard FILES --like TRAINING_DATASET), or train "
    "a new model"
)
MAX_STORED_COORDINATE = 1 << 21  # values; each checkpoint stores the coordinates
CUSTOM = "custom"  # the task of a module with `training_step`
CUSTOM_LOSS = "custom_loss"  # the task of a module none of whose outputs predicts the label


class FieldSpec(msgspec.Struct, frozen=True, dict=True):
    """What a model expects of one dataset field, including its normalization (value - mean) / std.

    Attributes:
        name: Name of the field.
        shape: Shape of one sample; () for a scalar.
        mean: One mean, or one per channel (the last axis).
        std: One standard deviation, or one per channel; 1 for constant values.
        units: Physical unit of the values, if the training data records it.
        reference: Further metadata that defines the meaning of the values, or None if unknown; see
            `mpidl.data.schema.field`.
        center: Mean of the training data, for fields that are not normalized.
        columns: Column names, if the field comes from a table.
        missing: Fill values for missing data, shaped like `mean`. If empty, missing values are
            rejected.
        present: Fraction of a label's values that are not missing.
        dtype: How a model with several inputs receives the field: "float" means normalized, and
            "int64" or "bool" means as stored. Before the model is built, it is the dtype to try
            first, and may also be "mask" for integers that are 0 or 1. It is empty if the model has
            one input, or its checkpoint has statistics for all fields.
        axes: The names of the stored axes, if the task rearranges them. Spatial axes then come
            first, and the others are merged into the channels.
        axis_names: For a target, the names of its stored axes. Only metrics and pictures use them.
        levels: For a target, the name of each level or table column, which gets its own error.
        permutation: The stored axes in the model's order, if `data.named_axes` or a correction has
            arranged them. `missing` then has one value for each level.
        repeated_over: The grid of the other inputs, if this one's values are constant channels.
        log: The scale of `data.log`, to which `mean` and `std` then refer.
        linear_scales: With `log`, the mean and the standard deviation in the data's units.
        imputed_as: The dtype in which training has imputed `missing`. Unset if it is unknown.
        sentinel_limits: As in `Field`.
        complete: As in `Field`.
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
    axes: AxisNames | UnsetType = UNSET
    axis_names: AxisNames | UnsetType = UNSET
    levels: tuple[str, ...] | UnsetType = UNSET
    permutation: tuple[int, ...] | UnsetType = UNSET
    repeated_over: Shape | UnsetType = UNSET
    log: LogScale | UnsetType = UNSET
    linear_scales: tuple[Numbers, Numbers] | UnsetType = UNSET
    imputed_as: str | UnsetType = UNSET
    sentinel_limits: SentinelLimits | UnsetType = UNSET
    complete: tuple[bool, ...] | UnsetType = UNSET

    @cached_property  # read for every batch
    def arrangement(self) -> FieldAxes:
        """How the model gets the stored axes."""
        return FieldAxes(self.shape, self.axes or (), self.permutation or ())

    @property
    def order(self) -> tuple[int, ...]:
        """The permutation that moves the spatial axes to the front."""
        return self.arrangement.order

    @property
    def model_shape(self) -> Shape:
        """The shape of one sample after `to_model`."""
        if self.repeated_over:
            return (*self.repeated_over, math.prod(self.shape))
        return self.arrangement.model_shape

    def to_model(self, samples: NDArray[Any]) -> NDArray[Any]:
        """Rearrange stored samples as `axes` requires, or repeat them over the grid."""
        if self.repeated_over:
            rows = samples.reshape(len(samples), 1, math.prod(self.shape))
            points = rows.repeat(math.prod(self.repeated_over), axis=1)
            return points.reshape(len(samples), *self.model_shape)
        return self.arrangement.to_model(samples)

    def from_model(self, samples: NDArray[Any]) -> NDArray[Any]:
        """Undo `to_model`."""
        return self.arrangement.from_model(samples)

    @cached_property  # read for every batch
    def fill_values(self) -> Sequence[Any]:
        """The values of `missing`, nested so that they broadcast against a stored sample."""
        values = self.missing
        if self.imputed_as == "float32":  # inputs in float64 must get the same numbers
            values = tuple(np.array(values, np.float32).tolist())
        if not self.permutation or len(values) < 2:
            return values
        return list(np.reshape(values, self.arrangement.level_shape).tolist())

    @cached_property
    def input_fill(self) -> Sequence[Any]:
        """The `fill_values` for new input: NaN in the columns that `complete` marks."""
        if not (self.missing and self.complete):
            return self.fill_values
        return list(np.where(self.complete, np.nan, self.fill_values).tolist())

    @cached_property
    def fill_array(self) -> np.ndarray:
        """`input_fill` in the precision of the training data."""
        return np.array(self.input_fill, "float64" if self.imputed_as == "float64" else "float32")

    def imputes(self, column: int) -> bool:
        """Return whether the model replaces NaN at this position of the last axis."""
        complete = self.complete or (False,)
        return bool(self.missing) and not complete[column % len(complete)]

    @cached_property
    def gap_markers(self) -> Numbers:
        """The values by which the encoding of a table recognizes gaps; NaN if it does not.

        It compares in float32, so a mean that was imputed in float64 counts as an ordinary value.
        """
        fill = self.fill_array.ravel()
        with np.errstate(over="ignore"):
            return tuple(np.where(fill == fill.astype(np.float32), fill, np.nan).tolist())

    def impute(self, samples: np.ndarray) -> np.ndarray:
        """Return stored samples with NaN replaced as in training."""
        return np.where(np.isnan(samples), self.fill_array, samples) if self.missing else samples

    @property
    def is_integer(self) -> bool:
        """Whether the model gets the stored values as integers or booleans."""
        return self.dtype not in ("", "float")

    @property
    def is_far_from_zero(self) -> bool:
        """Whether float32 would lose the differences between its values, as with timestamps."""
        return bool((np.abs(self.mean) > 1000 * np.array(self.std)).any())

    def to_log(self, values: np.ndarray) -> np.ndarray:
        """Apply `data.log`, if the field has it, to values with their channels last."""
        return self.log.apply(values) if self.log else values

    def without_log(self) -> FieldSpec:
        """Return the field with its statistics in the data's units."""
        if not self.linear_scales:
            return self
        mean, std = self.linear_scales
        return msgspec.structs.replace(self, mean=mean, std=std, log=UNSET, linear_scales=UNSET)

    def with_log(self, fitted: FittedLog | None) -> FieldSpec:
        """Return the field on another logarithmic scale, or on none."""
        linear = self.without_log()
        if fitted is None:
            return linear
        kept = msgspec.structs.replace(linear, linear_scales=(linear.mean, linear.std))
        return msgspec.structs.replace(kept, log=fitted.scale, mean=fitted.mean, std=fitted.std)

    def unscaled(self) -> FieldSpec:
        """Return the field without normalization."""
        return msgspec.structs.replace(self, mean=(0.0,), std=(1.0,))

    @staticmethod
    def of(
        name: str, field: Field, mean: tuple[float, ...] = (0.0,), std: tuple[float, ...] = (1.0,)
    ) -> FieldSpec:
        """Create the spec of a field of the training data."""
        shared: tuple[str, ...] = ("shape", "units", "reference", "columns", "missing", "present")
        shared += ("sentinel_limits", "complete")
        spec = FieldSpec(name, mean=mean, std=std, **{key: getattr(field, key) for key in shared})
        return msgspec.structs.replace(spec, imputed_as=field.dtype) if field.missing else spec

    def check(self, manifest: Manifest, where: str) -> None:
        """Check that a dataset has this field.

        Raises:
            DataError: The field is absent, or has another shape, unit or reference.
        """
        field = manifest.fields.get(self.name)
        if field is None or field.shape != self.shape:
            actual = "no such field" if field is None else f"shape {field.shape}"
            what = f"the model takes {self.name!r} of shape {self.shape}, but the dataset has "
            what += actual
            columns = field.columns if field else ()
            if columns and self.columns and (differ := sorted({*columns} ^ {*self.columns})):
                what += f"; only one of them has {', '.join(differ[:10])}"
            remedy = OTHER_DATA
            if field is None and self.name in ("x", "y"):  # the default names of a hand-built model
                remedy = (
                    "if your own loop has saved the model, name its fields with "
                    f"normalization=mpidl.Normalization.from_dataset(...); otherwise {remedy}"
                )
            raise DataError(what, file=where, column=self.name, remedy=remedy)
        require_dense({self.name: field}, where)
        refuse_other(self.name, field, self, where, "the training data")


class SpatialWeights(msgspec.Struct, frozen=True):
    """The weight of each point of the targets, with mean 1.

    Attributes:
        shape: That of one sample's or frame's targets, with 1 where the weights are equal.
    """

    shape: Shape
    packed: PackedArray

    @property
    def values(self) -> NDArray[np.float64]:
        """The weights, which broadcast against the targets."""
        return self.packed.values.reshape(self.shape).astype(np.float64)


class Tiles(msgspec.Struct, frozen=True):
    """The values of `data.tile` and `data.tile_margin`."""

    size: Shape
    margin: int | None = None

    @property
    def margins(self) -> Shape | None:
        """The margin along each axis; None if it is measured."""
        return None if self.margin is None else (self.margin,) * len(self.size)


class TargetSpec(msgspec.Struct, frozen=True):
    """The targets that a model is trained on.

    Attributes:
        fields: The label fields. Empty if the targets are derived from the inputs.
        classes: Number of classes, or None for continuous targets.
        class_names: Names of the classes, if the labels were strings in the source files.
        shape: Shape of the continuous targets of one sample, with all fields concatenated.
        weights: The values of `data.spatial_weights`.
        limits: The values of `task.limits`.
    """

    fields: tuple[FieldSpec, ...] = ()
    classes: int | None = None
    class_names: tuple[str, ...] | None = None
    shape: Shape = ()
    weights: SpatialWeights | UnsetType = UNSET
    limits: TargetLimits | UnsetType = UNSET

    @property
    def names(self) -> str:
        """The comma-separated names of the label fields, for messages."""
        return ", ".join(field.name for field in self.fields)

    @property
    def columns(self) -> tuple[str, ...]:
        """The column names that the label fields record."""
        return tuple(column for field in self.fields for column in field.columns)


class StepData(msgspec.Struct, frozen=True):
    """The fields of a custom step's training set, and the plan with which they were read."""

    fields: dict[str, Field]
    plan: ReadingPlan | None = None

    @staticmethod
    def of(manifest: Manifest) -> StepData:
        """Describe a dataset, without its statistics."""
        unset = "by_level", "suspect", "sentinel_limits"
        absent = "statistics", "extent", "gaps", "fill"
        fields = {
            name: msgspec.structs.replace(
                field, **dict.fromkeys(unset, UNSET), **dict.fromkeys(absent), absent=()
            )
            for name, field in manifest.fields.items()
        }
        return StepData(fields, manifest.plan)

    def select(self, role: str) -> dict[str, Field]:
        """Return the fields that have a role."""
        return {name: field for name, field in self.fields.items() if field.role == role}

    def missing_in(self, fields: Mapping[str, Field]) -> dict[str, Numbers]:
        """Return the values that replace missing elements: the training means, if they fit."""
        values = {name: field.instead for name, field in fields.items()}
        for name in fields.keys() & self.fields.keys():
            trained, field = self.fields[name], fields[name]
            fits = len(trained.instead) == 1 or trained.shape[-1:] == field.shape[-1:]
            if trained.missing and fits and not field.ragged:
                values[name] = trained.instead
        return values

    @property
    def has_images(self) -> bool:
        """Whether an input comes from image files."""
        return any("colors" in (field.reference or {}) for field in self.select("feature").values())

    @property
    def is_table(self) -> bool:
        """Whether the inputs are a table's numbers, categories or lists, and no text or images."""
        features = self.select("feature")
        if not (self.plan and self.plan.columns and features):
            return False
        return all(f.columns or self.plan.column(n).kind == "number" for n, f in features.items())


class InputSpec(msgspec.Struct, frozen=True, dict=True):
    """The inputs and targets that a trained model expects from a dataset.

    Attributes:
        task: Name of the task.
        features: The input fields, which are concatenated along their channels.
        target: The targets.
        layout: Whether a 2-D field is an "image" or a "series"; see `DataConfig`.
        apart: Whether the model takes each input field as a separate argument.
        plan: How the training files were parsed, so that new files are parsed the same way. None if
            unknown.
        tiles: If set, the model is built for tiles, and evaluation and prediction use them.
        transforms: The fitted transforms around the network, if settings have requested any.
        grids: The dimensions, coordinates and time step of the training data, if it has any.
        spans_long_steps: Whether a long time step, such as a night, separated some training window
            from its label. A forecast then means the next row, and not one usual step later.
        dimension_names: For a model without `grids`, the dimensions of each field in its
            training set, if they are needed and still known.
        step_data: For a custom step on a stored dataset, how to make its batches from new files.
        series_channels_first: The value of `model.series_channels_first`, if it is true.
        interface: How a PyTorch module is called, unless it follows mpidl's convention.
        target_form: What a custom loss gets. If unset, floats have the shape of a single output.
        has_summed_loss: Whether a custom loss is a sum over samples that it computes itself.
        conventions: How the run treats a user's module and loss, unless that is as usual.
    """

    task: str
    features: tuple[FieldSpec, ...]
    target: TargetSpec
    layout: Literal["image", "series"] = "image"
    apart: bool = False
    plan: ReadingPlan | None = None
    tiles: Tiles | UnsetType = UNSET
    transforms: InputTransforms | UnsetType = UNSET
    grids: StoredGrids | UnsetType = UNSET
    spans_long_steps: bool | UnsetType = UNSET
    dimension_names: dict[str, tuple[str, ...]] | UnsetType = UNSET
    step_data: StepData | UnsetType = UNSET
    series_channels_first: bool | UnsetType = UNSET
    interface: ModuleInterface | UnsetType = UNSET
    target_form: TargetForm | UnsetType = UNSET
    has_summed_loss: bool | UnsetType = UNSET
    conventions: Conventions | UnsetType = UNSET

    @property
    def meaning(self) -> Conventions:
        """The value of `conventions`, or the usual one."""
        return self.conventions or USUAL_CONVENTIONS

    @property
    def packed(self) -> PackedOutputs | None:
        """The outputs of a module that returns more than the prediction."""
        return self.interface.outputs if self.interface else None

    @property
    def needs_samples(self) -> bool:
        """Whether the model is a module that fails on made-up samples."""
        return bool(self.interface and self.interface.needs_samples)

    @property
    def fitted(self) -> InputTransforms:
        """The value of `transforms`, or an empty one."""
        return self.transforms or NO_TRANSFORMS

    def with_transforms(self, transforms: InputTransforms | UnsetType) -> InputSpec:
        """Return a copy with other transforms, whose logarithmic scales its fields take."""
        logs = (transforms or NO_TRANSFORMS).log or {}
        features = tuple(field.with_log(logs.get(field.name)) for field in self.features)
        labels = tuple(field.with_log(logs.get(field.name)) for field in self.target.fields)
        target = msgspec.structs.replace(self.target, fields=labels)
        return msgspec.structs.replace(
            self, features=features, target=target, transforms=transforms
        )

    @cached_property
    def column_log(self) -> LogScale | None:
        """The scale of each column of `join_columns`; None if all are linear."""
        widths = [math.prod(field.shape) for field in self.features]
        return join_logs([field.log for field in self.features], widths)

    def with_grids(
        self, grids: StoredGrids | UnsetType, max_values: int = MAX_STORED_COORDINATE
    ) -> InputSpec:
        """Return a copy with the grids of its fields; for a custom step, of all fields."""
        if not grids:
            return self
        names = self.field_names or grids.fields
        return msgspec.structs.replace(self, grids=grids.excerpt(names, max_values))

    def fill_gaps(self, field: FieldSpec, arrays: Arrays) -> NDArray[Any]:
        """Return a field of a batch after `data.forward_fill`, if that applies to it."""
        samples: NDArray[Any] = arrays[field.name]
        if field.imputed_as == "float64":  # like `FieldSpec.impute`, so that all routes agree
            samples = samples.astype(np.float64, copy=False)
        if not (self.fitted.fills_forward and is_cut(field)):
            return samples
        return fill_forward(samples, find_imputed(samples, field.input_fill))

    def join_columns(self, arrays: Arrays) -> tuple[NDArray[np.float64], NDArray[np.bool_]]:
        """Return a batch of vectors as (n, columns) after `data.log`, and what was imputed."""
        parts, masks = [], []
        for field in self.features:
            rows = arrays[field.name].reshape(-1, math.prod(field.shape))
            parts.append(field.to_log(rows))
            masks.append(find_imputed(rows, field.gap_markers))
        return np.concatenate(parts, axis=1, dtype=np.float64), np.concatenate(masks, axis=1)

    @cached_property  # read for every batch
    def shape(self) -> Shape:
        """The shape of one input sample with all fields concatenated, channels last.

        A grayscale image (h, w) gets one channel; a series (t, c) is unchanged. If `apart` is set,
        the shape is the total number of elements.
        """
        if self.apart:
            return (sum(map(math.prod, self.fields.values())),)
        if self.fitted.table:
            return (self.fitted.table.width,)
        return join_shapes([field.model_shape for field in self.features], self.layout)

    @property
    def fields(self) -> FieldShapes:
        """The shapes of the input fields, for a model that takes them separately."""
        shapes = {
            field.name: channel_shape(field.model_shape, self.layout) for field in self.features
        }
        return FieldShapes(shapes, {field.name: field.dtype or "float" for field in self.features})

    def taken_as(self, dtypes: Mapping[str, str]) -> InputSpec:
        """Return a copy whose input fields have `dtypes`. Integer inputs are not normalized."""

        def settle(field: FieldSpec) -> FieldSpec:
            dtype = field.dtype and dtypes.get(field.name, "float")
            field = msgspec.structs.replace(field, dtype=dtype)
            return field.unscaled() if field.is_integer else field

        return msgspec.structs.replace(self, features=tuple(map(settle, self.features)))

    @property
    def gridded_features(self) -> tuple[FieldSpec, ...]:
        """The input fields that are no constant channels."""
        return tuple(field for field in self.features if not field.repeated_over)

    @property
    def has_constants(self) -> bool:
        """Whether a number or a vector is repeated over the grid of the other inputs."""
        return any(field.repeated_over for field in self.features)

    @property
    def has_permutations(self) -> bool:
        """Whether the model gets the axes of some field in an explicit order."""
        return any(field.permutation for field in (*self.features, *self.target.fields))

    @property
    def field_names(self) -> list[str]:
        """The names of all fields that training reads."""
        return list(dict.fromkeys(f.name for f in (*self.features, *self.target.fields)))

    @property
    def opener(self) -> OpenerPlan | None:
        """The function of --open that has read the training files."""
        plan = self.step_data.plan if self.step_data else self.plan
        return plan.opener if plan else None

    def named_as(self, other: InputSpec) -> InputSpec:
        """Return a copy that takes missing class names, columns and metadata from `other`.

        If a field has a single element in both, such as the shapes () and (1,), it also takes its
        shape from `other`.
        """
        target = msgspec.structs.replace(
            self.target,
            class_names=self.target.class_names or other.target.class_names,
            fields=_named_as(self.target.fields, other.target.fields),
        )
        # The weights of a sum follow the normalization, which is compared on its own.
        if target.limits and other.target.limits and target.limits.equals(other.target.limits):
            target = msgspec.structs.replace(target, limits=other.target.limits)
        features = _named_as(self.features, other.features)
        # The options that selected the arrays may differ, as long as the fields are the same.
        plans = [
            plan
            for plan in (self.plan, other.plan)
            if plan and (plan.files or plan.picks or plan.opener)
        ]
        plan = self.plan
        if plans or _without_optional_facts(plan) == _without_optional_facts(other.plan):
            plan = other.plan
        return msgspec.structs.replace(
            self,
            features=features,
            target=target,
            plan=plan,
            tiles=other.tiles,
            grids=other.grids,
            spans_long_steps=other.spans_long_steps,
            step_data=other.step_data,
            target_form=other.target_form,  # it follows the code of the loss
            has_summed_loss=other.has_summed_loss,
            # How the dry run has succeeded may depend on the release and on the micro-batch size.
            interface=other.interface if self.packed == other.packed else self.interface,
        )

    def normalized_as(self, other: InputSpec) -> InputSpec:
        """Return a copy with the normalization of the matching fields of `other`."""
        ours = self.with_transforms(UNSET)
        theirs = other.with_transforms(UNSET)
        target = _normalized_as(ours.target.fields, theirs.target.fields)
        return msgspec.structs.replace(
            ours,
            features=_normalized_as(ours.features, theirs.features),
            target=msgspec.structs.replace(self.target, fields=target),
        ).with_transforms(self.transforms)

    @cached_property
    def missing(self) -> dict[str, Sequence[Any]]:
        """Return the values that replace missing elements, by field; NaN for targets."""
        targets = {field.name: (math.nan,) for field in self.target.fields if field.present < 1}
        return {**targets, **{f.name: f.fill_values for f in self.features if f.missing}}

    @cached_property
    def _missing_codes(self) -> dict[str, NDArray[np.float64]]:
        """The numbers of --missing-value as (codes, columns or 1), for each imputed input."""
        plan = self.plan or OPEN
        found = {}
        for field in self.features:
            names = field.columns or (field.name,)
            columns = [list_missing_codes(plan, name) for name in names] if field.missing else []
            if any(columns):
                found[field.name] = np.array(list(zip_longest(*columns, fillvalue=math.nan)))
        return found

    @cached_property
    def _given_warnings(self) -> set[str]:
        """The warnings about new input so far, which a solver's loop must not repeat."""
        return set()

    @property
    def feature_names(self) -> str:
        """The comma-separated names of the input fields, for messages."""
        return ", ".join(field.name for field in self.features)


def reading_spec(spec: InputSpec) -> InputSpec:
    """Return the spec by which new input is read.

    For a custom step on a stored dataset, it has all features and labels, as a built-in task would.
    """
    if not (trained := spec.step_data):
        return spec
    features = tuple(FieldSpec.of(*item) for item in trained.select("feature").items())
    target = TargetSpec()
    for name, label in trained.select("label").items():  # a table has at most one
        target = TargetSpec((FieldSpec.of(name, label),), label.classes, label.class_names)
    return InputSpec(CUSTOM, features, target, plan=trained.plan, grids=spec.grids)


def _normalized_as(
    fields: tuple[FieldSpec, ...], others: tuple[FieldSpec, ...]
) -> tuple[FieldSpec, ...]:
    known = {(field.name, field.shape, field.columns): field for field in others}
    matches = [known.get((field.name, field.shape, field.columns), field) for field in fields]
    return tuple(
        msgspec.structs.replace(
            field, mean=other.mean, std=other.std, center=other.center, missing=other.missing
        )
        if len(field.mean) == len(other.mean) and bool(field.missing) == bool(other.missing)
        else field
        for field, other in zip(fields, matches, strict=True)
    )


def _without_optional_facts(plan: ReadingPlan | None) -> ReadingPlan | None:
    """Return a plan without the parts in which two datasets of the same samples may differ."""
    if plan is None:
        return None
    columns = {name: msgspec.structs.replace(c, kept=None) for name, c in plan.columns.items()}
    return msgspec.structs.replace(plan, columns=columns, undecoded=False)


def _named_as(
    fields: tuple[FieldSpec, ...], others: tuple[FieldSpec, ...]
) -> tuple[FieldSpec, ...]:
    if len(fields) != len(others):
        return fields
    return tuple(_field_named_as(field, other) for field, other in zip(fields, others, strict=True))


def _field_named_as(field: FieldSpec, other: FieldSpec) -> FieldSpec:
    columns = field.columns if field.columns and other.columns else other.columns
    single = math.prod(field.shape) == math.prod(other.shape) == 1
    shape = other.shape if single else field.shape
    reference = field.reference
    if other.reference:  # later releases record more metadata for the same data
        reference = {**other.reference, **(field.reference or {})}
    newer = "axis_names", "levels", "imputed_as", "sentinel_limits", "complete"
    field = msgspec.structs.replace(field, **{key: getattr(other, key) for key in newer})
    field = msgspec.structs.replace(field, units=field.units or other.units)
    return msgspec.structs.replace(field, columns=columns, shape=shape, reference=reference)


def as_grid(field: Field) -> Field:
    """Return the field that a model of maps sees, whose time steps and levels are channels."""
    axes = FieldAxes.of_map(field)
    if not axes.names:
        return field
    shape, statistics = axes.model_shape, field.statistics
    if statistics is not None:
        repeats = 0 if axes.names[-1] in MAP_AXES else shape[-1] // field.shape[-1]
        means, stds = (v * repeats for v in (statistics.channel_means, statistics.channel_stds))
        statistics = statistics.with_checksum(statistics.mean, statistics.std, means, stds)
    return msgspec.structs.replace(field, shape=shape, statistics=statistics, axis_names=UNSET)


def join_shapes(shapes: list[Shape], layout: str) -> Shape:
    """Return the shape of fields that are concatenated along their channels.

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
            remedy="select fields of the same size, or a single field; name the axes of a "
            "vector that is as long as the grid",
        )
    return (*whole[0][:-1], sum(shape[-1] for shape in whole))


def normalization(field: Field, layout: str, *, channels: bool = True) -> tuple[Numbers, Numbers]:
    """Return the means and standard deviations that normalize a field; 0 and 1 if it has none.

    A standard deviation of 0 is replaced by 1.

    Args:
        field: The field from the manifest of its dataset.
        layout: Whether a 2-D field is an "image", whose columns are not channels, or a "series".
        channels: Return per-channel statistics if the dataset has them.
    """
    statistics = field.statistics
    if statistics is None:
        return (0.0,), (1.0,)
    mean: Numbers = (statistics.mean,)
    std: Numbers = (statistics.std,)
    gray = len(field.shape) == 2 and layout == "image"
    if channels and statistics.channel_means and not gray:
        mean, std = statistics.channel_means, statistics.channel_stds
    return mean, tuple(value or 1.0 for value in std)
