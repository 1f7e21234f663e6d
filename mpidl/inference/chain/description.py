"""Describes the stages around a dense network as flat arrays.

A sample's *inputs* are its stored fields, flattened and joined. They are imputed, filled forward,
put on a logarithmic scale, and encoded as the *features* that the first layer gets.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.data.schema.field import is_cut
from mpidl.inference.chain.graph import DenseGraph, Floats, NotDenseError
from mpidl.modeling.inputs import Scale
from mpidl.modeling.units import UnitConverter
from mpidl.nn.layers.skip_path import SkipArrays
from mpidl.task import Task
from mpidl.task.classification import Classification, Multilabel
from mpidl.task.columns import number_values
from mpidl.task.custom_loss import CustomLossTask
from mpidl.task.regression import Regression

Positions = NDArray[np.int64]
# Add a fitted transform only after `describe_chain`, chain.h and model.c.in compute it.
CHAIN_TRANSFORMS = frozenset(
    {"data.robust", "data.ramps", "data.flag_missing", "data.forward_fill", "data.log"}
    | {"task.predict_change", "task.linear_path"}
)


class ChainInputs(NamedTuple):
    """The encoding of the inputs. An array is None if the model does not need it.

    The features are the scaled inputs, then the missing-value flags, then the ramps.

    Attributes:
        scaled: The input of each scaled feature.
        center: (inputs,) subtracted first.
        factor: (inputs,) the reciprocal of `std`, or the scale of a table's column.
        fill: (inputs,) the replacement of NaN; NaN for an input that cannot be missing.
        marks_gap: (inputs,) 1 if the transforms take the value `fill` for a gap.
        is_promoted: (inputs,) 1 if a float32 input becomes float64 before it is centered.
        earlier: (inputs,) for `data.forward_fill`, the same variable one step earlier, or -1.
        input_threshold: (inputs,) of the logarithmic scale; 0 for a linear input.
        flagged: The input of each flag.
        ramp_input: The input of each ramp; see `TableEncoding`.
    """

    scaled: Positions
    center: Floats
    factor: Floats
    std: Floats | None = None
    fill: Floats | None = None
    marks_gap: Positions | None = None
    is_promoted: Positions | None = None
    earlier: Positions | None = None
    input_threshold: Floats | None = None
    flagged: Positions | None = None
    ramp_input: Positions | None = None
    ramp_middle: Floats | None = None
    ramp_slope: Floats | None = None


class ChainOutputs(NamedTuple):
    """For each output of the last layer: its position in the result, and a regression's scales."""

    position: Positions
    output_mean: Floats | None = None
    output_std: Floats | None = None
    output_threshold: Floats | None = None
    output_sign: Floats | None = None


class ChainLimits(NamedTuple):
    """The `LimitProjection` of `task.limits`, repeated for each point of a field.

    Attributes:
        lower: (outputs,), possibly -inf.
        sum_start: (sums + 1,) the place of each fixed sum in the arrays of members.
        sum_member: The output of each member.
    """

    lower: Floats
    upper: Floats
    sum_total: Floats | None = None
    sum_start: Positions | None = None
    sum_member: Positions | None = None
    sum_variance: Floats | None = None
    sum_growth: Floats | None = None


@dataclass(frozen=True)
class DenseChain:
    """A whole model: the encoding of its raw inputs, its network, and the decoding of the outputs.

    Attributes:
        dtype: The type in which the layers compute.
        is_table: Whether a `TableEncoding` computes the features, in float64.
        is_limited: Whether the scaled features saturate.
        result: The function of the last layer's outputs.
        skip: The skip path, which applies to each of `points` equal parts of the features.
    """

    dtype: np.dtype[np.generic]
    inputs: ChainInputs
    features: int
    is_table: bool
    is_limited: bool
    skip: SkipArrays | None
    graph: DenseGraph
    outputs: ChainOutputs
    limits: ChainLimits | None
    result: Literal["values", "softmax", "sigmoid"]

    @property
    def points(self) -> int:
        return self.features // self.skip.width if self.skip else 1

    def list_arrays(self) -> dict[str, NDArray[np.number]]:
        """Return int64 or float64 copies of the arrays around the layers, by their names in C."""
        arrays = self.inputs._asdict() | self.outputs._asdict()
        if self.limits:
            arrays |= self.limits._asdict()
        if self.skip:
            arrays |= {f"skip_{name}": array for name, array in self.skip._asdict().items()}
        return {
            name: array.astype(np.int64 if array.dtype.kind == "i" else np.float64)
            for name, array in arrays.items()
            if array is not None
        }


_RESULTS: dict[type[Task], Literal["values", "softmax", "sigmoid"]] = {
    Regression: "values",
    CustomLossTask: "values",
    Classification: "softmax",
    Multilabel: "sigmoid",
}


def check_chain_task(units: UnitConverter) -> None:
    """Raise `NotDenseError` unless the model maps real inputs to one result for each sample."""
    spec = units.spec
    if type(units.task) not in _RESULTS:
        raise NotDenseError(f"its task is {spec.task!r}")
    if unknown := spec.fitted.settings.keys() - CHAIN_TRANSFORMS:
        raise NotDenseError(f"it uses {', '.join(sorted(unknown))}")
    if spec.tiles:
        raise NotDenseError("it works in tiles")
    if units.model.takes_ids or any(field.is_integer for field in spec.features):
        raise NotDenseError("it takes integer ids")


