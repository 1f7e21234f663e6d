"""Matches named fields with the input and the output of a hand-built model.

The model's shapes decide where the channels of a field are. For inputs (16, 16, 3), the fields
(16, 16) and (16, 16, 2) are one and two channels; for inputs (16, 16), a field (16, 16) has 16.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np
from msgspec.structs import replace
from numpy.typing import ArrayLike

from mpidl.data.schema.axes import FieldAxes
from mpidl.data.schema.field import Field
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn import Model, PerField
from mpidl.nn.losses.base import squeeze
from mpidl.nn.specs import Shape
from mpidl.task import FieldSpec, InputSpec
from mpidl.task.constants import is_uniform, repeat_over
from mpidl.task.spec import TargetSpec, normalization

# A field name, or the mean and std of each field by name. None leaves a field unchanged.
FieldScales = str | Mapping[str, tuple[ArrayLike, ArrayLike] | None]
WHERE = "Normalization"


def list_branches(model: Model) -> dict[str, Shape]:
    """Return the fields of a model that begins with `PerField`; otherwise nothing."""
    first = next(iter(model.layers), None)
    if not isinstance(first, PerField):
        return {}
    return dict(zip(dict(first.parts), map(tuple, first.input_shapes(())), strict=True))


def _arrange(spec: FieldSpec, shape: Shape) -> FieldSpec:
    """Return a field with the axes that make it some channels of samples of `shape`."""
    count = len(spec.shape)
    if spec.shape[:-1] == shape[:-1] or not shape:
        return spec
    if spec.shape == shape[:-1]:
        return replace(spec, axes=("other",) * count, permutation=tuple(range(count)))
    if len(shape) == 1:  # flattened
        return replace(spec, axes=("channel",) * count)
    raise ShapeError(
        f"{spec.name!r} has the shape {spec.shape}, which does not fit the model's {shape}",
        where=WHERE,
        column=spec.name,
        remedy="select other fields with inputs= and targets=, or store them channels last",
    )


def _count_channels(spec: FieldSpec) -> int:
    return math.prod(spec.model_shape[-1:])


def read_dataset_field(name: str, field: Field, shape: Shape) -> FieldSpec:
    """Return a dataset's field with its statistics, as channels of samples of `shape`."""
    spec = FieldSpec.of(name, field)
    named = FieldAxes(field.shape, field.axis_names or ())
    if named.order != tuple(range(len(field.shape))) and named.space == shape[:-1]:
        spec = replace(spec, axes=named.names, permutation=named.order)
    else:
        spec = _arrange(spec, shape)
    if field.classes is not None:
        return spec
    has_channels = not spec.axes or (len(shape) == 1 and len(field.shape) > 2)
    mean, std = normalization(field, "series", channels=has_channels)
    if len(mean) > 1:
        repeats = _count_channels(spec) // len(mean)
        mean *= repeats
        std *= repeats
    if spec.permutation and len(spec.missing) > 1:  # these follow the last stored axis
        spec = replace(spec, missing=mean)
    return replace(spec, mean=mean, std=std)


def read_constant_field(name: str, field: Field, shape: Shape) -> FieldSpec | None:
    """Return a dataset's number or vector as constant channels; None if it is on the grid."""
    space = shape[:-1]
    named = FieldAxes(field.shape, field.axis_names or ())
    is_on_grid = space in (field.shape, field.shape[:-1], named.space)
    if not space or is_on_grid or not is_uniform(field):
        return None
    return repeat_over(FieldSpec.of(name, field, *normalization(field, "series")), space)


def _read_scales(name: str, scales: tuple[ArrayLike, ArrayLike] | None) -> list[np.ndarray]:
    try:
        mean, std = (0.0, 1.0) if scales is None else scales
        pair = list(np.broadcast_arrays(np.asarray(mean, float), np.asarray(std, float)))
    except (TypeError, ValueError):
        problem = "a pair (mean, std) of numbers or NumPy arrays"
    else:
        if math.prod(pair[0].shape[:-1]) != 1:
            problem = "one mean and std, or one for each channel"
        elif not (np.isfinite(pair).all() and (pair[1] > 0).all()):
            problem = "finite, with a positive std"
        else:
            return pair
    raise ConfigError(
        f"the normalization of {name!r} must be {problem}",
        where=WHERE,
        column=name,
        remedy="reduce over all axes but the last, and use std=1 for a constant channel",
    )


