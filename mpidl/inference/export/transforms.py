"""ONNX converters for the transforms of `mpidl.task.transforms`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.inference.export.graph import OperatorGraph, Value
from mpidl.task import FieldSpec
from mpidl.task.transforms import RAMP_HEIGHT, SMOOTH_LIMIT, SkipSpec, TableEncoding


def _apply(graph: OperatorGraph, operator: str, name: str, constant: NDArray[Any] | float) -> str:
    return graph.node(operator, [name, graph.constant(np.array(constant))])


def _take(graph: OperatorGraph, name: str, indices: NDArray[Any]) -> str:
    return graph.node("Gather", [name, graph.constant(indices)], axis=1)


def convert_forward_fill(graph: OperatorGraph, windows: Value, field: FieldSpec) -> Value:
    """Fill the imputed values of windows as `fill_forward` does."""
    x = graph.cast(windows.name, np.float32)
    steps = np.arange(field.shape[0])
    for direction in (-1, 1):  # only gaps at the start remain for the second direction
        for power in range(int(steps[-1]).bit_length()):  # each round doubles the reach
            is_missing = _apply(graph, "Equal", x, np.array(field.fill_values))
            sources = np.clip(steps + direction * 2**power, 0, steps[-1])
            x = graph.node("Where", [is_missing, _take(graph, x, sources), x])
    return Value(x, windows.shape)


def convert_table(
    graph: OperatorGraph, rows: str, fill: NDArray[Any], table: TableEncoding
) -> Value:
    """Encode imputed rows as `TableEncoding.encode` does; `fill` has each column's replacement."""
    is_missing = _apply(graph, "Equal", rows, fill)
    center, scale, flagged = table.column_arrays
    rows = _apply(graph, "Sub", rows, center.astype(np.float32))
    rows = _apply(graph, "Sub", rows, center - center.astype(np.float32))  # constants are float32
    rows = graph.node("Where", [is_missing, graph.constant(np.zeros(1)), rows])
    scaled = _apply(graph, "Mul", rows, scale)
    if table.is_limited:
        angle = graph.node("Atan", [_apply(graph, "Div", scaled, SMOOTH_LIMIT)])  # cannot overflow
        scaled = _apply(graph, "Mul", graph.node("Sin", [angle]), SMOOTH_LIMIT)
    parts = [scaled]
    if table.flagged:
        parts.append(_take(graph, graph.cast(is_missing, np.float32), flagged))
    if table.ramps:
        columns, middles, slopes = table.ramp_arrays
        ramps = _take(graph, rows, columns)
        ramps = _apply(graph, "Sub", ramps, middles)
        ramps = _apply(graph, "Mul", ramps, slopes)
        ramps = _apply(graph, "Min", ramps, RAMP_HEIGHT / 2)
        parts.append(_apply(graph, "Max", ramps, -RAMP_HEIGHT / 2))
    return Value(graph.node("Concat", parts, axis=1), (table.width,))


def convert_skip(
    graph: OperatorGraph, x: Value, skip: SkipSpec, network: Callable[[Value], Value]
) -> Value:
    """Return the outputs of a `SkipPath` around the layers that `network` converts."""
    arrays = skip.unpack()
    changes = rows = graph.reshape(x.name, -1, arrays.width)
    terms = [graph.constant(arrays.bias)]
    if arrays.origin is not None:
        latest = _apply(graph, "Mul", _take(graph, rows, arrays.latest), arrays.is_earlier)
        changes = _apply(graph, "Mul", graph.node("Sub", [rows, latest]), arrays.scale)
        terms.append(_apply(graph, "Mul", _take(graph, rows, arrays.origin), arrays.gain))
        visible = _apply(graph, "Mul", changes, arrays.is_visible)
        x = Value(graph.reshape(visible, -1, *x.shape), x.shape)
    if arrays.weights is not None:
        terms.append(_apply(graph, "MatMul", changes, arrays.weights.reshape(arrays.width, -1)))
    y = network(x)
    return graph.apply("Add", y, graph.reshape(graph.node("Sum", terms), -1, *y.shape))
