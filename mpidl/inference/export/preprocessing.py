"""Describes the parts of a trained model that are outside its network."""

from __future__ import annotations

import json
from collections.abc import Sequence

import msgspec
import numpy as np

from mpidl.errors import ConfigError
from mpidl.inference.predict import Predictor
from mpidl.task import FieldSpec
from mpidl.task.columns import describe_columns
from mpidl.task.limits import LIMITS
from mpidl.task.log_scale import FORMULA
from mpidl.task.transforms import InputTransforms

Description = dict[str, object]


def _is_scaled(fields: Sequence[FieldSpec]) -> bool:
    return any(any(field.mean) or set(field.std) != {1.0} for field in fields)


def list_outer_parts(predictor: Predictor) -> list[str]:
    """Name what the network alone lacks; nothing if it is the whole model."""
    spec = predictor.spec
    if predictor.is_custom:
        return []
    parts = []
    if _is_scaled(spec.features) and not predictor.model.takes_ids:
        parts.append("the normalization of the inputs")
    if any(field.missing for field in spec.features):
        parts.append("the imputation of missing values")
    if any(field.axes for field in (*spec.features, *spec.target.fields)):
        parts.append("the arrangement of the axes")
    if spec.has_constants:
        parts.append("the constant channels")
    if _is_scaled(spec.target.fields):
        parts.append("the scale of the targets")
    if spec.tiles:
        parts.append("data.tile")
    if spec.target.limits:
        parts.append(LIMITS)
    return [*parts, *spec.fitted.settings]


def describe_preprocessing(predictor: Predictor) -> dict[str, str]:
    """Return the metadata entries of a safetensors file; see docs/reference/export.md."""
    if predictor.is_custom:
        return {}
    spec = predictor.spec
    inputs = spec.features
    if predictor.model.takes_ids:
        inputs = tuple(field.unscaled() for field in inputs)
    has_statistics = not predictor.config.privacy.is_on  # they have no noise
    description = {
        "task": spec.task,
        "layout": spec.layout,
        "inputs": [_describe_field(field, has_statistics) for field in inputs],
        "targets": [_describe_field(field, has_statistics) for field in spec.target.fields],
        "class_names": spec.target.class_names,
        "tiles": msgspec.to_builtins(spec.tiles or None),
        "transforms": _describe_transforms(spec.fitted),
        **describe_columns(spec),
    }
    if spec.target.limits:
        description["limits"] = msgspec.to_builtins(spec.target.limits)
    if spec.grids:
        description["grids"] = msgspec.to_builtins(spec.grids)
    return {"preprocessing": json.dumps(description)}


def _describe_field(field: FieldSpec, has_statistics: bool) -> Description:
    description: Description = {
        "name": field.name,
        "shape": field.shape,
        "units": field.units,
        "columns": field.columns,
        "axes": field.axes or (),
        "axis_order": [int(axis) for axis in field.order],
        "arranged_shape": field.model_shape,
    }
    if has_statistics:
        # With a single standard deviation, `Scale` has used only the first mean.
        description["mean"] = field.mean[: len(field.std)]
        description["std"] = field.std
        description["missing"] = [value for value in field.missing if np.isfinite(value)]
        if field.complete:
            description["complete"] = field.complete
    if field.log:
        description["log"] = msgspec.to_builtins(field.log) | {"formula": FORMULA}
    return description


def _describe_transforms(transforms: InputTransforms) -> Description:
    description: Description = {"settings": transforms.settings}
    if transforms.table:
        description["table"] = msgspec.to_builtins(transforms.table)
    if skip := transforms.skip:
        arrays = {name: packed.values.tolist() for name, packed in skip.arrays.items()}
        description["skip"] = arrays | {"spread": skip.spread}
    return description


def refuse_private_statistics(predictor: Predictor) -> None:
    """Raise ConfigError if a private run's whole model has statistics of its data."""
    spec, config = predictor.spec, predictor.config
    if not config.privacy.is_on:
        return
    is_given = config.data.mean is not None and config.data.std is not None
    of_inputs = not (is_given or predictor.model.takes_ids) and _is_scaled(spec.features)
    is_imputed = any(field.missing for field in spec.features)
    if of_inputs or is_imputed or _is_scaled(spec.target.fields) or spec.fitted.settings:
        raise ConfigError(
            "the export would hold statistics of the private data, such as means, without noise",
            option="--public-names",
            remedy="export a .safetensors file, which omits them; or, if they and the names of "
            "categories and classes are public knowledge, add --public-names",
        )
