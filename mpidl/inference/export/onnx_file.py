"""Exports an ONNX model that maps raw samples to predictions."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import numpy as np

import mpidl
from mpidl.base.extras import load_extra
from mpidl.base.files import writing
from mpidl.base.log import logger
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import ConfigError, DataError
from mpidl.inference.custom.refusal import custom_step_error
from mpidl.inference.export.formats import AUTO, DTYPES, Exporter
from mpidl.inference.export.graph import ACTIVITY, OPSET, OnnxGraph, Value
from mpidl.inference.export.grid import resize_grid
from mpidl.inference.export.layers import convert
from mpidl.inference.export.probes import read_real_samples
from mpidl.inference.export.ranges import UNKNOWN_RANGE, read_training_range
from mpidl.inference.export.tasks import (
    RAW,
    check_onnx_task,
    convert_inputs,
    convert_predictions,
    input_name,
    join_rows,
)
from mpidl.inference.export.transforms import convert_skip
from mpidl.inference.export.verify import choose_examples, verify_program
from mpidl.inference.predict import Predictor
from mpidl.nn import Model
from mpidl.storage import write_output
from mpidl.task import Task
from mpidl.task.columns import describe_columns

NONE: Mapping[str, str] = {}
IR_VERSION = 9  # the IR version that matches OPSET
MAX_BYTES = (2 << 30) - (16 << 20)  # a protobuf message cannot be larger than 2 GiB


class Onnx(Exporter):
    """Exports the model together with its input normalization and the task's postprocessing."""

    _grid: tuple[int, ...] = ()

    def set_grid(self, grid: tuple[int, ...]) -> None:
        self._grid = grid

    def check(self) -> None:
        super().check()
        self._reject_tensor_names()
        load_extra("onnx", ACTIVITY)

    def write(self, predictor: Predictor) -> str:
        if predictor.is_custom:
            raise custom_step_error("export", predictor.loaded, self.path)
        if predictor.meta.quantized is not None:
            raise ConfigError(
                "a quantized model cannot be exported to ONNX",
                file=predictor.path,
                remedy="export the original, unquantized run, and quantize the ONNX model",
            )
        if self._grid:
            resize_grid(predictor.loaded, self._grid)
        fields = _stored_fields(predictor.config.data.folders)
        names = [field.name for field in predictor.spec.features]
        ids = predictor.model.takes_ids
        real = "float64" if predictor.model.runtime.precision == "float64" else "float32"
        dtypes = {
            field.name: self._dtype(fields.get(field.name), real, ids=ids or field.is_integer)
            for field in predictor.task.spec.features
        }
        samples = read_real_samples(predictor, self.samples)
        program = build_program(predictor.model, predictor.task, dtypes, samples)
        units = {name: field.units for name, field in fields.items() if field.units}
        about = {"model": predictor.title, "checkpoint": predictor.digest}
        about |= read_training_range(predictor).to_metadata()
        describe(program, predictor.task, about, units)
        with writing(self.path):
            write_output(self.path, program.SerializeToString())
        inputs = [f"{input_name(name, predictor.task)} ({dtypes[name]})" for name in names]
        outputs = [output.name for output in program.graph.output]
        return f"opset {OPSET}, from {', '.join(inputs)} to {', '.join(outputs)}"

    def _dtype(self, field: Field | None, real: str, *, ids: bool) -> str:
        """Return an input's dtype: the requested dtype, else the dtype of the training data."""
        if self.input_dtype != AUTO:
            return self.input_dtype
        if field is not None and field.dtype in DTYPES:
            return field.dtype
        return "int64" if ids else real


def _stored_fields(folders: tuple[str, ...]) -> Mapping[str, Field]:
    """Return the fields of the training data, or an empty dict if it is unavailable."""
    try:
        return load_manifest(folders[0]).fields
    except DataError:
        return {}


