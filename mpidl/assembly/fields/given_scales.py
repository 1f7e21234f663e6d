"""Reads `data.mean` and `data.std`, and gives a variable one scale as input and as target."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import numpy as np
from msgspec.structs import replace

from mpidl.base.log import logger
from mpidl.config import DataConfig
from mpidl.data.schema.axes import PAST, FieldAxes, channel_shape
from mpidl.data.schema.field import MAX_CHANNELS
from mpidl.errors import ConfigError
from mpidl.task.spec import FieldSpec, InputSpec, Numbers
from mpidl.task.variables import find_past

Key = Literal["mean", "std"]
KEYS: tuple[Key, ...] = ("mean", "std")


def read_given(
    data: DataConfig, key: Key, field: FieldSpec, channels: int, axes: FieldAxes | None
) -> Numbers | None:
    """Return a field's value of a setting for all channels or for each; None if it has none."""
    value = getattr(data, key)
    if isinstance(value, Mapping):
        value = next((value[name] for name in _names_of(field) if name in value), None)
    if value is None:
        return None
    if isinstance(value, str):
        value = _read_file(Path(value), key)
    values: Numbers = value if isinstance(value, tuple) else (value,)
    levels = math.prod(axes.level_shape) if axes else channels
    if len(values) in (1, channels):
        return values
    if axes and len(values) == levels:
        return axes.per_channel(values)
    steps = f" ({levels} at each time step)" if levels != channels else ""
    raise ConfigError(
        f"data.{key} has {len(values)} values, but {field.name!r} has {channels} channel(s){steps}",
        setting=f"data.{key}",
        remedy=f"give one value, or one for each channel; for several fields, write data.{key} = "
        "{NAME = VALUES, ...}",
    )


def _names_of(field: FieldSpec) -> list[str]:
    """Return the field's name, and for the past of a variable also the name of that variable."""
    past = (field.reference or {}).get(PAST)
    return [field.name, str(past)] if past else [field.name]


def _read_file(path: Path, key: Key) -> Numbers:
    setting = f"data.{key}"
    array = read_small_array(path, setting, MAX_CHANNELS)
    if sum(size > 1 for size in array.shape) > 1:
        what = f"{path} must have one value for each channel, but has the shape {array.shape}"
        raise ConfigError(what, setting=setting, remedy="average its other axes")
    if key == "std" and array.min() <= 0:
        what, remedy = (
            f"{path} must be positive, but has {array.min():g}",
            "use 1 for a constant channel",
        )
        raise ConfigError(what, setting=setting, remedy=remedy)
    return tuple(array.ravel().tolist())


def read_small_array(path: Path, setting: str, max_values: int) -> np.ndarray:
    """Return the finite numbers of the .npy file that a setting names, as float64."""
    remedy = "name a file that numpy.save has written"
    try:
        array = np.lib.format.open_memmap(path, "r")  # never unpickles
    except (OSError, ValueError, EOFError) as error:
        what = f"{path} is no readable .npy file: {getattr(error, 'strerror', None) or error}"
        raise ConfigError(what, setting=setting, remedy=remedy) from None
    if array.dtype.kind not in "biuf" or not 0 < array.size <= max_values:
        what = f"{path} must hold 1 to {max_values:,} numbers, not {array.dtype} of {array.shape}"
        raise ConfigError(what, setting=setting, remedy=remedy)
    if not np.isfinite(array).all():
        raise ConfigError(f"{path} holds NaN or infinities", setting=setting, remedy="fill them")
    return np.array(array, np.float64)


def scale_targets(spec: InputSpec, data: DataConfig, *, are_normalized: bool) -> InputSpec:
    """Return `spec` with the scales that the settings give its targets.

    Raises:
        ConfigError: A table of `data.mean` or `data.std` names a field that it cannot apply to.
    """
    labels = spec.target.fields if are_normalized else ()
    known = [name for field in (*spec.features, *labels) for name in _names_of(field)]
    for key in KEYS:
        table = getattr(data, key)
        if isinstance(table, Mapping) and (unknown := [n for n in table if n not in known]):
            raise ConfigError(
                f"data.{key} names {unknown[0]!r}, which is no normalized input or target",
                setting=f"data.{key}",
                remedy=f"choose from {', '.join(dict.fromkeys(known))}",
            )
    if not labels:
        return spec
    scaled = tuple(_scale_target(spec, label, data) for label in labels)
    return replace(spec, target=replace(spec.target, fields=scaled))


def _scale_target(spec: InputSpec, label: FieldSpec, data: DataConfig) -> FieldSpec:
    channels = channel_shape(label.model_shape, spec.layout)[-1]
    shared = _scales_of_past(spec, label, channels)
    scaled = label
    if shared and data.share_scales:
        scaled = replace(label, mean=shared[0], std=shared[1])
    for key in KEYS:
        if isinstance(getattr(data, key), Mapping):
            axes = label.arrangement if label.axes else None
            given = read_given(data, key, label, channels, axes)
            scaled = replace(scaled, **{key: given or getattr(scaled, key)})
    is_given = data.mean is not None or data.std is not None
    if is_given and scaled == label and data.share_scales is not False and find_past(spec, label):
        remedy = "data.share_scales = true" if shared else "data.mean = {NAME = VALUES, ...}"
        if shared != (label.mean, label.std):
            logger.info(
                f"data.mean and data.std apply to the past of {label.name!r}, but the target keeps "
                f"the dataset's scale; {remedy} gives both the same"
            )
    return scaled


def _scales_of_past(
    spec: InputSpec, label: FieldSpec, channels: int
) -> tuple[Numbers, Numbers] | None:
    """Return the mean and std that a label has in the inputs, if they fit its channels."""
    past = find_past(spec, label)
    if past is None:
        return None
    feature, columns = past
    scales = []
    for values in (feature.mean, feature.std):
        if len(set(values)) == 1:
            scales.append(values[:1])
        elif isinstance(columns, list):
            scales.append(tuple(values[column] for column in columns))
        elif len(values) == channels or (feature.axes and len(values) % channels == 0):
            scales.append(values[-channels:])  # of the last time step
        else:
            return None
    return scales[0], scales[1]