def describe_chain(units: UnitConverter, graph: DenseGraph, dtype: str = "float64") -> DenseChain:
    """Describe a model that has passed `check_chain_task`, given the graph of its network.

    Args:
        dtype: Predictions keep their limits after rounding to this type, and to the model's.
    """
    task = units.task
    fitted = task.spec.fitted
    shape = task.spec.packed.prediction_shape if task.spec.packed else units.model.output_shape
    return DenseChain(
        dtype=units.model.parameters.dtype,
        inputs=_describe_inputs(units),
        features=math.prod(task.input_shape),
        is_table=fitted.table is not None,
        is_limited=fitted.table is not None and fitted.table.is_limited,
        skip=fitted.skip.unpack() if fitted.skip else None,
        graph=graph,
        outputs=_describe_outputs(task, math.prod(shape)),
        limits=_describe_limits(task, math.prod(shape), dtype),
        result=_RESULTS[type(task)],
    )


def _describe_inputs(units: UnitConverter) -> ChainInputs:
    spec = units.spec
    samples = number_values(spec.features)
    count = sum(sample.size for sample in samples)
    if table := spec.fitted.table:
        center, factor, flagged = table.column_arrays
        inputs = ChainInputs(np.arange(count), center, factor)
        if table.flagged:
            inputs = inputs._replace(flagged=flagged)
        if table.ramps:
            columns, middles, slopes = table.ramp_arrays
            inputs = inputs._replace(ramp_input=columns, ramp_middle=middles, ramp_slope=slopes)
    else:
        inputs = _describe_normalization(units, samples, count)
    fill = np.full(count, np.nan)
    marks_gap = np.zeros(count, np.int64)
    is_promoted = np.full(count, int(table is not None))
    earlier = np.full(count, -1)
    thresholds = np.zeros(count)
    for field, sample in zip(spec.features, samples, strict=True):
        if field.missing:
            fill[sample] = field.fill_array
            marks_gap[sample] = np.isfinite(field.gap_markers).reshape(field.fill_array.shape)
        if field.log or (field.missing and field.fill_array.dtype == np.float64):
            is_promoted[sample] = 1
        if field.missing and spec.fitted.fills_forward and is_cut(field):
            earlier[sample[:, 1:]] = sample[:, :-1]
        if field.log:
            _set_by_channel(thresholds, field.to_model(sample), field.log.thresholds)
    if not np.isnan(fill).all():
        inputs = inputs._replace(fill=fill, marks_gap=marks_gap)
    return inputs._replace(
        is_promoted=is_promoted,
        earlier=earlier if earlier.max() >= 0 else None,
        input_threshold=thresholds if thresholds.any() else None,
    )


def _set_by_channel(by_input: Floats, positions: Positions, by_channel: ArrayLike) -> None:
    by_input[positions.ravel()] = np.resize(by_channel, positions.size)


def _describe_normalization(
    units: UnitConverter, samples: Sequence[Positions], count: int
) -> ChainInputs:
    spec = units.spec
    parts = [field.to_model(sample) for field, sample in zip(spec.features, samples, strict=True)]
    points = 1 if spec.apart else math.prod(spec.shape[:-1])
    scaled = np.concatenate([part.reshape(points, -1) for part in parts], axis=1).ravel()
    scales = units._inputs._scales
    if units._scale is not None:
        parts = [scaled]
        scales = [units._scale]
    center = np.empty(count)
    std = np.empty(count)
    for part, scale in zip(parts, scales, strict=True):
        _set_by_channel(center, part, _find_center(scale, units.model.parameters.dtype))
        _set_by_channel(std, part, scale._numbers[1])
    return ChainInputs(scaled, center, 1 / std, std)


def _find_center(scale: Scale, dtype: np.dtype[np.generic]) -> ArrayLike:
    """Return what `Scale.apply` subtracts, to the last bit."""
    if dtype == np.float64 or scale.scales is not None:
        return scale._numbers[0]
    return -(scale.shift / scale.scale)


def _describe_outputs(task: Task, count: int) -> ChainOutputs:
    position = np.arange(count)
    if isinstance(task, CustomLossTask):
        return ChainOutputs(position, np.zeros(count), np.ones(count))
    if not isinstance(task, Regression):
        return ChainOutputs(position)
    label, *others = task.spec.target.fields
    if not others:
        position = label.to_model(position.reshape(1, *label.shape)).ravel()
    by_channel: list[ArrayLike] = [*task.scales]
    if log := task._target_log:
        by_channel += [log.thresholds, log.signs]
    return ChainOutputs(position, *(np.resize(each, count).astype(float) for each in by_channel))


def _describe_limits(task: Task, count: int, dtype: str) -> ChainLimits | None:
    if not (stored := task.spec.target.limits):
        return None
    projection = stored.make_projection(np.float32 if dtype == "float32" else task.dtype)
    limits = ChainLimits(np.resize(projection.lower, count), np.resize(projection.upper, count))
    if not projection.sums:
        return limits
    points = range(0, count, len(projection.lower))
    groups = [group for _ in points for group in projection.sums]
    members = [np.add(group.channels, first) for first in points for group in projection.sums]
    return limits._replace(
        sum_total=np.array([group.total for group in groups], np.float64),
        sum_start=np.cumsum([0, *map(len, members)]),
        sum_member=np.concatenate(members),
        sum_variance=np.concatenate([group.variance for group in groups], dtype=np.float64),
        sum_growth=np.concatenate([group.growth for group in groups], dtype=np.float64),
    )
