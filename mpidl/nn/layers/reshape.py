"""Layers that only change the shape."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.errors import ConfigError
from mpidl.nn.layer import Backward, Layer, Shape


class AlongAxis(Layer):
    """y = matrix @ x along one axis of a sample.

    One matrix takes a part of an axis, another turns it round, pads, repeats or interpolates it.

    Args:
        axis: Number of the axis from 0, without that of the batch.
        matrix: (outputs, inputs), fixed.

    Raises:
        ConfigError: It is no matrix.
    """

    kind = "along_axis"
    capturable = True

    def __init__(self, axis: int, matrix: NDArray[Any]) -> None:
        super().__init__()
        if np.ndim(matrix) != 2:
            raise ConfigError(
                f"the matrix of AlongAxis has {np.ndim(matrix)} axes", remedy="give it two"
            )
        self.axis = axis
        self.matrix = np.asarray(matrix, np.float64)
        self._runs = _runs(self.matrix)
        self._held: Array | None = None

    def output_shape(self, shape: Shape) -> Shape:
        outputs, inputs = self.matrix.shape
        if self.axis >= len(shape) or shape[self.axis] != inputs:
            raise self.shape_error(shape, f"axis {self.axis} has to have the size {inputs}")
        return (*shape[: self.axis], outputs, *shape[self.axis + 1 :])

    def _stack(self, x: Array) -> Array:
        """(samples and axes before, this axis, axes behind)."""
        before = math.prod(x.shape[: self.axis + 1])
        return x.reshape(before, x.shape[self.axis + 1], math.prod(x.shape[self.axis + 2 :]))

    def _weights(self, dtype: Any) -> Array:
        if self._held is None or self._held.dtype != dtype:
            self._held = self.ops.to_device(self.matrix).astype(dtype)
        return self._held

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (len(x), *self.output_shape(x.shape[1:])), x.dtype)
        source, target = self._stack(x), self._stack(y)
        if self._runs is None:
            self.ops.matmul_each(self._weights(x.dtype), source, target)
        else:
            if sum(to.stop - to.start for to, _, _ in self._runs) < len(self.matrix):
                target[...] = 0
            for to, of, step in self._runs:
                target[:, to] = source[:, of][:, ::step]

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            given, found = self._stack(dy.reshape(y.shape)), self._stack(dx)
            if self._runs is None:
                self.ops.matmul_each(self._weights(x.dtype).T, given, found)
                return dx
            found[...] = 0
            for to, of, step in self._runs:
                found[:, of] += given[:, to][:, ::step]
            return dx

        return y, backward


MOST_RUNS = 4  # copies that are faster than a product


def _runs(matrix: NDArray[Any]) -> list[tuple[slice, slice, int]] | None:
    """Parts of the outputs that are parts of the inputs: (to, of, 1 or -1); None: too many."""
    if not np.isin(matrix, (0, 1)).all() or (matrix.sum(axis=1) > 1).any():
        return None
    sources = np.where(matrix.any(axis=1), matrix.argmax(axis=1), -1).tolist()
    found: list[list[int]] = []  # first output, first input, count, step
    for to, of in enumerate(sources):
        if of < 0:
            continue
        last = found[-1] if found else None
        if last is not None and last[0] + last[2] == to:
            step = of - (last[1] + (last[2] - 1) * last[3])
            if abs(step) == 1 and (last[2] == 1 or step == last[3]):
                last[2], last[3] = last[2] + 1, step
                continue
        found.append([to, of, 1, 1])
    if len(found) > MOST_RUNS:
        return None
    runs = []
    for to, of, count, step in found:
        low = of if step > 0 else of - count + 1
        runs.append((slice(to, to + count), slice(low, low + count), step))
    return runs


class Reshape(Layer):
    """y (n, *shape) = x, without a copy.

    Args:
        shape: Shape of an output sample.
    """

    kind = "reshape"
    capturable = True
    recordable = True

    def __init__(self, *shape: int) -> None:
        super().__init__()
        self.shape = shape

    def output_shape(self, shape: Shape) -> Shape:
        if math.prod(shape) != math.prod(self._target(shape)):
            raise self.shape_error(shape, f"the layer reshapes them to {self.shape}")
        return self._target(shape)

    def _target(self, shape: Shape) -> Shape:
        return self.shape

    def activation_elements(self, shape: Shape) -> int:
        return 0

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        before = x.shape
        return x.reshape(before[0], *self._target(before[1:])), lambda dy: dy.reshape(before)


class Flatten(Reshape):
    """y (n, size) = x, without a copy."""

    kind = "flatten"
    recordable = True

    def _target(self, shape: Shape) -> Shape:
        return (math.prod(shape),)


class Permute(Layer):
    """The axes of a sample in another order: a copy.

    Args:
        order: Axis i of an output sample is axis order[i] of the input, from 0.
    """

    kind = "permute"
    capturable = True

    def __init__(self, *order: int) -> None:
        super().__init__()
        self.order = order
        self._back = tuple(order.index(axis) for axis in range(len(order)))

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != len(self.order):
            raise self.shape_error(shape, f"the layer orders {len(self.order)} axes")
        return tuple(shape[axis] for axis in self.order)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        turned = x.transpose(0, *(axis + 1 for axis in self.order))
        y = self.workspace.get("y", turned.shape, x.dtype)
        y[...] = turned

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            dx[...] = dy.reshape(y.shape).transpose(0, *(axis + 1 for axis in self._back))
            return dx

        return y, backward


class Pick(Layer):
    """One element of the first axis of a sample, such as a token: y (n, ...) = x[:, index].

    Args:
        index: From 0; negative ones count from the end.
    """

    kind = "pick"
    capturable = True

    def __init__(self, index: int = 0) -> None:
        super().__init__()
        self.index = index

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) < 2 or not -shape[0] <= self.index < shape[0]:
            raise self.shape_error(shape, f"the layer picks element {self.index} of several")
        return shape[1:]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (x.shape[0], *x.shape[2:]), x.dtype)
        y[...] = x[:, self.index]

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            dx[...] = 0
            dx[:, self.index] = dy.reshape(y.shape)
            return dx

        return y, backward
