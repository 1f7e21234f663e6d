"""Finds the inputs and outputs that a user's module publishes in its metadata."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from msgspec import UNSET

from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import MpidlError
from mpidl.inference.predict import Predictor
from mpidl.serving.protocol.messages import Load, TensorBatch
from mpidl.serving.protocol.tensors import BYTES, NAMES, TensorOrigin, TensorSpec, name_datatype
from mpidl.serving.workers.modules import ModuleModel
from mpidl.serving.workers.records import Fields

Specs = tuple[TensorSpec, ...]
# Sizes of the batch axis and of variable axes in two trial passes. An axis of an output is
# variable if it differs between them.
TRIALS = ((2, 4), (3, 8))


class _ObservedFields(dict[str, Any]):
    """A batch that records which of its fields are used. Its copies share the record."""

    def __init__(self, used: set[str]) -> None:
        super().__init__()
        self._used = used

    def __getitem__(self, name: str) -> Any:
        self._used.add(name)
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        self._used.add(name)
        return super().get(name, default)


def find_tensors(model: ModuleModel, load: Load) -> tuple[Specs, Specs, TensorOrigin]:
    """Return a module's inputs, its outputs if they are known, and the source of the inputs."""
    if load.declared_inputs:
        outputs = load.declared_outputs or _find_outputs(model, load, load.declared_inputs)
        return load.declared_inputs, outputs, "declaration"
    fields = _read_trained_fields(model.predictor) if model.has_batch_axis else ()
    used: set[str] = set()
    if fields and (outputs := _find_outputs(model, load, fields, used)):
        inputs = tuple(spec for spec in fields if spec.name in used)
        # A module may also read fields by iterating over its batch.
        if not inputs or _find_outputs(model, load, inputs) != outputs:
            inputs = fields
        return inputs, load.declared_outputs or outputs, "run"
    # The protocol cannot express an unknown dtype or number of axes.
    shape = (-1,) if model.has_batch_axis else (-1, -1)
    names = model.predictor.loaded.runner.required_arguments
    inputs = tuple(TensorSpec(name, "FP32", shape) for name in names)
    return inputs, load.declared_outputs, "signature"


def _read_trained_fields(predictor: Predictor) -> Specs:
    """Return the tensors of a training batch, if the run's stored dataset can still be read."""
    data = predictor.config.data
    if not predictor.has_run or not data.folders:
        return ()
    try:
        fields = load_manifest(data.folders[0]).fields
    except (MpidlError, OSError):
        return ()
    is_ragged = any(field.axes and field.encoded != "text" for field in fields.values())
    if is_ragged and data.ragged == "concatenate" and not data.collate:
        return ()  # the first axes of its tensors differ
    return tuple(
        spec
        for name, field in fields.items()
        for spec in _describe_field(name, field, is_padded=not data.collate)
    )


def _describe_field(name: str, field: Field, *, is_padded: bool) -> Iterator[TensorSpec]:
    if field.encoded == "text":
        yield TensorSpec(name, BYTES, ())
        return
    datatype = "BOOL" if field.encoded == "bool" else NAMES.get(np.dtype(field.dtype), "FP32")
    shape = tuple(-1 if axis in field.axes else size for axis, size in enumerate(field.shape))
    yield TensorSpec(name, datatype, shape)
    if field.ragged is not UNSET and is_padded:
        count = len(field.axes)
        yield TensorSpec(f"{name}_lengths", "INT64", (count,) if count > 1 else ())
        yield TensorSpec(f"{name}_mask", "BOOL", (-1,) * count)


def _find_outputs(
    model: ModuleModel, load: Load, inputs: Sequence[TensorSpec], used: set[str] | None = None
) -> Specs:
    """Return the outputs for trial inputs of ones; none if the module fails on those.

    Args:
        used: Receives the names of the inputs that the module reads.
    """
    trials: list[dict[str, Any]] = []
    for rows, size in TRIALS:
        rows = min(rows, load.max_batch_size)
        tensors = {spec.name: _fill(spec, rows, size) for spec in inputs}
        fields: Fields | None = None if used is None else _ObservedFields(used)
        try:
            (outputs,) = model.compute(TensorBatch(tensors, [rows or 1]), fields)
        except MpidlError:
            return ()
        trials.append({name: np.asarray(values) for name, values in outputs.items()})
    first, second = trials
    if first.keys() != second.keys():
        return ()
    specs = []
    for name, array in first.items():
        if array.ndim != second[name].ndim or array.dtype.kind == "c":
            return ()
        pairs = zip(array.shape, second[name].shape, strict=True)
        shape = tuple(size if size == other else -1 for size, other in pairs)
        specs.append(TensorSpec(name, name_datatype(array), shape[model.has_batch_axis :]))
    return tuple(specs)


def _fill(spec: TensorSpec, rows: int, size: int) -> Any:
    """Return a trial input; `rows` is 0 if there is no batch axis."""
    shape = [size if length < 0 else length for length in spec.shape]
    shape = [rows, *shape] if rows else shape
    if spec.datatype == BYTES:
        return np.atleast_1d(np.full(shape, b"a")).tolist()
    return np.ones(shape, spec.dtype)
