"""Convolution and pooling layers, channels last."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from operator import lt
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.backend.contract.conv import ConvGeometry, PoolGeometry
from mpidl.backend.contract.normalization import ChannelNorm
from mpidl.base.log import logger
from mpidl.errors import ConfigError
from mpidl.nn.layer import Backward, Layer, Shape, is_builtin
from mpidl.nn.layers.padding import GhostCells, check_pad_name, read_pad_modes
from mpidl.nn.specs import ParameterSpec


class _Pool2D(Layer, base=True):
    def __init__(self, kernel: int = 2, *, stride: int | None = None, pad: int = 0) -> None:
        super().__init__()
        self.kernel = kernel
        self.stride = stride or kernel
        self.pad = pad
        if 2 * pad > kernel:
            raise ConfigError(
                f"padding must be at most half of the window size {kernel}, got {pad}",
                remedy="choose a smaller padding, so that no window contains only padding",
            )

    def _geometry(self, shape: Shape) -> PoolGeometry:
        height, width, channels = shape
        return PoolGeometry(height, width, channels, self.kernel, self.stride, self.pad)

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != 3 or min(shape[:2]) + 2 * self.pad < self.kernel:
            raise self.shape_error(
                shape,
                f"pooling by {self.kernel} needs (height, width, channels) of at least "
                f"{self.kernel} x {self.kernel}",
            )
        g = self._geometry(shape)
        return g.out_height, g.out_width, shape[2]


class MaxPool2D(_Pool2D):
    """Max-pooling of x (n, h, w, c) to y (n, oh, ow, c); incomplete windows are dropped.

    Args:
        kernel: Height and width of the windows.
        stride: Distance between windows in pixels; by default `kernel`.
        pad: Pixels of padding on each side. Padding is never selected as the maximum.

    Attributes:
        applies_relu_gradient: Whether the backward pass of this layer also applies the gradient of
            the previous layer's ReLU. Set by `fuse`.
    """

    kind = "max_pool2d"
    capturable = True
    recordable = True

    def __init__(self, kernel: int = 2, *, stride: int | None = None, pad: int = 0) -> None:
        super().__init__(kernel, stride=stride, pad=pad)
        self.applies_relu_gradient = False

    @property
    def is_tiled(self) -> bool:
        """Whether the pooling windows tile the image, which allows faster kernels."""
        return self.stride == self.kernel and self.pad == 0

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (x.shape[0], *self.output_shape(x.shape[1:])), x.dtype)
        g = self._geometry(x.shape[1:])
        argmax = None
        if self.is_tiled:
            self.ops.maxpool2d_forward(x, y, self.kernel)
        else:
            argmax = self.workspace.get("argmax", y.shape, np.int64)
            self.ops.maxpool_forward(x, y, argmax, g)

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            dy = dy.reshape(y.shape)
            if argmax is None:
                relu = self.applies_relu_gradient
                self.ops.maxpool2d_backward(dy, x, y, dx, self.kernel, relu=relu)
            else:
                self.ops.maxpool_backward(dy, argmax, dx, g)
            return dx

        return y, backward


class MaxPoolND(Layer):
    """Max-pooling of x (n, *size, c) over one to three axes; incomplete windows are dropped.

    Args:
        kernel: Size of the windows along each axis.
        stride: Distance between windows along each axis.
        pad: Padding on both sides of each axis, at most half the window size. Padding is never
            selected as the maximum.

    Raises:
        ConfigError: The arguments have different lengths, or a value is out of range.
    """

    kind = "max_pool_nd"
    capturable = True

    def __init__(self, kernel: Shape, stride: Shape, pad: Shape) -> None:
        super().__init__()
        self.kernel, self.stride, self.pad = tuple(kernel), tuple(stride), tuple(pad)
        axes = zip(kernel, stride, pad, strict=False)
        in_range = all(k > 0 and s > 0 and 0 <= 2 * p <= k for k, s, p in axes)
        if not (in_range and len(kernel) in AXES and len(kernel) == len(stride) == len(pad)):
            raise ConfigError(
                f"invalid pooling windows: kernel={kernel}, stride={stride}, pad={pad}",
                remedy="give one value per axis, for 1 to 3 axes, and pad by at most half a window",
            )

    def _geometry(self, shape: Shape) -> ConvGeometry:
        size, kernel, stride = (
            _to_3d(sizes, 1) for sizes in (shape[:-1], self.kernel, self.stride)
        )
        return ConvGeometry(size, shape[-1], shape[-1], kernel, stride, _to_3d(self.pad, 0))

    def output_shape(self, shape: Shape) -> Shape:
        axes = len(self.kernel)
        if len(shape) != axes + 1 or min(self._geometry(shape).out_size) < 1:
            raise self.shape_error(shape, f"pooling needs {AXES[axes]} of at least {self.kernel}")
        return (*self._geometry(shape).out_size[-axes:], shape[-1])

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (len(x), *self.output_shape(x.shape[1:])), x.dtype)
        g = self._geometry(x.shape[1:])
        self.ops.maxpool_nd_forward(x, y, g)

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self.ops.maxpool_nd_backward(dy.reshape(y.shape), x, y, dx, g)
            return dx

        return y, backward


class AvgPool2D(_Pool2D):
    """Average-pooling of x (n, h, w, c) to y (n, oh, ow, c); padding is not counted.

    Args:
        kernel: Height and width of the windows.
        stride: Distance between windows in pixels; by default `kernel`.
        pad: Pixels added on each side.
    """

    kind = "avg_pool2d"
    capturable = True
    recordable = True

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (x.shape[0], *self.output_shape(x.shape[1:])), x.dtype)
        g = self._geometry(x.shape[1:])
        self.ops.avgpool_forward(x, y, g)

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self.ops.avgpool_backward(dy.reshape(y.shape), dx, g)
            return dx

        return y, backward


class GlobalAvgPool(Layer):
    """Global average pooling: the mean of x (n, ..., c) over all positions, y (n, c)."""

    kind = "global_avg_pool"
    capturable = True
    recordable = True

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) < 2:
            raise self.shape_error(
                shape, "global average pooling needs a spatial axis and a channel axis"
            )
        return (shape[-1],)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        n, channels = x.shape[0], x.shape[-1]
        positions = math.prod(x.shape[1:-1])
        y = self.workspace.get("y", (n, channels), x.dtype)
        self.ops.pixel_mean(x.reshape(n, positions, channels), y)

        def backward(dy: Array) -> Array:
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self.ops.pixel_mean_back(
                self.ops.xp.ascontiguousarray(dy), dx.reshape(n, positions, channels)
            )
            return dx

        return y, backward


Sizes = int | tuple[int, ...]
AXES = {
    1: "(steps, channels)",
    2: "(height, width, channels)",
    3: "(depth, height, width, channels)",
}


def _to_3d(sizes: tuple[int, ...], fill: int) -> Any:
    """Prepend `fill` to the per-axis `sizes` until there are three, for `ConvGeometry`."""
    return (fill,) * (3 - len(sizes)) + sizes


def _as_matrix(array: Array) -> Array:
    return array.reshape(-1, array.shape[-1])


@lru_cache(maxsize=1024)
def _conv_geometry(
    shape: Shape, channels: int, groups: int, windows: tuple[Shape, ...]
) -> ConvGeometry:
    """Return a geometry for `windows`, which are the kernel size, stride, padding and dilation."""
    kernel, stride, pad, dilation = map(_to_3d, windows, (1, 1, 0, 1))
    size = _to_3d(shape[:-1], 1)
    return ConvGeometry(size, shape[-1], channels, kernel, stride, pad, dilation, groups)


class _Conv(Layer, base=True):
    """Base class of convolutions. See `Conv2D` for the arguments.

    Attributes:
        relu_gradient_is_fused: Whether the backward pass of the next layer includes this layer's
            ReLU. Set by `fuse`.
    """

    init: str | None = None  # the weight initializer, as in `Dense`
    capturable = True
    defers_gradients = True
    dimensions: int
    _ghosts: GhostCells | None = None  # None if all padding is zeros

    def __init__(  # noqa: PLR0913
        self,
        channels: int,
        kernel: Sizes = 3,
        *,
        stride: Sizes = 1,
        pad: Sizes | str = "same",
        pad_mode: str | Sequence[str] = "zeros",
        dilation: Sizes = 1,
        groups: int = 1,
        bias: bool = True,
        relu: bool = False,
    ) -> None:
        super().__init__()
        self.channels = channels
        self.groups = groups
        self.bias = bias
        self.has_relu = relu
        self.kernel_size = self._per_axis(kernel)
        self.strides = self._per_axis(stride)
        self.dilation = self._per_axis(dilation)
        same = tuple(d * (k - 1) // 2 for k, d in zip(self.kernel_size, self.dilation, strict=True))
        self.pads = same if isinstance(pad, str) else self._per_axis(pad)
        self.relu_gradient_is_fused = False
        if isinstance(pad, str):
            check_pad_name(pad, same, type(self).__name__)
        modes = read_pad_modes(pad_mode, self.dimensions, type(self).__name__)
        widths = tuple(
            0 if mode == "zeros" else n for mode, n in zip(modes, self.pads, strict=True)
        )
        if any(widths):
            self._ghosts = GhostCells(widths, modes)
        elif set(modes) != {"zeros"} and any(same) and not any(self.pads):
            logger.warning(f"{type(self).__name__}: pad_mode has no effect with pad={pad}")

    def _renamed_arguments(self) -> dict[str, object]:
        windows = {"kernel": self.kernel_size, "stride": self.strides, "pad": self.pads}
        return {**windows, "pad_mode": self._ghosts.modes if self._ghosts else "zeros"}

    def _per_axis(self, value: Sizes) -> tuple[int, ...]:
        sizes = (value,) * self.dimensions if isinstance(value, int) else tuple(value)
        if len(sizes) != self.dimensions:
            raise ConfigError(
                f"expected one value per axis of a convolution over {self.dimensions} axes, got "
                f"{value}",
                where=type(self).__name__,
                remedy=f"give one number for all axes, or {self.dimensions} numbers",
            )
        return sizes

    def _geometry(self, shape: Shape) -> ConvGeometry:
        """Return the geometry of the convolution in the 3-D form that the general kernels take."""
        windows = self.kernel_size, self.strides, self.pads, self.dilation
        return _conv_geometry(tuple(shape), self.channels, self.groups, windows)

    def _add_ghosts(self, x: Array) -> tuple[Array, ConvGeometry]:
        """Return the input with its circular or reflected padding, and the geometry for it."""
        if self._ghosts is None:
            return x, self._geometry(x.shape[1:])
        padded = self._ghosts.pad(x, self.ops, self.workspace)
        zeros = tuple(n - width for n, width in zip(self.pads, self._ghosts.widths, strict=True))
        windows = self.kernel_size, self.strides, zeros, self.dilation
        return padded, _conv_geometry(padded.shape[1:], self.channels, self.groups, windows)

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != self.dimensions + 1:
            raise self.shape_error(
                shape, f"a {self.dimensions}-D convolution needs {AXES[self.dimensions]}"
            )
        if shape[-1] % self.groups or self.channels % self.groups:
            raise self.shape_error(
                shape,
                f"groups={self.groups} must divide the numbers of input channels ({shape[-1]}) and "
                f"output channels ({self.channels})",
            )
        if self._ghosts is not None and any(map(lt, shape, self._ghosts.min_size)):
            raise self.shape_error(
                shape, f"this pad_mode needs a size of at least {self._ghosts.min_size}"
            )
        out = self._geometry(shape).out_size[3 - self.dimensions :]
        if min(out) < 1:
            raise self.shape_error(
                shape,
                f"the kernel {self.kernel_size} with padding {self.pads} is larger than the input",
            )
        return (*out, self.channels)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        inputs = shape[-1] // self.groups
        weight = ParameterSpec(
            "weight",
            (*self.kernel_size, inputs, self.channels),
            self.init or ("he_normal" if self.has_relu else "lecun_normal"),
            fan_in=math.prod(self.kernel_size) * inputs,
        )
        return [weight, ParameterSpec("bias", (self.channels,))] if self.bias else [weight]

    def flops(self, shape: Shape) -> float:
        products = math.prod(self.kernel_size) * shape[-1] / self.groups
        return 2.0 * math.prod(self.output_shape(shape)) * products

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (x.shape[0], *self.output_shape(x.shape[1:])), x.dtype)
        if self.ops.fuses_glue and is_builtin(self) and self._geometry(x.shape[1:]).is_product:
            self._multiply(x, y)
        else:
            self.convolve(x, y, self.value("bias") if self.bias else None)

        def backward(dy: Array) -> Array | None:
            dy = dy.reshape(y.shape)
            if self.has_relu and not self.relu_gradient_is_fused:
                self.ops.relu_backward(dy, y, dy)
            dx = self._dx_buffer(x.shape, x.dtype)
            self._backward(x, dy, self.gradient("bias") if self.bias else None, dx)
            return dx

        return y, backward

    @property
    def _overwrites_gradient(self) -> bool:
        return self.has_relu

    def _multiply(self, x: Array, y: Array) -> None:
        """Compute a 1x1 convolution as one matmul, including its bias and a residual addition."""
        bias = self.addend("bias") if self.bias else None
        pixels, weight, out = map(_as_matrix, (x, self.value("weight"), y))
        addend = None if self.has_relu else self._take_output_addend(out.shape)
        if addend is None:
            self.ops.dense_forward(pixels, weight, bias, out, relu=self.has_relu)
        else:
            self.ops.matmul_add(pixels, weight, bias, addend, out)

    def convolve(self, x: Array, y: Array, bias: Array | None, **more: Any) -> None:
        """Write act(conv(x, weight) + bias) to `y`. Keyword arguments go to `ops.conv_forward`."""
        x, g = self._add_ghosts(x)
        self.ops.conv_forward(x, self.value("weight"), bias, y, g, relu=self.has_relu, **more)

    def convolve_and_normalize(self, x: Array, y: Array, norm: ChannelNorm) -> None:
        """Write norm(conv(x, weight) + bias) to `y`, with the norm's running statistics."""
        bias = self.value("bias") if self.bias else None
        x, g = self._add_ghosts(x)
        self.ops.conv_norm_forward(x, self.value("weight"), bias, y, g, norm)

    def _backward(self, x: Array, dy: Array, dbias: Array | None, dx: Array | None) -> None:
        x, g = self._add_ghosts(x)
        if dx is not None and self._ghosts is not None:
            dpadded = self.workspace.passing("dpadded", x.shape, x.dtype)
            self.ops.conv_backward_input(dy, self.value("weight"), dpadded, g)
            self._ghosts.fold(dpadded, dx, self.ops)
        elif dx is not None:
            weight = self.value("weight")
            addend = self._take_gradient_addend((-1, x.shape[-1])) if g.is_product else None
            if addend is None:
                self.ops.conv_backward_input(dy, weight, dx, g)
            else:
                operands = _as_matrix(dy), _as_matrix(weight).T
                self.ops.matmul_add(*operands, None, addend, _as_matrix(dx))
        self.compute_gradients(
            lambda: self.ops.conv_backward_weights(x, dy, self.gradient("weight"), dbias, g)
        )