def build_program(
    model: Model, task: Task, dtypes: Mapping[str, str], samples: Arrays | None = None
) -> Any:
    """Convert a model with its pre- and postprocessing to a verified `onnx.ModelProto`.

    Args:
        dtypes: Dtype of each input, by field name.
        samples: Real samples on which the ONNX outputs are compared with the model's, by field
            name. Generated inputs are always compared too.

    Raises:
        ConfigError: A layer, the task or the dtypes cannot be exported, the model is too large, or
            the outputs differ.
    """
    onnx = load_extra("onnx", ACTIVITY)
    _check_dtypes(dtypes, ids=model.takes_ids)
    if model.parameters.count * 4 > MAX_BYTES:
        raise _too_large(model.parameters.count * 4)
    check_onnx_task(task)
    graph = OnnxGraph()
    graph.examples = choose_examples(model, task, dtypes, samples)
    if model.runtime.precision == "float64":  # ONNX Runtime lacks many float64 operators
        graph.data_dtype = np.float64
        if task.spec.fitted.skip:
            graph.normalized_dtype = np.float64
        logger.notice("the ONNX model normalizes in float64, but its layers compute in float32")
    x = convert_inputs(graph, task, dtypes, ids=model.takes_ids)
    if x.fields and not model.layers[0].field_shapes:
        x = join_rows(graph, x)

    def network(x: Value) -> Value:
        if graph.normalized_dtype is not np.float32:
            x = graph.as_dtype(x, np.float32)
        for layer in model.layers:
            x = convert(graph, layer, x)
        return x

    skip = task.spec.fitted.skip
    x = network(x) if skip is None else convert_skip(graph, x, skip, network)
    for name, (value, dtype) in convert_predictions(graph, task, x).items():
        graph.output(name, value, dtype)
    graph.output(RAW, graph.as_dtype(x, np.float32), np.float32)
    if graph.bytes > MAX_BYTES:
        raise _too_large(graph.bytes)
    program = onnx.helper.make_model(
        graph.finish("mpidl"),
        opset_imports=[onnx.helper.make_opsetid("", OPSET)],
        ir_version=IR_VERSION,
        producer_name="mpidl",
        producer_version=mpidl.__version__,
    )
    onnx.checker.check_model(program, full_check=True)
    verify_program(program, model, task, dtypes, samples)
    return program


def _too_large(size: int) -> ConfigError:
    return ConfigError(
        f"an ONNX file holds at most 2 GiB, but the constants of this model have "
        f"{size / 2**30:.1f} GiB",
        where="export",
        remedy="export the parameters to a .safetensors file",
    )


def _check_dtypes(dtypes: Mapping[str, str], *, ids: bool) -> None:
    """Reject non-integer input dtypes for a model that takes token IDs."""
    for name, dtype in dtypes.items():
        if ids and np.dtype(dtype).kind not in "iu":
            raise ConfigError(
                f"{name!r} holds tokens and must have an integer dtype, got {dtype}",
                column=name,
                option="--input-dtype",
                remedy="choose int64",
            )


def describe(
    program: Any, task: Task, about: Mapping[str, str], units: Mapping[str, str] = NONE
) -> None:
    """Write the task, fields, columns, class names and units into an ONNX model's metadata.

    Args:
        program: An `onnx.ModelProto`; its `metadata_props` are set.
        about: Additional metadata entries.
        units: Units of the fields that have some, by name.
    """
    spec = task.spec
    target = spec.target
    entries = {
        "task": spec.task,
        "inputs": json.dumps([field.name for field in spec.features]),
        "targets": json.dumps([field.name for field in target.fields]),
        **UNKNOWN_RANGE.to_metadata(),
        **about,
    }
    entries |= {side: json.dumps(columns) for side, columns in describe_columns(spec).items()}
    if target.class_names:
        entries["class_names"] = json.dumps(target.class_names)
    used = {field.name: units[field.name] for field in (*spec.features, *target.fields)
            if field.name in units}  # fmt: skip
    if used:
        entries["units"] = json.dumps(used)
    load_extra("onnx", ACTIVITY).helper.set_model_props(program, entries)


# The public names
build_onnx = build_program
describe_onnx = describe
