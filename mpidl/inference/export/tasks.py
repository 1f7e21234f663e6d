"""The preprocessing and postprocessing of each task as operators, for ONNX and for PyTorch.

Inputs have the names, shapes and units of the dataset's fields. Outputs match `mpidl predict`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from mpidl.data.schema.axes import channel_shape
from mpidl.data.schema.field import is_cut
from mpidl.errors import ConfigError
from mpidl.inference.export.graph import OperatorGraph, Value
from mpidl.inference.export.transforms import (
    convert_forward_fill,
    convert_inverse_log,
    convert_limits,
    convert_log,
    convert_table,
)
from mpidl.nn.module_interface import LEAST_PROBABILITY, PackedOutputs
from mpidl.task import FieldSpec, Task
from mpidl.task.classification import Classification, ClassTask, Multilabel, Segmentation
from mpidl.task.custom_loss import CustomLossTask
from mpidl.task.language_model import LanguageModel
from mpidl.task.regression import Regression
from mpidl.task.rollout import GridField, Rollout, join_scales

RAW = "raw"  # the output of the model itself
Precision = type[np.floating]
Predictions = dict[str, tuple[Value, Any]]  # values and dtypes by name


def input_name(name: str, task: Task) -> str:
    """Return a field's ONNX input name, with a prefix if it would clash with an output name."""
    return f"input_{name}" if name in (RAW, *_name_predictions(task)) else name


def convert_inputs(
    graph: OperatorGraph, task: Task, dtypes: Mapping[str, Any], *, ids: bool
) -> Value:
    """Declare the graph inputs, preprocess them, and return the model's input.

    Args:
        dtypes: Dtype of each input, by name of the field.
        ids: Whether the model takes integer IDs.
    """
    if task.spec.tiles:
        remedy = "choose the size of its inputs with --grid or to_torch(grid=...)"
        raise ConfigError(
            "an exported graph cannot work in tiles", setting="data.tile", remedy=remedy
        )
    graph.scope = "inputs"
    convert: Callable[..., Value] = _converter(INPUTS, task)
    return convert(graph, task, dtypes, ids)


def join_rows(graph: OperatorGraph, x: Value) -> Value:
    """Flatten each input field of `x`, and concatenate them into one float32 row per sample."""
    rows = [graph.node("Flatten", [graph.cast(name, np.float32)], axis=1) for name in x.fields]
    return Value(graph.node("Concat", rows, axis=1), x.shape)


def convert_predictions(graph: OperatorGraph, task: Task, outputs: Value) -> Predictions:
    """Add the task's postprocessing and return its predictions by name."""
    graph.scope = "predictions"
    if (packed := task.spec.packed) and packed.index is not None:
        outputs = _select(graph, outputs, packed)
    if task.spec.meaning.returns_probabilities and isinstance(task, ClassTask | Multilabel):
        outputs = _to_logits(graph, outputs, are_exclusive=isinstance(task, ClassTask))
    predictions: Predictions = _converter(PREDICTORS, task)[0](graph, task, outputs)
    return {name: predictions[name] for name in _name_predictions(task)}


def _name_predictions(task: Task) -> tuple[str, ...]:
    if task.spec.packed and task.spec.packed.index is None:
        return tuple(task.spec.packed.name_others())
    return tuple(_converter(PREDICTORS, task)[1])


def _gather(graph: OperatorGraph, rows: Value, places: np.ndarray) -> Value:
    """Return these places of each packed row, as a sample with the shape of `places`."""
    indices = graph.typed_constant(places.ravel(), np.int64)
    name = graph.node("Gather", [rows.name, indices], axis=1)
    return graph.as_samples(Value(name, (places.size,)), places.shape)


def _select(graph: OperatorGraph, rows: Value, packed: PackedOutputs) -> Value:
    """Repeat `PackedOutputs.select`, up to a constant in each pair of logits."""
    places = packed.locate()
    if not packed.link:
        return _gather(graph, rows, places.reshape(packed.prediction_shape))
    twice = _gather(graph, rows, places.repeat(2).reshape(packed.prediction_shape))
    x = graph.cast(twice.name, np.float32)
    x = graph.combine("Mul", x, [-0.5, 0.5] if packed.link == "logit" else [-1, 1], np.float32)
    if packed.link == "probability":
        x = graph.combine("Add", x, [1, 0], np.float32)
        x = graph.node("Log", [graph.combine("Max", x, LEAST_PROBABILITY, np.float32)])
    return Value(x, twice.shape)


