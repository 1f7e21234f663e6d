"""ONNX converters for the transforms of `mpidl.task.transforms`."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.inference.export.graph import OperatorGraph, Value
from mpidl.task import FieldSpec, InputSpec
from mpidl.task.limits import FixedSum, LimitProjection
from mpidl.task.log_scale import LN10, Doubles, LogScale
from mpidl.task.transforms import RAMP_HEIGHT, SMOOTH_LIMIT, SkipSpec

FLOAT32_MAX = float(np.finfo(np.float32).max)


def _take(graph: OperatorGraph, name: str, indices: NDArray[Any]) -> str:
    return graph.node("Gather", [name, graph.constant(indices)], axis=1)


def convert_forward_fill(
    graph: OperatorGraph, windows: Value, field: FieldSpec, dtype: DTypeLike
) -> Value:
    """Fill the imputed values of windows of `dtype` as `fill_forward` does."""
    x = windows.name
    steps = np.arange(field.shape[0])
    for direction in (-1, 1):  # only gaps at the start remain for the second direction
        for power in range(int(steps[-1]).bit_length()):  # each round doubles the reach
            is_missing = graph.combine("Equal", x, field.fill_array, dtype)
            sources = np.clip(steps + direction * 2**power, 0, steps[-1])
            x = graph.node("Where", [is_missing, _take(graph, x, sources), x])
    return Value(x, windows.shape)


def _select_log_channels(graph: OperatorGraph, scale: LogScale, changed: str, linear: str) -> str:
    if scale.is_log.all():
        return changed
    return graph.node("Where", [graph.constant(scale.is_log), changed, linear])


def convert_log(graph: OperatorGraph, x: str, scale: LogScale) -> str:
    """Repeat `LogScale.apply` on a float64 tensor."""
    z = graph.combine("Div", graph.asinh(graph.combine("Div", x, scale.widths)), LN10)
    return _select_log_channels(graph, scale, z, x)


def convert_inverse_log(graph: OperatorGraph, z: str, scale: LogScale) -> str:
    """Repeat `LogScale.keep_signs` and `LogScale.invert` on a float64 tensor."""
    signs = np.array(scale.signs)
    x = graph.combine("Mul", z, LN10 * scale.is_log)  # a linear channel would overflow
    is_wrong = graph.combine("Greater", graph.combine("Mul", x, -signs), 0)
    x = graph.node("Where", [is_wrong, graph.typed_constant(0, np.float64), x])
    return _select_log_channels(graph, scale, graph.combine("Mul", graph.sinh(x), scale.widths), z)


def convert_limits(graph: OperatorGraph, rows: str, limits: LimitProjection) -> str:
    """Repeat `LimitProjection.apply` on a float64 tensor (points, channels)."""
    clipped = graph.combine("Min", graph.combine("Max", rows, limits.lower), limits.upper)
    if not limits.sums:
        return clipped
    parts = [clipped]
    sources = np.arange(len(limits.lower))  # of each channel, among the joined parts
    width = len(sources)
    for group in limits.sums:
        members = np.array(group.channels)
        terms = _take(graph, clipped, members)
        parts.append(
            _convert_sum(graph, terms, group, limits.lower[members], limits.upper[members])
        )
        sources[members] = width + np.arange(len(members))
        width += len(members)
    return _take(graph, graph.node("Concat", parts, axis=1), sources)


def _convert_sum(
    graph: OperatorGraph, terms: str, group: FixedSum, lower: Doubles, upper: Doubles
) -> str:
    """Shift the clipped members of a sum, with as many rounds as `LimitProjection` may need."""
    node = graph.node
    zero, one, low, high = (graph.typed_constant(n, np.float64) for n in (0, 1, lower, upper))
    ones = graph.typed_constant(np.ones((len(lower), 1)), np.float64)
    growing = node("Mul", [graph.combine("Mul", terms, group.growth), terms])
    weights = graph.combine("Add", growing, group.variance)
    excess = graph.combine("Sub", node("MatMul", [terms, ones]), group.total)
    falls = node("Greater", [excess, zero])
    sign = node("Where", [falls, graph.typed_constant(-1, np.float64), one])
    needed = node("Sub", [zero, node("Mul", [excess, sign])])
    room = node("Where", [falls, node("Sub", [terms, low]), node("Sub", [high, terms])])
    size, infinite = zero, graph.typed_constant(np.inf, np.float64)
    for _ in group.channels:
        is_free = node("Greater", [room, node("Mul", [weights, size])])
        free_weight = node("MatMul", [node("Where", [is_free, weights, zero]), ones])
        used = node("MatMul", [node("Where", [is_free, zero, room]), ones])
        divisor = node("Where", [node("Greater", [free_weight, zero]), free_weight, infinite])
        size = node("Max", [size, node("Div", [node("Sub", [needed, used]), divisor])])
    moved = node("Add", [terms, node("Mul", [weights, node("Mul", [size, sign])])])
    return node("Min", [node("Max", [moved, low]), high])


def convert_table(graph: OperatorGraph, rows: str, spec: InputSpec) -> Value:
    """Encode imputed float64 rows as `InputSpec.join_columns` and `TableEncoding.encode` do.

    Where values pile up, a ramp is narrower than the rounding error of its column in float32.
    """
    table = spec.fitted.table
    assert table is not None
    markers = [np.resize(f.gap_markers or np.nan, math.prod(f.shape)) for f in spec.features]
    is_missing = graph.combine("Equal", rows, np.concatenate(markers))
    if spec.column_log:
        rows = convert_log(graph, rows, spec.column_log)
    center, scale, flagged = table.column_arrays
    # The stored `state_dict` of a `to_torch` module has the center in two parts.
    coarse = np.clip(center, -FLOAT32_MAX, FLOAT32_MAX).astype(np.float32)
    rows = graph.combine("Sub", graph.combine("Sub", rows, coarse), center - coarse)
    rows = graph.node("Where", [is_missing, graph.typed_constant(0, np.float64), rows])
    scaled = graph.combine("Mul", rows, scale)
    if table.is_limited:
        ratio = graph.combine("Div", scaled, SMOOTH_LIMIT)
        scaled = graph.combine("Mul", graph.saturate(ratio), SMOOTH_LIMIT)
    parts = [scaled]
    if table.flagged:
        parts.append(_take(graph, graph.cast(is_missing, np.float64), flagged))
    if table.ramps:
        columns, middles, slopes = table.ramp_arrays
        ramps = _take(graph, rows, columns)
        ramps = graph.combine("Sub", ramps, middles)
        ramps = graph.combine("Mul", ramps, slopes)
        ramps = graph.combine("Min", ramps, RAMP_HEIGHT / 2)
        parts.append(graph.combine("Max", ramps, -RAMP_HEIGHT / 2))
    encoded = Value(graph.node("Concat", parts, axis=1), (table.width,))
    return graph.as_dtype(encoded, graph.normalized_dtype)


def convert_skip(
    graph: OperatorGraph, x: Value, skip: SkipSpec, network: Callable[[Value], Value]
) -> Value:
    """Return the outputs of a `SkipPath` around the layers that `network` converts."""
    arrays = skip.unpack()
    dtype = graph.normalized_dtype
    multiply = partial(graph.combine, "Mul", dtype=dtype)
    # Collinear inputs have large weights that cancel, so a linear path is summed in float64.
    sum_dtype = dtype if arrays.weights is None else np.float64
    changes = rows = graph.reshape(x.name, -1, arrays.width)
    terms = [graph.typed_constant(arrays.bias, sum_dtype)]
    if arrays.origin is not None:
        latest = multiply(_take(graph, rows, arrays.latest), arrays.is_earlier)
        changes = multiply(graph.node("Sub", [rows, latest]), arrays.scale)
        last = multiply(_take(graph, rows, arrays.origin), arrays.gain)
        terms.append(graph.cast(last, sum_dtype))
        x = Value(graph.reshape(multiply(changes, arrays.is_visible), -1, *x.shape), x.shape)
    if arrays.weights is not None:
        weights = arrays.weights.reshape(arrays.width, -1)
        terms.append(graph.combine("MatMul", graph.cast(changes, np.float64), weights))
    y = graph.as_dtype(network(x), dtype)
    offset = graph.cast(graph.node("Sum", terms), dtype)
    return graph.apply("Add", y, graph.reshape(offset, -1, *y.shape))
