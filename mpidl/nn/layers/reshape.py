"""Layers without parameters that reshape, permute, select or resample the axes of a sample."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.backend.contract.basic import LinearMap
from mpidl.errors import ConfigError
from mpidl.nn.layer import Backward, Layer, Shape


class AlongAxis(Layer):
    """A fixed linear map along one axis of a sample, y = matrix @ x.

    The matrix can express slicing, flipping, padding, repetition or interpolation.

    Args:
        axis: Index of the axis, not counting the batch axis.
        matrix: The constant matrix, (outputs, inputs).

    Raises:
        ConfigError: `matrix` is not two-dimensional.
    """

    kind = "along_axis"
    recordable = True
    capturable = True

    def __init__(self, axis: int, matrix: NDArray[Any]) -> None:
        super().__init__()
        if np.ndim(matrix) != 2:
            raise ConfigError(
                f"the matrix of AlongAxis must have 2 axes, got {np.ndim(matrix)}",
                remedy="pass an array of shape (outputs, inputs)",
            )
        self.axis = axis
        self.matrix = np.asarray(matrix, np.float64)
        self._runs = _runs(self.matrix)
        self._uses = set(np.count_nonzero(self.matrix, axis=0).tolist())  # outputs per input
        self._maps: dict[tuple[Any, bool], LinearMap] = {}

    def output_shape(self, shape: Shape) -> Shape:
        outputs, inputs = self.matrix.shape
        if self.axis >= len(shape) or shape[self.axis] != inputs:
            raise self.shape_error(shape, f"axis {self.axis} must have size {inputs}")
        return (*shape[: self.axis], outputs, *shape[self.axis + 1 :])

    def _stack(self, x: Array) -> Array:
        """Reshape `x` to (batch and leading axes, this axis, trailing axes)."""
        before = math.prod(x.shape[: self.axis + 1])
        return x.reshape(before, x.shape[self.axis + 1], math.prod(x.shape[self.axis + 2 :]))

    def _multiply(self, x: Array, out: Array, *, transposed: bool) -> None:
        key = x.dtype, transposed
        if key not in self._maps:
            matrix = self.matrix.T if transposed else self.matrix
            self._maps[key] = self.ops.prepare_linear_map(matrix, x.dtype)
        self._maps[key](x, out)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (len(x), *self.output_shape(x.shape[1:])), x.dtype)
        source, target = self._stack(x), self._stack(y)
        if self._runs is None:
            self._multiply(source, target, transposed=False)
        else:
            if sum(to.stop - to.start for to, _, _ in self._runs) < len(self.matrix):
                self.ops.assign(target, 0)
            for to, origin, step in self._runs:
                self.ops.assign(target[:, to], source[:, origin][:, ::step])

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            dtarget, dsource = self._stack(dy.reshape(y.shape)), self._stack(dx)
            if self._runs is None:
                self._multiply(dtarget, dsource, transposed=True)
                return dx
            if self._uses != {1}:
                self.ops.assign(dsource, 0)
            for to, origin, step in self._runs:
                if self._uses <= {0, 1}:
                    self.ops.assign(dsource[:, origin], dtarget[:, to][:, ::step])
                else:
                    total = dsource[:, origin]
                    self.ops.add(total, dtarget[:, to][:, ::step], total, relu=False)
            return dx

        return y, backward


MAX_RUNS = 4  # up to this many slice copies are faster than a matmul


def _runs(matrix: NDArray[Any]) -> list[tuple[slice, slice, int]] | None:
    """Return the slice copies that are equivalent to multiplying by a selection matrix.

    Each copy is (output slice, input slice, step), with a step of 1 or -1.
    """
    if not np.isin(matrix, (0, 1)).all() or (matrix.sum(axis=1) > 1).any():
        return None
    sources = np.where(matrix.any(axis=1), matrix.argmax(axis=1), -1).tolist()
    spans: list[list[int]] = []  # first output, first input, count, step
    for to, origin in enumerate(sources):
        if origin < 0:
            continue
        last = spans[-1] if spans else None
        if last is not None and last[0] + last[2] == to:
            step = origin - (last[1] + (last[2] - 1) * last[3])
            if abs(step) == 1 and (last[2] == 1 or step == last[3]):
                last[2], last[3] = last[2] + 1, step
                continue
        spans.append([to, origin, 1, 1])
    if len(spans) > MAX_RUNS:
        return None
    runs = []
    for to, origin, count, step in spans:
        low = origin if step > 0 else origin - count + 1
        runs.append((slice(to, to + count), slice(low, low + count), step))
    return runs


class Reshape(Layer):
    """Reshapes each sample to `shape`, without a copy.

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
    """Flattens each sample to a vector, without a copy."""

    kind = "flatten"
    recordable = True

    def _target(self, shape: Shape) -> Shape:
        return (math.prod(shape),)


class Permute(Layer):
    """Permutes the axes of each sample, with a copy.

    Args:
        order: Axis i of an output sample is axis order[i] of the input, from 0.
    """

    kind = "permute"
    recordable = True
    capturable = True

    def __init__(self, *order: int) -> None:
        super().__init__()
        self.order = order
        self._back = tuple(order.index(axis) for axis in range(len(order)))

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != len(self.order):
            raise self.shape_error(shape, f"the layer permutes {len(self.order)} axes")
        return tuple(shape[axis] for axis in self.order)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        turned = x.transpose(0, *(axis + 1 for axis in self.order))
        y = self.workspace.get("y", turned.shape, x.dtype)
        self.ops.assign(y, turned)

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self.ops.assign(
                dx, dy.reshape(y.shape).transpose(0, *(axis + 1 for axis in self._back))
            )
            return dx

        return y, backward


class Pick(Layer):
    """Selects one index of a sample's first axis, such as a token: y (n, ...) = x[:, index].

    Args:
        index: The index to select. Negative values count from the end.
    """

    kind = "pick"
    recordable = True
    capturable = True

    def __init__(self, index: int = 0) -> None:
        super().__init__()
        self.index = index

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) < 2 or not -shape[0] <= self.index < shape[0]:
            raise self.shape_error(
                shape, f"the layer needs two or more axes and index {self.index} on the first axis"
            )
        return shape[1:]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (x.shape[0], *x.shape[2:]), x.dtype)
        self.ops.assign(y, x[:, self.index])

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self.ops.assign(dx, 0)
            self.ops.assign(dx[:, self.index], dy.reshape(y.shape))
            return dx

        return y, backward
