"""Reduces the graph of a whole grid to the graph of one point, if the model is local.

Each id of the grid's graph gets a *channel*, which is an id of the point's graph, and a position.
A model is local if only its convolutions combine different positions, and if all positions have the
same channels.

The steps of a point are divided into *stages*. A stage computes its steps for a row of points, and
keeps in ring buffers what later stages read. Each convolution thus begins a later stage than that
of its operand.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from mpidl.backend.contract.basic import Nonlinearity
from mpidl.inference.chain.graph import (
    Binary,
    Contraction,
    DenseGraph,
    Elementary,
    Fixed,
    GraphStep,
    Ids,
    Matmul,
    NotDenseError,
    Operation,
    RowSoftmax,
    Scaling,
    Standardization,
)
from mpidl.inference.export.c.convolution import (
    NUMPY_PAD_MODES,
    Convolution,
    GridGraph,
    pad_positions,
)

ANYWHERE = -(1 << 20)  # the position of a constant
ZERO = -1  # the channel of the constant 0. Other constants have lower numbers.
MIXES_POINTS = "it combines or moves the values of different points outside a convolution"
DEPENDS_ON_POSITION = "its rule depends on the position in the grid"


@dataclass(eq=False)
class Keep:
    """Writes its operand to a ring buffer. Its one result only orders the steps that read it.

    Attributes:
        mode: The padding that the buffer holds along the last axis; "" for none.
    """

    stage: int
    channels: int
    mode: str


class AxisWindow(NamedTuple):
    """The offsets first + step * range(size) along one axis, and their padding ("" for none)."""

    size: int = 1
    first: int = 0
    step: int = 1
    mode: str = ""

    @property
    def reach(self) -> int:
        return max(abs(self.first), abs(self.first + self.step * (self.size - 1)))


@dataclass(eq=False)
class Stencil:
    """Convolves a ring buffer. Without `matmul`, it copies the buffer's values at its own point."""

    stage: int
    source: Keep
    windows: tuple[AxisWindow, ...]
    matmul: Matmul | None = None


class PointGraph(GridGraph):
    """The steps that compute the outputs of any one point.

    Attributes:
        stage: The stage to which new steps belong.
        overhang: By how many points a hidden field may exceed the inputs, along each axis.
        trim: By how many points the inputs exceed the outputs at each end of each axis.
    """

    def __init__(self, features: int, overhang: Ids) -> None:
        self.stage = 0
        self.overhang = overhang
        self.trim = np.zeros_like(overhang)
        self._stages: list[int] = []
        self._halos: list[Ids] = []
        super().__init__(features)

    def _append(self, operation: Operation, operands: Sequence[Ids], shape: Sequence[int]) -> Ids:
        halo = np.max([np.zeros_like(self.trim), *map(self.measure_halo, operands)], axis=0)
        if isinstance(operation, Stencil):
            halo += [window.reach for window in operation.windows]
        self._stages.append(self.stage)
        self._halos.append(halo)
        return super()._append(operation, operands, shape)

    def measure_halo(self, ids: Ids) -> Ids:
        """Return the distance along each axis within which the inputs affect these values."""
        return np.asarray(np.max([self._halos[step] for step in np.unique(self.locate(ids))], 0))

    def find_stages(self, ids: Ids) -> Ids:
        """Return the stage of each id, and 0 for a constant."""
        return np.asarray(np.take(self._stages, self.locate(ids.clip(min=0))))

    def list_needed_steps(self) -> list[GraphStep]:
        """Return the steps by stage. Each stage but the last ends with its `Keep` steps."""

        def order(step: GraphStep) -> tuple[int, bool]:
            return int(self.find_stages(step.results).max()), isinstance(step.operation, Keep)

        return sorted(super().list_needed_steps(), key=order)

    @property
    def stencils(self) -> list[Stencil]:
        operations: list[object] = [step.operation for step in self.list_needed_steps()]
        return [operation for operation in operations if isinstance(operation, Stencil)]

    def list_modes(self, axis: int) -> set[str]:
        """Return the padding of the convolutions along an axis, with "" if some lack it."""
        windows = (stencil.windows[axis] for stencil in self.stencils)
        return {window.mode for window in windows if window.mode or window.reach}