class Conv1D(_Conv):
    """A 1-D convolution from x (n, steps, c) to y (n, steps, channels).

    The weight has shape (kernel, c / groups, channels). See `Conv2D` for the arguments.
    """

    kind = "conv1d"
    recordable = True
    dimensions = 1


class Conv3D(_Conv):
    """A 3-D convolution from x (n, d, h, w, c) to y (n, d, h, w, channels).

    The weight has shape (kd, kh, kw, c / groups, channels). See `Conv2D` for the arguments.
    """

    kind = "conv3d"
    recordable = True
    dimensions = 3


class Conv2D(_Conv):
    """A 2-D convolution from x (n, h, w, c) to y (n, oh, ow, channels).

    The weight has shape (kh, kw, c / groups, channels). `kernel`, `stride`, `pad` and `dilation`
    each take one integer for all axes, or one per axis.

    Args:
        channels: Number of output channels.
        kernel: Kernel size.
        stride: Stride of the kernel.
        pad: Points added on each side; "same" keeps height and width (odd kernels, stride 1).
        pad_mode: The boundary condition, for all axes or as a tuple with one for each: "zeros",
            "circular" (periodic), or "reflect" (mirrored, without repeating the edge).
        dilation: Distance between adjacent kernel elements.
        groups: Number of blocks of channels that are convolved separately.
        bias: Whether to add a bias.
        relu: Apply a ReLU to the output.

    Example:
        >>> from mpidl.nn import Conv2D
        >>> Conv2D(16, 3, stride=2, relu=True).output_shape((28, 28, 1))
        (14, 14, 16)
    """

    kind = "conv2d"
    recordable = True
    dimensions = 2


