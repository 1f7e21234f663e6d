"""Locates the named variables and levels of a task's targets, and measures the error of each."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from msgspec import UNSET
from numpy.typing import NDArray

from mpidl.comm.transport import array_module
from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Field
from mpidl.data.schema.grid import NO_GRID, FieldGrid
from mpidl.data.schema.origins import SampleOrigins
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.task.blocks import BlockIndex, ScoredBlock
from mpidl.task.log_scale import LINEAR_SCALE
from mpidl.task.metrics import LOG_PREFIX, Metric, Scored, Sums, to_host
from mpidl.task.spec import FieldSpec, InputSpec, Shape

MAX_LEVELS = 256  # of a field; each adds a key to every record of metrics.jsonl


@dataclass(frozen=True)
class TargetVariable:
    """The place of one target field in a task's outputs.

    Attributes:
        channels: Its part of the last axis of the outputs.
        shape: The shape of that part for one sample, with merged axes separated again.
        axes: The stored axis of the field for each axis of `shape`.
    """

    field: FieldSpec
    channels: slice
    shape: Shape
    axes: tuple[int, ...]

    @staticmethod
    def of_label(field: FieldSpec, channels: slice = slice(None)) -> TargetVariable:
        """Return the variable of a label that `FieldSpec.to_model` arranges."""
        axes = field.order
        return TargetVariable(field, channels, tuple(field.shape[axis] for axis in axes), axes)

    def select(self, values: Any, place: BlockIndex = ()) -> Any:
        """Return the variable's part of host or device outputs or targets, as (n, *shape).

        Args:
            place: The block of the batch that `values` holds.
        """
        leading = values.shape[: max(len(place), 1)]
        return values[..., self.channels].reshape(*leading, *self.shape[len(leading) - 1 :])

    def select_levels(self, place: BlockIndex) -> slice:
        """Return the levels that a block of the batch holds."""
        return place[-1] if self.level_axis == len(place) - 2 else slice(None)

    @property
    def levels(self) -> int:
        """The size of `level_axis`, or 1."""
        return 1 if self.level_axis is None else self.shape[self.level_axis]

    @property
    def level_axis(self) -> int | None:
        """The axis of `shape` whose entries `field.levels` names, if any."""
        if not self.field.levels:
            return None
        names = self.field.axis_names or ("channel",)  # a table has one axis
        axis = self.axes.index(names.index("channel"))
        # A rank with a slice of each sample, or data on another grid, may have other levels.
        return axis if self.shape[axis] == len(self.field.levels) else None


class Quantity(msgspec.Struct, frozen=True):
    """A variable, or one level or table column of it.

    Attributes:
        variable: Its index in `Task.locate_variables`.
        level: Its index along `Variable.level_axis`.
        is_log: Whether its values and errors are on the scale of `data.log`.
    """

    name: str
    units: str
    variable: int
    level: int | None = None
    is_log: bool = False

    @property
    def key(self) -> str:
        """The name of its error among the metrics, if the task has several quantities."""
        return f"{LOG_PREFIX if self.is_log else ''}rmse[{self.name}]"


def list_quantities(
    variables: Sequence[TargetVariable], plan: ReadingPlan | None
) -> list[Quantity]:
    """Return each named level or column, and each variable that has none."""
    plan = plan or OPEN
    quantities = []
    for index, variable in enumerate(variables):
        field = variable.field
        names: Sequence[str] = [field.name]
        if variable.level_axis is not None:
            names = field.levels or ()
        elif len(variables) == len(plan.label_columns) == 1:
            names = plan.label_columns
        for level, name in enumerate(names):
            units = plan.column(name).unit or field.units or ""
            position = None if variable.level_axis is None else level
            channels = (field.log or LINEAR_SCALE).is_log
            is_log = bool(channels[level] if len(channels) == len(names) else channels.any())
            quantities.append(
                Quantity(name, "decades" if is_log else units, index, position, is_log)
            )
    return quantities


def find_past(spec: InputSpec, label: FieldSpec) -> tuple[FieldSpec, slice | list[int]] | None:
    """Return the input whose windows hold a label's earlier values, and their columns in it."""
    columns = label.columns or (spec.plan or OPEN).label_columns
    for feature in spec.features:
        reference = feature.reference or {}
        if not reference.get("ahead"):
            continue
        if reference.get(PAST) == label.name and feature.shape[1:] == label.shape:
            return feature, slice(None)
        if columns and set(columns) <= set(feature.columns):
            return feature, [feature.columns.index(column) for column in columns]
    return None


def with_level_names(
    spec: FieldSpec, field: Field, plan: ReadingPlan | None, grids: Mapping[str, FieldGrid]
) -> FieldSpec:
    """Return the spec of a target with the names of its axes, and of its levels or columns."""
    levels: Sequence[str] = ()
    columns = field.columns or (plan or OPEN).label_columns
    if field.shape == (len(columns),):
        if field.axis_names in (UNSET, ("channel",)):
            levels = columns
    elif "channel" in (field.axis_names or ()):
        levels = _name_levels(spec.name, field, grids)
    if not 1 < len(levels) <= MAX_LEVELS:
        levels = ()
    return msgspec.structs.replace(spec, axis_names=field.axis_names, levels=tuple(levels))