def reduce_to_point(graph: DenseGraph, features: Ids) -> PointGraph:
    """Return the graph of one point, given the graph of a grid and its features (*grid, channels).

    Raises:
        NotDenseError: The model is not local.
    """
    steps = graph.list_needed_steps()[1:]
    grid = features.shape[:-1]
    operations: list[object] = [step.operation for step in steps]
    sizes = [operation.size for operation in operations if isinstance(operation, Convolution)]
    if any(len(size) != len(grid) for size in sizes):
        raise NotDenseError(f"a convolution does not span the {len(grid)} axes of its grid")
    overhang = (np.max([grid, *sizes], axis=0) - grid + 1) // 2
    reducer = _Reducer(PointGraph(features.shape[-1], overhang), graph.size, features)
    for step in steps:
        reducer.add_step(step)
    point = reducer.finish(graph.outputs)
    for axis in range(len(grid)):
        if "circular" in (modes := point.list_modes(axis)) and modes - {"circular", ""}:
            raise NotDenseError("it mixes circular padding with other padding along one axis")
    return point


def _list_positions(lines: Sequence[Ids]) -> Ids:
    """Return (*size, axes), given the positions along each axis."""
    return np.stack(np.meshgrid(*lines, indexing="ij"), axis=-1)


def _find_padding(line: Ids, count: int) -> tuple[int, str]:
    """Return the position of a line's first point, and the mode that pads an axis to this line."""
    if line[0] != ANYWHERE and (np.diff(line) == 1).all():
        return int(line[0]), ""
    added = len(line) - count
    for before in sorted(range(added + 1), key=lambda width: abs(2 * width - added)):
        widths = before, added - before
        padded = {mode: pad_positions(count, widths, mode) for mode in NUMPY_PAD_MODES}
        padded["zeros"] = np.pad(np.arange(count), widths, constant_values=ANYWHERE)
        for mode, positions in padded.items():
            if np.array_equal(positions, line):
                return -before, mode
    raise NotDenseError("a convolution reads a field that is rearranged, or cropped and padded")