class ConvTranspose2D(Layer):
    """Transposed convolution: the gradient of a convolution with respect to its input.

    x (n, h, w, c) to y (n, (h - 1) stride + kernel - 2 pad, ..., channels); weight is (kernel,
    kernel, channels, c).

    Args:
        channels: Number of output channels.
        kernel: Height and width of the kernel.
        stride: The upsampling factor.
        pad: Pixels removed on each side of the output.
        output_pad: Pixels added at the bottom and on the right: fewer than the stride.
        bias: Whether to add a bias.
        relu: Apply a ReLU to the output.

    Raises:
        ConfigError: `output_pad` is too large.
    """

    kind = "conv_transpose2d"
    capturable = True

    def __init__(
        self,
        channels: int,
        kernel: int = 2,
        *,
        stride: int = 2,
        pad: int = 0,
        output_pad: int = 0,
        bias: bool = True,
        relu: bool = False,
    ) -> None:
        super().__init__()
        self.channels = channels
        self.kernel = kernel
        self.stride = stride
        self.pad = pad
        self.output_pad = output_pad
        self.bias = bias
        self.has_relu = relu
        if not 0 <= output_pad < stride:
            raise ConfigError(
                f"output_pad must be at least 0 and less than stride; got output_pad={output_pad}, "
                f"stride={stride}",
                remedy="choose a smaller output_pad or a larger stride",
            )

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != 3:
            raise self.shape_error(shape, f"a 2-D convolution needs {AXES[2]}")
        more = self.kernel - 2 * self.pad + self.output_pad
        height, width = ((size - 1) * self.stride + more for size in shape[:2])
        if min(height, width) < 1:
            raise self.shape_error(
                shape, f"with padding {self.pad} and kernel {self.kernel} the output is empty"
            )
        return height, width, self.channels

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        k = self.kernel
        init = "he_normal" if self.has_relu else "lecun_normal"
        fan_in = max(1, k * k // self.stride**2) * shape[2]
        weight = ParameterSpec("weight", (k, k, self.channels, shape[2]), init, fan_in=fan_in)
        return [weight, ParameterSpec("bias", (self.channels,))] if self.bias else [weight]

    def flops(self, shape: Shape) -> float:
        return 2.0 * math.prod(shape) * self.kernel**2 * self.channels

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        height, width, _ = self.output_shape(x.shape[1:])
        g = ConvGeometry(
            (1, height, width),
            self.channels,
            x.shape[-1],
            (1, self.kernel, self.kernel),
            (1, self.stride, self.stride),
            (0, self.pad, self.pad),
        )
        y = self.workspace.get("y", (x.shape[0], height, width, self.channels), x.dtype)
        self.ops.conv_backward_input(x, self.value("weight"), y, g)
        if self.bias:
            self.ops.bias_act(y.reshape(-1, self.channels), self.value("bias"), relu=self.has_relu)
        elif self.has_relu:
            self.ops.relu_forward(y, y)

        def backward(dy: Array) -> Array | None:
            dy = dy.reshape(y.shape)
            if self.has_relu:
                self.ops.relu_backward(dy, y, dy)
            self.ops.conv_backward_weights(dy, x, self.gradient("weight"), None, g)
            if self.bias:
                self.ops.column_sums(dy.reshape(-1, self.channels), self.gradient("bias"))
            if not self.needs_input_gradient:
                return None
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self.ops.conv_forward(dy, self.value("weight"), None, dx, g)
            return dx

        return y, backward