def _to_logits(graph: OperatorGraph, probabilities: Value, *, are_exclusive: bool) -> Value:
    """Repeat `mpidl.task.probabilities.to_logits`."""

    def log(name: str) -> str:
        return graph.node("Log", [graph.combine("Max", name, LEAST_PROBABILITY, np.float32)])

    x = graph.cast(probabilities.name, np.float32)
    if are_exclusive:
        return Value(log(x), probabilities.shape)
    rest = graph.combine("Add", graph.combine("Mul", x, -1, np.float32), 1, np.float32)
    return Value(graph.node("Sub", [log(x), log(rest)]), probabilities.shape)


def _converter(converters: Mapping[type[Task], Any], task: Task) -> Any:
    try:
        return converters[type(task)]
    except KeyError:
        raise ConfigError(
            f"models of the task {task.spec.task!r} cannot be exported as a graph",
            setting="task.name",
            remedy="export the parameters to a .safetensors file",
        ) from None


def _choose_precision(graph: OperatorGraph, field: FieldSpec, dtype: DTypeLike) -> Precision:
    """Return the dtype in which an input is prepared. Some devices lack float64, or are slow."""
    if field.log or np.float64 in (graph.data_dtype, graph.normalized_dtype):
        return np.float64
    if field.imputed_as == "float64" or not np.can_cast(dtype, np.float32):
        return np.float64
    return np.float32


def _subtract_mean(
    graph: OperatorGraph, x: str, mean: np.ndarray, field: FieldSpec, precision: Precision
) -> str:
    """Center the latest input, whose field is `field`, with the mean that `Scale` uses for it."""
    if field.log or field.imputed_as == "float64" or graph.normalized_dtype is np.float64:
        return graph.combine("Sub", x, mean, precision)
    return graph.node("Sub", [x, graph.constant_like_input(mean, precision)])


def _impute(graph: OperatorGraph, raw: Value, field: FieldSpec, precision: Precision) -> Value:
    """Cast an input to `precision`, and replace NaN with the field's imputation value."""
    x = graph.cast(raw.name, precision)
    if field.missing:
        missing = graph.typed_constant(field.fill_array, precision)
        x = graph.node("Where", [graph.node("IsNaN", [x]), missing, x])
    return Value(x, raw.shape)


def _normalized(graph: OperatorGraph, raw: Value, field: FieldSpec, precision: Precision) -> Value:
    """Apply `data.log` and (x - mean) / std to a tensor of `precision`."""
    mean, std = np.array(field.mean), np.array(field.std)
    mean = mean if len(std) > 1 else mean[:1]  # as `Scale` does, with which the model was trained
    x = convert_log(graph, raw.name, field.log) if field.log else raw.name
    if (mean != 0).any() or (std != 1).any():
        x = _subtract_mean(graph, x, mean, field, precision)
        x = graph.combine("Mul", x, 1.0 / std, precision)
    return graph.as_dtype(Value(x, raw.shape), graph.normalized_dtype)


def _fields(graph: OperatorGraph, task: Task, dtypes: Mapping[str, Any], ids: bool) -> Value:
    """Normalize the input fields and concatenate them along the channel axis."""
    if task.spec.fitted.table:
        return _columns(graph, task, dtypes)
    parts: list[Value] = []
    for field in task.spec.features:
        raw = graph.input(input_name(field.name, task), field.shape, dtypes[field.name])
        if ids:
            name = graph.cast(raw.name, np.int64)
            return graph.as_samples(Value(name, raw.shape), task.input_shape)
        precision = _choose_precision(graph, field, dtypes[field.name])
        if not field.is_integer:
            raw = _impute(graph, raw, field, precision)
        if task.spec.fitted.fills_forward and field.missing and is_cut(field):
            raw = convert_forward_fill(graph, raw, field, precision)
        if field.axes:
            raw = Value(graph.transpose(raw.name, 0, *(axis + 1 for axis in field.order)), ())
        if field.repeated_over:
            parts.append(_repeated(graph, raw, field, precision))
            continue
        single = len(task.spec.features) == 1 and not task.spec.apart
        shape = task.input_shape if single else channel_shape(field.model_shape, task.spec.layout)
        part = graph.as_samples(raw, shape)
        if field.is_integer:
            parts.append(Value(graph.cast(part.name, np.int64), shape))
        else:
            parts.append(_normalized(graph, part, field, precision))
    if task.spec.apart:
        return Value("", task.input_shape, tuple(part.name for part in parts))
    if len(parts) == 1:
        return parts[0]
    joined = graph.node("Concat", [part.name for part in parts], axis=-1)
    return Value(joined, task.input_shape)


