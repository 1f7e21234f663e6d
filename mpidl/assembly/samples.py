"""Reads a few training samples for the test passes of a PyTorch module, and for comparisons."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import numpy as np

from mpidl.adapter.verify.compare import count_samples
from mpidl.assembly.inputs import Inputs, Scale
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.config import Config
from mpidl.data.admission import readers_of
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.axes import channel_shape
from mpidl.data.schema.field import Arrays
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.models.weights.module import find_converted
from mpidl.nn import Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.layers.skip_path import network_inputs
from mpidl.nn.module_interface import SINGLE_INPUT, HostBatch, TrialSamples
from mpidl.task import FieldSpec, Task

TRIAL_SAMPLES = 16


def offer_samples(reader: Reader | Mixture, task: Task, config: Config) -> TrialSamples | None:
    """Return access to samples from all over a dataset. Collective if reading is.

    They are read only if a module needs them, and are never saved.
    """
    # With differential privacy, nothing may depend on the samples without noise.
    if config.privacy.is_on:
        return None
    spec = task.spec

    @cache
    def read_features() -> list[np.ndarray]:
        elements = sum(math.prod(field.shape) for field in spec.features)
        count = min(count_samples(len(reader), elements), TRIAL_SAMPLES)
        rows = np.linspace(0, len(reader) - 1, count).astype(np.int64)
        pieces = [(row, row + 1) for row in rows.tolist()]
        try:
            arrays = {n: a for n, a in reader.read(pieces).items() if n in spec.field_names}
            check_values(reader, arrays, pieces, missing=task.missing_in(reader.manifest.fields))
        except DataError:  # training reports it, if it needs these samples
            return []
        if not all(isinstance(array, np.ndarray) for array in arrays.values()):
            return []
        return task.features(draw_first_step(task, arrays, rows))

    readers = readers_of(reader)
    is_custom = bool(config.data.custom_splits or config.data.source)
    if not is_custom and any(each._is_collective for each in readers):
        read_features()  # later, a module may fail on some ranks only
    fields = task.input_fields  # with their normalization, which the built model may remove
    return TrialSamples(
        task.input_shape, lambda dtypes: _convert(read_features(), fields, task, dtypes), is_custom
    )


def draw_first_step(task: Task, arrays: Arrays, rows: np.ndarray) -> Arrays:
    """Return the part of each sample that a first step trains on, such as a trajectory's window."""
    epoch = step = seed = 0
    return task.draw(arrays, rows, (epoch, step), seed)


def _convert(
    features: list[np.ndarray], fields: Sequence[FieldSpec], task: Task, dtypes: Mapping[str, str]
) -> HostBatch | None:
    """Return what `Inputs` will give a module with these dtypes; None if the values do not fit."""
    if not features:
        return None
    spec = task.spec
    takes_separate_fields = spec.apart  # otherwise they are joined along the channels
    parts = []
    for field, values in zip(fields, features, strict=True):
        if takes_separate_fields or len(fields) > 1:
            shape = (len(values), *channel_shape(values.shape[1:], spec.layout))
        else:
            shape = task.batch_shape(features)
        dtype = dtypes[field.name if takes_separate_fields else SINGLE_INPUT]
        part = _convert_field(values.reshape(shape), field, dtype)
        if part is None:
            return None
        parts.append(part)
    if takes_separate_fields:
        return FieldBatch(dict(zip(spec.fields, parts, strict=True)))
    return np.concatenate(parts, axis=-1)[..., : task.input_shape[-1]]


def _convert_field(values: np.ndarray, field: FieldSpec, dtype: str) -> np.ndarray | None:
    """Return normalized floats, or unscaled integers if `dtype` needs them; None for fractions."""
    if dtype in ("int64", "bool"):
        integers = values.astype(np.int64)
        return None if (integers != values).any() else integers
    normalized = np.empty(values.shape, np.float64)
    Scale(field.mean, field.std, NumpyOps()).apply(values, normalized)
    return normalized


def read_first_inputs(reader: Reader | Mixture, task: Task, model: Model) -> Any:
    """Return the dataset's first samples as normalized model inputs. Collective if reading is."""
    pieces = [(0, count_samples(len(reader), math.prod(task.input_shape)))]
    arrays = reader.read(pieces)
    check_values(reader, arrays, pieces, missing=task.missing_in(reader.manifest.fields))
    return to_layer_inputs(arrays, task, model)


def to_layer_inputs(arrays: Arrays, task: Task, model: Model) -> HostBatch:
    """Return a copy of what the model's first layer gets for these stored samples."""
    x = Inputs(task, model).features(arrays)
    if isinstance(x, FieldBatch):
        return FieldBatch({name: np.array(model.ops.to_host(a)) for name, a in x.arrays.items()})
    # A rollout appends the forcings of later steps, which are not inputs of the model.
    x = network_inputs(task.with_skip(model), x[..., : task.input_shape[-1]])
    return np.array(model.ops.to_host(x))


def verify_conversion(reader: Reader | Mixture, task: Task, model: Model) -> None:
    """Check that a model converted from a PyTorch module gives the module's outputs.

    Raises:
        ConfigError: They differ.
    """
    converted = find_converted(model)
    if converted is not None and converted.verify is not None:
        converted.verify(read_first_inputs(reader, task, model))