class _Reducer:
    """Translates the steps of a grid, in their order, to steps of a point."""

    def __init__(self, point: PointGraph, size: int, features: Ids) -> None:
        self._point = point
        self._grid = features.shape[:-1]
        self._channels = np.empty(size, np.int64)
        self._positions = np.full((size, len(self._grid)), ANYWHERE)
        self._constants = {0.0: ZERO}
        self._buffers: dict[tuple[bytes, str], tuple[Keep, Ids]] = {}
        self._copies: dict[tuple[bytes, int], Ids] = {}
        self._channels[features] = point.features
        self._positions[features] = _list_positions(list(map(np.arange, self._grid)))[..., None, :]

    def add_step(self, step: GraphStep) -> None:
        operation, operands, results = step
        if isinstance(operation, Fixed):
            for result, value in zip(results.flat, operation.values.ravel().tolist(), strict=True):
                new = ZERO - len(self._constants)
                self._channels[result] = self._constants.setdefault(value, new)
        elif isinstance(operation, Convolution):
            self._add_convolution(operation, operands[0], results)
        elif isinstance(operation, Matmul | Standardization | RowSoftmax):
            self._add_pointwise(operation, operands, results)
        elif isinstance(operation, Contraction):
            self._add_pointwise(operation, operands, results.reshape(-1, 1))
        else:
            columns = [operand.reshape(-1, 1) for operand in operands]
            self._add_pointwise(operation, columns, results.reshape(-1, 1))

    def finish(self, outputs: Ids) -> PointGraph:
        """Set the outputs, which must be the channels of a centered part of the grid."""
        positions = self._positions[outputs]
        trim = positions[positions[:, 0] != ANYWHERE].min(axis=0, initial=-ANYWHERE)
        lines = [np.arange(cut, count - cut) for cut, count in zip(trim, self._grid, strict=True)]
        expected = _list_positions(lines).reshape(-1, len(lines))
        if trim.min() < 0 or not len(expected) or len(outputs) % len(expected):
            raise NotDenseError("its outputs are not a field on the grid of its inputs")
        outputs = outputs.reshape(len(expected), -1)
        if not np.array_equal(self._find_position(outputs), expected):
            raise NotDenseError(MIXES_POINTS)
        channels = self._channels[outputs]
        if (channels != channels[0]).any():
            raise NotDenseError(DEPENDS_ON_POSITION)
        self._point.outputs = self._join(channels[0])
        self._point.trim = trim
        return self._point

    def _find_position(self, rows: Ids) -> Ids:
        """Return the one position (..., axes) of the ids in each row (..., columns)."""
        positions = self._positions[rows]
        common = positions.max(axis=-2)
        if ((positions != common[..., None, :]) & (positions != ANYWHERE)).any():
            raise NotDenseError(MIXES_POINTS)
        return np.asarray(common)

    def _add_pointwise(self, operation: Operation, operands: Sequence[Ids], results: Ids) -> None:
        """Add a step in which each row of the operands gives a row of the results."""
        point = self._point
        rows = np.hstack(operands)
        self._positions[results] = self._find_position(rows)[:, None]
        constants = operation if isinstance(operation, Scaling) else ()
        keys = np.column_stack([self._channels[rows], *map(np.ravel, constants)])
        _, firsts, groups = np.unique(keys, return_index=True, return_inverse=True, axis=0)
        # In the order of their first use, the rows do not depend on the values of the weights.
        distinct, which = np.unique(firsts[groups.ravel()], return_inverse=True)
        parts = np.split(self._join(self._channels[rows[distinct]]), len(operands), axis=1)
        if isinstance(operation, Matmul | Standardization | RowSoftmax):
            channels = point.map_rows(operation, parts[0])
        elif isinstance(operation, Contraction):
            channels = point.contract(*parts)
        elif isinstance(operation, Scaling):
            channels = point.scale(parts[0].ravel(), *(each.flat[distinct] for each in operation))
        else:
            assert isinstance(operation, Nonlinearity | Elementary | Binary)
            channels = point.map(operation, *map(np.ravel, parts))
        self._channels[results] = channels.reshape(len(distinct), -1)[which]

    def _add_convolution(self, convolution: Convolution, x: Ids, results: Ids) -> None:
        # The lines through one point of the operand, which is no zero, show how it is padded.
        positions = self._find_position(x)
        index = tuple(map(int, np.unravel_index(positions[..., 0].argmax(), x.shape[:-1])))
        lines, windows, result_lines = [], [], []
        for axis, (count, size) in enumerate(zip(self._grid, convolution.size, strict=True)):
            along = np.moveaxis(positions[..., axis], axis, -1)
            lines.append(along[index[:axis] + index[axis + 1 :]])
            first, mode = _find_padding(lines[-1], count)
            start = -((size - count) // 2)
            result_lines.append(np.arange(start, start + size))
            kernel, dilation = convolution.kernel[axis], convolution.dilation[axis]
            windows.append(AxisWindow(kernel, first - start, dilation, mode))
        # All other points must follow these lines.
        expected = _list_positions(lines)
        is_zero = (expected == ANYWHERE).any(axis=-1, keepdims=True)
        if (positions != np.where(is_zero, ANYWHERE, expected)).any():
            raise NotDenseError(MIXES_POINTS)
        channels = self._channels[x[index]]
        if (self._channels[x] != np.where(is_zero, ZERO, channels)).any():
            raise NotDenseError(DEPENDS_ON_POSITION)
        mode = windows[-1].mode.replace("circular", "")  # the halo of the inputs is periodic
        source, link = self._keep(self._join(channels), mode)
        stencil = Stencil(source.stage + 1, source, tuple(windows), convolution.matmul)
        self._channels[results] = self._read(stencil, link, results.shape[1])
        self._positions[results] = _list_positions(result_lines).reshape(len(results), 1, -1)

    def _join(self, channels: Ids) -> Ids:
        """Return ids that one stage has for these channels, and make it the current stage."""
        point = self._point
        stages = point.find_stages(channels)
        last = int(stages.max())
        ids = channels.copy()
        is_constant = channels <= ZERO
        for stage in np.unique(stages[~is_constant & (stages < last)]):
            is_copied = ~is_constant & (stages == stage)
            earlier, which = np.unique(channels[is_copied], return_inverse=True)
            ids[is_copied] = self._copy(earlier, last)[which]
        point.stage = last
        if is_constant.any():
            ids[is_constant] = point.to_ids(np.array([*self._constants])[ZERO - ids[is_constant]])
        return ids

    def _keep(self, ids: Ids, mode: str) -> tuple[Keep, Ids]:
        """Return the ring buffer for ids of one stage, and the id that its readers depend on."""
        point = self._point
        if (key := (ids.tobytes(), mode)) not in self._buffers:
            point.stage = int(point.find_stages(ids).max())
            keep = Keep(point.stage, len(ids), mode)
            self._buffers[key] = keep, point.append(keep, [ids[None]], (1, 1))
        return self._buffers[key]

    def _copy(self, ids: Ids, stage: int) -> Ids:
        """Return the copies in a later stage of some ids of one stage."""
        if (key := (ids.tobytes(), stage)) not in self._copies:
            # A convolution's buffer serves too, unless its padding could replace needed values.
            modes = [mode for kept, mode in self._buffers if kept == key[0]]
            source, link = self._keep(ids, "" if self._point.overhang[-1] else max(["", *modes]))
            stencil = Stencil(stage, source, (AxisWindow(),) * len(self._grid))
            self._copies[key] = self._read(stencil, link, len(ids))
        return self._copies[key]

    def _read(self, stencil: Stencil, link: Ids, units: int) -> Ids:
        self._point.stage = stencil.stage
        return np.asarray(self._point.append(stencil, [link], (1, units))[0])