def _repeated(graph: OperatorGraph, raw: Value, field: FieldSpec, precision: Precision) -> Value:
    """Normalize a number or a vector, and broadcast it over the grid."""
    *space, channels = field.model_shape
    point = graph.as_samples(raw, (*[1] * len(space), channels))
    point = _normalized(graph, point, field, precision)
    zeros = graph.typed_constant(np.zeros((*space, 1)), graph.normalized_dtype)
    return Value(graph.node("Add", [point.name, zeros]), field.model_shape)


def _columns(graph: OperatorGraph, task: Task, dtypes: Mapping[str, Any]) -> Value:
    """Declare the input fields of a table, and encode their columns."""
    parts = []
    for field in task.spec.features:
        raw = graph.input(input_name(field.name, task), field.shape, dtypes[field.name])
        parts.append(graph.node("Flatten", [_impute(graph, raw, field, np.float64).name], axis=1))
    return convert_table(graph, graph.node("Concat", parts, axis=1), task.spec)


def _tokens(
    graph: OperatorGraph, task: LanguageModel, dtypes: Mapping[str, Any], ids: bool
) -> Value:
    """Declare the token input, which is one token shorter than a stored training sample."""
    (field,) = task.spec.features
    raw = graph.input(input_name(field.name, task), task.input_shape, dtypes[field.name])
    if ids:
        return Value(graph.cast(raw.name, np.int64), raw.shape)
    return _normalized(graph, graph.as_dtype(raw, np.float32), field, np.float32)


def _history(graph: OperatorGraph, task: Rollout, dtypes: Mapping[str, Any], ids: bool) -> Value:
    """Declare the input frames of a rollout and concatenate them along the channel axis."""
    history = task.options.history
    by_name = {field.spec.name: field for group in task.field_groups for field in group}
    needed = {_choose_precision(graph, f, dtypes[f.name]) for f in task.spec.features}
    precision = np.float64 if np.float64 in needed else np.float32
    frames = {
        f.name: _declare_frames(graph, task, f, by_name[f.name], dtypes[f.name], precision)
        for f in task.spec.features
    }
    parts = []
    for group in filter(None, task.field_groups):
        joined = graph.node("Concat", [frames[field.spec.name] for field in group], axis=-1)
        is_predicted = group[0].kind == "variable"
        mean, std = task.scales if is_predicted else join_scales(group)
        if len(frames) == 1:
            joined = _subtract_mean(graph, joined, mean, group[0].spec, precision)
        else:
            joined = graph.combine("Sub", joined, mean, precision)
        joined = graph.combine("Mul", joined, 1.0 / std, precision)
        joined = graph.cast(joined, graph.normalized_dtype)
        last = len(task.frame)
        joined = graph.transpose(joined, 0, *range(2, last + 1), 1, last + 1)
        steps = history if is_predicted else 1
        parts.append(graph.reshape(joined, -1, *task.grid, steps * len(mean)))
    return Value(graph.node("Concat", parts, axis=-1), task.input_shape)


def _declare_frames(
    graph: OperatorGraph,
    task: Rollout,
    stored: FieldSpec,
    field: GridField,
    dtype: str,
    precision: Precision,
) -> str:
    """Declare one input of a rollout, and return it as (n, steps, *grid, channels).

    A variable has the steps of the history. A forcing has one step, the predicted one.
    """
    steps = task.options.history if field.kind == "variable" else 1
    shape = list(stored.shape)
    if field.timed:
        shape[field.order[0]] = steps
    raw = graph.input(input_name(stored.name, task), tuple(shape), dtype)
    x = _impute(graph, raw, stored, precision).name
    x = graph.transpose(x, 0, *(axis + 1 for axis in field.order))
    x = graph.reshape(x, -1, steps, *(field.space or [1] * len(task.grid)), field.channels)
    if stored.log:
        x = convert_log(graph, x, stored.log)
    if field.space:
        return x
    return graph.combine("Add", x, np.zeros((*task.grid, 1)), precision)  # broadcast


def check_onnx_task(task: Task) -> None:
    """Reject a rollout whose ONNX model could not be verified."""
    if not isinstance(task, Rollout):
        return
    if len(task.spec.features) > 1:
        raise ConfigError(
            f"a rollout of several fields ({task.spec.feature_names}) cannot be exported to ONNX",
            remedy="export its weights to a .safetensors file, or use mpidl predict or serve",
        )
    (field,) = task.spec.features
    if task.order_of(field.name) != tuple(range(len(field.shape))):
        raise ConfigError(
            f"for ONNX, a rollout needs time first and channels last in {field.name!r}",
            remedy="index or shard the data with --frames and --axes, which moves them",
        )


