"""Layers that supply or apply constants: coordinate grids, learned tensors and affine maps."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.nn.layer import Backward, Layer, Shape, ShapePreserving
from mpidl.nn.specs import ParameterSpec


class Coordinates(Layer):
    """Appends one coordinate channel per axis: x (n, *size, c) to y (n, *size, c + axes).

    Point i of s along an axis has the coordinate i / s, as in the grid embedding of neuraloperator.
    This lets convolutions depend on position, such as the distance to a boundary.

    Attributes:
        part: Under spatial parallelism, (index, count): the rows of the field are split into
            `count` shards, and this rank holds shard `index`.
    """

    kind = "coordinates"
    capturable = True

    def __init__(self) -> None:
        super().__init__()
        self.part = (0, 1)
        self._grids: dict[tuple[Shape, str], Array] = {}

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) < 2:
            raise self.shape_error(shape, "coordinates need fields (*size, channels)")
        return (*shape[:-1], shape[-1] + len(shape) - 1)

    def grid(self, size: Shape) -> NDArray[np.float64]:
        """Return the coordinates (*size, axes) of this rank's points."""
        index, parts = self.part
        axes = [np.arange(length) / length for length in size]
        axes[0] = (index + axes[0]) / parts
        return np.stack(np.meshgrid(*axes, indexing="ij"), axis=-1)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        size, channels = x.shape[1:-1], x.shape[-1]
        key = size, x.dtype.str
        if key not in self._grids:
            self._grids[key] = self.ops.to_device(self.grid(size).astype(x.dtype))
        y = self.workspace.get("y", (*x.shape[:-1], channels + len(size)), x.dtype)
        y[..., :channels] = x
        y[..., channels:] = self._grids[key]

        def backward(dy: Array) -> Array | None:
            if not self.needs_input_gradient:
                return None
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            dx[...] = dy.reshape(y.shape)[..., :channels]
            return dx

        return y, backward


class Constant(Layer):
    """A learned or fixed tensor y (1, *shape) that ignores its input, for use in a `LayerGraph`.

    Args:
        shape: Shape of the tensor, without the batch axis.
        values: Fixed values. If omitted, the tensor is a trainable parameter.
    """

    kind = "constant"
    recordable = True
    capturable = True

    def __init__(self, shape: Shape, *, values: NDArray[Any] | None = None) -> None:
        super().__init__()
        self.shape = shape
        self.values = values
        self._on_device: Array | None = None

    def output_shape(self, shape: Shape) -> Shape:
        return self.shape

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        if self.values is not None:
            return []
        return [ParameterSpec("weight", self.shape, "small_normal")]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        if self.values is None:
            values = self.value("weight")
        else:
            dtype = self.parameters.compute_dtype
            if self._on_device is None or self._on_device.dtype != dtype:
                self._on_device = self.ops.to_device(np.asarray(self.values, np.float64)).astype(
                    dtype
                )
            values = self._on_device
        y = self.workspace.get("y", (1, *self.shape), self.parameters.compute_dtype)
        self.ops.assign(y, values)

        def backward(dy: Array) -> None:
            if self.values is None:
                self.ops.assign(self.gradient("weight"), dy.reshape(self.shape))

        return y, backward


class Affine(ShapePreserving):
    """An elementwise affine map with fixed scalars, y = factor * x + shift.

    Args:
        factor: The multiplier.
        shift: The offset.
    """

    kind = "affine"
    capturable = True

    def __init__(self, factor: float = 1.0, shift: float = 0.0) -> None:
        super().__init__()
        self.factor = factor
        self.shift = shift

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        xp = self.ops.xp
        y = self.workspace.get("y", x.shape, x.dtype)
        xp.multiply(x, self.factor, out=y)
        if self.shift:
            xp.add(y, self.shift, out=y)

        def backward(dy: Array) -> Array:
            xp.multiply(dy, self.factor, out=dy)
            return dy

        return y, backward