def _name_levels(name: str, field: Field, grids: Mapping[str, FieldGrid]) -> list[str]:
    """Return names such as "z,level=500", or "z,channel=2" if the axis has no coordinate."""
    axis = (field.axis_names or ()).index("channel")
    count = field.shape[axis]
    dimension, values = _read_levels(grids, name, axis - len(field.shape))
    if values is not None and values.dtype.kind == "S":
        labels = [value.decode(errors="replace") for value in values.tolist()]
    elif values is not None:
        labels = [f"{value:g}" for value in values.tolist()]
    if values is None or len(set(labels)) < count:
        labels = [str(index) for index in range(count)]
    return [f"{name},{dimension or 'channel'}={label}" for label in labels]


def _read_levels(
    grids: Mapping[str, FieldGrid], field: str, from_end: int
) -> tuple[str, NDArray[Any] | None]:
    """Return the name and the values that the keys of metrics have for an axis of a field.

    Settings refer to these keys, so they stay as released: unless the axis was selected, strings
    are numbered, and so are the levels that only another field has selected from.
    """
    grid = grids.get(field, NO_GRID)
    if -from_end > len(grid.axes):
        return "", None
    axis = grid.axes[from_end]
    coordinate = grid.along(len(grid.axes) + from_end)
    if coordinate is None:
        return axis.title, None
    if not axis.picked_as:
        if any(other.picked_as == axis.name for each in grids.values() for other in each.axes):
            return "", None
        if "S" in coordinate.values.dtype:
            return axis.name, None
    return axis.title, coordinate.values.values


def read_coordinate(
    origins: SampleOrigins | None, field: str, axis: int, size: int
) -> tuple[str, NDArray[Any] | None]:
    """Return the file's name for an axis of a field ("" if unknown), and its values or None."""
    dimensions = origins.dimensions.get(field, ()) if origins else ()
    if origins is None or axis >= len(dimensions):
        return "", None
    name = dimensions[axis][0]
    coordinate = origins.coordinates.get(name)
    if coordinate is None or coordinate.values.length != size:
        return name, None
    return name, coordinate.values.values


class VariableErrors(Metric):
    """The RMSE of each variable and of each of its levels, in its units. NaN targets are ignored.

    Args:
        reported: The names that another metric of the task already reports.

    Attributes:
        size: 0 if there is nothing to add to the other metrics.
    """

    _takes_log_scale = True

    def __init__(self, variables: Sequence[TargetVariable], reported: Collection[str]) -> None:
        self._reported = reported
        self._has_several = len(variables) > 1
        self._parts: list[tuple[TargetVariable, slice]] = []
        count = 0
        for variable in variables:
            # The model of an earlier release keeps its sums, which its unfinished jobs have stored.
            if variable.field.levels is UNSET:
                continue
            if variable.level_axis is not None:
                length = variable.shape[variable.level_axis]
            elif self._has_several and variable.field.name not in reported:
                length = 1
            else:
                continue
            self._parts.append((variable, slice(count, count + length)))
            count += length
        self.size = 2 * count  # the squared errors, then the numbers of targets

    def add(self, sums: Sums, scored: Scored) -> None:
        for block in scored._blocks():
            self._add_block(sums, block)

    def _add_block(self, sums: Sums, block: ScoredBlock) -> None:
        xp = array_module(block.outputs)
        squares, counts = sums.reshape(2, -1)
        for variable, part in self._parts:
            true = variable.select(block.targets, block.place)
            is_known = ~xp.isnan(true)
            error = xp.where(is_known, variable.select(block.outputs, block.place) - true, 0.0)
            others = tuple(axis for axis in range(true.ndim) if axis - 1 != variable.level_axis)
            terms = [error * error, is_known]
            if self.weights is not None:
                weights = variable.select(block.select_weights(self.weights), block.place)
                terms = [term * weights for term in terms]
            totals = [term.sum(axis=others, dtype=np.float64) for term in terms]
            totals_on_host = to_host(xp.concatenate([total.reshape(-1) for total in totals]))
            levels = variable.select_levels(block.place)
            squares[part][levels] += totals_on_host[: len(totals_on_host) // 2]
            counts[part][levels] += totals_on_host[len(totals_on_host) // 2 :]

    @np.errstate(invalid="ignore")  # a level may have no targets
    def values(self, sums: Sums) -> dict[str, float]:
        squares, counts = sums.reshape(2, -1)
        errors = {}
        for variable, part in self._parts:
            if self._has_several:
                errors[variable.field.name] = squares[part].sum() / counts[part].sum()
            if variable.level_axis is not None:
                errors |= zip(
                    variable.field.levels or (), squares[part] / counts[part], strict=True
                )
        names = [name for name in errors if name not in self._reported]
        return {f"rmse[{name}]": float(np.sqrt(errors[name])) for name in names}