def _classes(graph: OperatorGraph, task: ClassTask, outputs: Value) -> Predictions:
    probability = graph.apply("Softmax", graph.as_dtype(outputs, np.float32), axis=-1)
    if isinstance(task, Segmentation) and (order := task.stored_order):
        moved = graph.transpose(probability.name, 0, *(axis + 1 for axis in order))
        probability = Value(moved, tuple(outputs.shape[axis] for axis in order))
    label = Value(graph.node("ArgMax", [probability.name], axis=-1, keepdims=0), outputs.shape[:-1])
    return {"label": (label, np.int64), "probability": (probability, np.float32)}


def _labels(graph: OperatorGraph, task: Multilabel, outputs: Value) -> Predictions:
    probability = graph.apply("Sigmoid", graph.as_dtype(outputs, np.float32))
    threshold = graph.constant(np.array(task.options.threshold))
    above = graph.apply("Greater", probability, threshold)
    label = Value(graph.cast(above.name, np.uint8), above.shape)
    return {"label": (label, np.uint8), "probability": (probability, np.float32)}


def _outputs(graph: OperatorGraph, task: CustomLossTask, rows: Value) -> Predictions:
    dtype = graph.data_dtype
    places = task.predictions(np.arange(rows.shape[0])[None])
    return {
        name: (graph.as_dtype(_gather(graph, rows, each[0]), dtype), dtype)
        for name, each in places.items()
    }


def _token(graph: OperatorGraph, task: LanguageModel, outputs: Value) -> Predictions:
    name = graph.node("ArgMax", [outputs.name], axis=-1, keepdims=0)
    return {"token": (Value(name, outputs.shape[:-1]), np.int64)}


def _denormalize(graph: OperatorGraph, y: Value, task: Regression | Rollout) -> Value:
    """Return outputs in the data's units."""
    mean, std = task.scales if y.shape else [part[0] for part in task.scales]
    scale, limits = task._target_log, task.spec.target.limits
    if scale or limits:
        x = graph.combine("Add", graph.combine("Mul", graph.cast(y.name, np.float64), std), mean)
        if scale:
            x = convert_inverse_log(graph, x, scale)
        if limits:
            rows = graph.reshape(x, -1, len(limits.lower))
            rows = convert_limits(graph, rows, limits.make_projection(np.dtype(graph.data_dtype)))
            x = graph.reshape(rows, -1, *y.shape)
        return graph.as_dtype(Value(x, y.shape), graph.data_dtype)
    factor = graph.data_constant(np.asarray(std))
    is_double = graph.normalized_dtype is np.float64
    x = graph.cast(y.name, np.float64) if is_double else graph.cast_like_data(y.name, factor)
    x = graph.node("Mul", [x, factor])
    x = graph.combine("Add", x, mean, np.float64 if is_double else graph.data_dtype)
    return Value(graph.cast_like_data(x, factor), y.shape)


def _values(graph: OperatorGraph, task: Regression, outputs: Value) -> Predictions:
    value = _denormalize(graph, graph.as_samples(outputs, task.shape), task)
    field, *others = task.spec.target.fields
    if field.axes and not others:
        moved = graph.as_samples(value, tuple(field.shape[axis] for axis in field.order))
        order = (np.argsort(field.order) + 1).tolist()
        value = Value(graph.transpose(moved.name, 0, *order), field.shape)
    return {"value": (value, graph.data_dtype)}


def _frame(graph: OperatorGraph, task: Rollout, outputs: Value) -> Predictions:
    value = _denormalize(graph, outputs, task)
    variable, *others = task.field_groups[0]
    if not others:  # several variables stay joined along the channel axis
        value = graph.as_samples(value, variable.spec.shape[1:])
        order = np.argsort(variable.order[1:]).tolist()
        moved = graph.transpose(value.name, 0, *(axis + 1 for axis in order))
        value = Value(moved, tuple(value.shape[axis] for axis in order))
    return {"value": (value, graph.data_dtype)}


INPUTS: dict[type[Task], Any] = {
    Classification: _fields,
    CustomLossTask: _fields,
    LanguageModel: _tokens,
    Multilabel: _fields,
    Regression: _fields,
    Rollout: _history,
    Segmentation: _fields,
}
# The postprocessing converter of each task, and the names of its outputs
PREDICTORS: dict[type[Task], tuple[Any, tuple[str, ...]]] = {
    Classification: (_classes, ("label", "probability")),
    CustomLossTask: (_outputs, ()),  # the module names them
    LanguageModel: (_token, ("token",)),
    Multilabel: (_labels, ("label", "probability")),
    Regression: (_values, ("value",)),
    Rollout: (_frame, ("value",)),
    Segmentation: (_classes, ("label", "probability")),
}