def read_given_fields(
    given: FieldScales, shape: Shape, branches: Mapping[str, Shape], constants: Collection[str] = ()
) -> list[FieldSpec]:
    """Return the fields that a user has described by their mean and std."""
    scales = {given: None} if isinstance(given, str) else given
    if not (isinstance(scales, Mapping) and scales):
        what = "inputs and targets must be a field name, or a dict by field name"
        raise ConfigError(what, where=WHERE, remedy='write inputs={"x": (mean, std)}')
    if constants and (branches or len(shape) < 2 or not {*constants} < {*scales}):
        what = f"constants must be some of the inputs of a model of one grid, got {list(constants)}"
        raise ConfigError(what, where=WHERE, option="constants", remedy="list only the parameters")
    specs = []
    for name in scales:
        mean, std = _read_scales(name, scales[name])
        spec = FieldSpec(name, shape, tuple(mean.ravel().tolist()), tuple(std.ravel().tolist()))
        if name in branches:
            spec = replace(spec, shape=branches[name])
        elif name in constants:
            spec = repeat_over(replace(spec, shape=mean.shape[-1:]), shape[:-1])
        elif len(scales) > 1:
            spec = _arrange(replace(spec, shape=(*shape[:-1], *mean.shape[-1:])), shape)
        if mean.size not in (1, _count_channels(spec)):
            what = f"{name!r} has {_count_channels(spec)} channel(s), but {mean.size} means"
            raise ShapeError(what, where=WHERE, column=name, remedy="give one, or one per channel")
        specs.append(replace(spec, shape=tuple(map(int, spec.shape))))
    return specs


def _check_channels(fields: Sequence[FieldSpec], shape: Shape, side: str) -> None:
    if sum(map(_count_channels, fields)) != math.prod(shape[-1:]):
        listed = ", ".join(f"{field.name} {field.shape}" for field in fields) or "none"
        raise ShapeError(
            f"the {side} ({listed}) must together have the model's shape {shape}",
            where=WHERE,
            option=side,
            remedy=f"list the fields in {side}=, in the order of the model's channels",
        )


def join_fields(
    model: Model, inputs: Sequence[FieldSpec], targets: Sequence[FieldSpec]
) -> InputSpec:
    """Return the specification of a regression from `inputs` to `targets`."""
    branches = list_branches(model)
    by_name = {field.name: field for field in inputs}
    is_apart = by_name.keys() == branches.keys() and bool(branches)
    if is_apart:
        inputs = [replace(by_name[name], dtype="float") for name in branches]
        for field in inputs:
            _check_channels([field], branches[field.name], "inputs")
    else:
        _check_channels(inputs, model.input_shape, "inputs")
        # Only in this form does a single scalar get a channel axis.
        is_apart = model.input_shape == (1,) and not inputs[0].shape and not model.takes_ids
    if model.takes_ids:
        if len(inputs) > 1:
            what = "a model that begins with an embedding takes one field"
            raise ShapeError(what, where=WHERE, remedy="begin the model with PerField")
        inputs = [inputs[0].unscaled()]
    _check_channels(targets, model.output_shape, "targets")
    shape = targets[0].model_shape if len(targets) == 1 else tuple(map(int, model.output_shape))
    target = TargetSpec(tuple(targets), shape=shape)
    spec = InputSpec("regression", tuple(inputs), target, "series", is_apart)
    return spec.taken_as(model.field_dtypes)


def holds_classes(field: Field, output_shape: Shape) -> bool:
    """Return whether a label has one class for each row of logits."""
    has_logits = math.prod(output_shape[-1:]) > 1
    return bool(field.classes) and has_logits and squeeze(field.shape) == squeeze(output_shape[:-1])


def with_classes(
    spec: InputSpec, label: FieldSpec, output_shape: Shape, names: tuple[str, ...] | None = None
) -> InputSpec:
    """Return `spec` for a model whose outputs are the logits of `label`."""
    task = "classification" if len(output_shape) == 1 else "segmentation"
    return replace(spec, task=task, target=TargetSpec((label,), int(output_shape[-1]), names))
