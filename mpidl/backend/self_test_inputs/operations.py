"""Example workloads for the GPU self-test: matmuls, convolutions, transforms and CUDA graphs.

An operation takes `ExampleInputs` and a size multiplier. It allocates its arrays and returns a
function that runs the workload and returns the results. Inputs are identical on all backends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.contract.normalization import ChannelNorm, GroupNormPass
from mpidl.backend.contract.sequence import CacheView
from mpidl.backend.waves import Waves

Work = Callable[[], Sequence[Any]]


class ExampleInputs:
    """Creates the input and output arrays of an operation.

    Args:
        ops: Backend on which the arrays are allocated.
        dtype: Data type of activations and weights.
        rounded: All random values are rounded so that this dtype represents them exactly.
    """

    def __init__(self, ops: Any, dtype: Any = np.float32, rounded: Any = np.float32) -> None:
        self.ops, self.dtype = ops, np.dtype(dtype)
        self._rounded = np.dtype(rounded)
        self._random = np.random.default_rng(5)

    def normal(self, *shape: int, dtype: Any = None, least: float = 0.0) -> Array:
        """Return normally distributed values, shifted away from 0 by `least`."""
        drawn = self._random.standard_normal(shape, np.float32)
        drawn = (drawn + np.copysign(np.float32(least), drawn)).astype(self._rounded)
        array: Array = self.ops.to_device(drawn.astype(dtype or self.dtype))
        return array

    def empty(self, *shape: int) -> Array:
        """Allocate an output array."""
        array: Array = self.ops.xp.empty(shape, self.dtype)
        return array

    def sums(self, *shape: int) -> Array:
        """Allocate an output array in the accumulation dtype."""
        array: Array = self.ops.xp.empty(shape, accumulator(self.dtype))
        return array


Operation = Callable[[ExampleInputs, int], Work]


def product(make: ExampleInputs, size: int) -> Work:
    """Return a test workload with a dense layer's three matmuls, covering all operand layouts."""
    rows, inputs, outputs = 32 * size, 24 * size, 40 * size
    x, w, dy = make.normal(rows, inputs), make.normal(inputs, outputs), make.normal(rows, outputs)
    b = make.normal(outputs, dtype=accumulator(make.dtype))
    y, dx, dw = make.empty(rows, outputs), make.empty(rows, inputs), make.sums(inputs, outputs)

    def work() -> Sequence[Any]:
        make.ops.matmul(x, w, y, b, relu=True)
        make.ops.matmul(dy, w.T, dx)
        make.ops.matmul(x.T, dy, dw)
        return y, dx, dw

    return work


def rounded_product(make: ExampleInputs, size: int) -> Work:
    """Return a test workload with a TF32 matmul whose operands need no rounding."""
    a, b = (make.normal(64 * size, 64 * size, dtype=np.float16) for _ in range(2))
    a, b = a.astype(np.float32), b.astype(np.float32)
    out, ops = make.ops.xp.empty((64 * size, 64 * size), np.float32), make.ops
    ops = ops.with_tf32() if ops.name == "cupy" else ops

    def work() -> Sequence[Any]:
        ops.matmul(a, b, out)
        return (out,)

    return work


def biased(make: ExampleInputs, size: int, *, relu: bool = False) -> Work:
    """Return a test workload that runs a matmul with a bias, and optionally a ReLU."""
    x, w, b, y = _dense_layer(make, size)

    def work() -> Sequence[Any]:
        make.ops.matmul(x, w, y, b, relu=relu)
        return (y,)

    return work


def residual_product(make: ExampleInputs, size: int) -> Work:
    """Return a test workload with matmuls that add a residual, with and without a bias."""
    x, w, b, y = _dense_layer(make, size)
    residual, unbiased = make.normal(*y.shape), make.empty(*y.shape)

    def work() -> Sequence[Any]:
        make.ops.matmul_add(x, w, b, residual, y)
        make.ops.matmul_add(x, w, None, residual, unbiased)
        return y, unbiased

    return work


def _dense_layer(make: ExampleInputs, size: int) -> tuple[Array, Array, Array, Array]:
    """Return the input, weight, bias and output of a dense layer."""
    rows, inputs, outputs = 32 * size, 24 * size, 40 * size
    x, w = make.normal(rows, inputs), make.normal(inputs, outputs)
    return x, w, make.normal(outputs), make.empty(rows, outputs)


def activated(make: ExampleInputs, size: int, *, kind: str, backward: bool = False) -> Work:
    """Return a test workload that runs a dense layer with an activation, as in training.

    Args:
        kind: "relu" or "gelu_tanh".
        backward: Run only the backward pass: the matmul that computes the next layer's input
            gradient, followed by the backward of the activation.
    """
    x, w, b, y = _dense_layer(make, size)
    if kind == "relu":  # keep the sums away from 0, where rounding would decide the gradient
        b = make.normal(len(b), least=1.0) * make.dtype.type(8 * len(w) ** 0.5)
    dy, later = make.normal(*y.shape), make.normal(len(b), len(b))
    z, dz, space = make.empty(*y.shape), make.empty(*y.shape), make.ops.workspace()

    def run_forward() -> Any:
        if kind == "relu":
            return make.ops.dense_rectified(x, w, b, y, space.get)
        make.ops.dense_activated(x, w, b, z, y, kind)
        return z

    saved, before = run_forward(), y if kind == "relu" else z

    def work() -> Sequence[Any]:
        if backward:
            _gradient(make.ops, (dy, later, dz), kind, saved, (before, y))
            return (dz,)
        run_forward()
        return before, y

    return work


def bias_gradient(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that computes the weight and bias gradients of a dense layer."""
    x, w, b, y = _dense_layer(make, size)
    dy, dw, db = make.normal(*y.shape), make.sums(*w.shape), make.sums(len(b))

    def work() -> Sequence[Any]:
        make.ops.dense_backward(x, w, dy, dw, db, None)
        return dw, db

    return work


def _gradient(
    ops: Any, product: tuple[Array, Array, Array], kind: str, kept: Any, passed: tuple[Array, Array]
) -> None:
    """Run a matmul followed by an activation's backward, fused if the backend supports it.

    Args:
        product: The two operands and the output.
        kind: Name of the activation.
        kept: The saved array for `ops.matmul_back`, or None to disable fusion.
        passed: Input and output of the activation.
    """
    if kept is None or not ops.matmul_back(*product, kind, kept):
        ops.matmul(*product)
        ops.act_backward(product[2], *passed, product[2], kind)


def convolution(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that runs two 3x3 convolutions forward and backward.

    One convolution has many pixels, and the other has many channels.
    """
    few = min(size, 8)
    works = [
        _convolve(make, 2 * size, 7 * few, 8 * few),
        _convolve(make, size, 4, 32 * min(size + 3, 16)),
    ]
    return lambda: [result for work in works for result in work()]


def medium_convolution(make: ExampleInputs, size: int) -> Work:
    """Return a test workload with a convolution whose tiles have 64 columns."""
    return _convolve(make, size, 4, 40)


def unaligned_convolution(make: ExampleInputs, size: int) -> Work:
    """Return a test workload with a convolution whose channels do not fill 16-byte vectors."""
    return _convolve(make, size, 4, 67)


def stem_convolution(make: ExampleInputs, size: int) -> Work:
    """Return a test workload with a strided convolution of RGB images."""
    return _run_conv(make, size, ConvGeometry((1, 9, 9), 3, 16, (1, 3, 7), (1, 2, 2), (0, 1, 3)))


def grouped_convolution(make: ExampleInputs, size: int, *, group: int = 1) -> Work:
    """Return a test workload with a strided convolution that has `group` channels per group."""
    side, channels = 9 * min(size, 6), 24 * min(size, 4)
    shape = (1, side, side), channels, channels, (1, 3, 3), (1, 1, 2), (0, 1, 1)
    return _run_conv(make, 2 * size, ConvGeometry(*shape, groups=channels // group))


def _convolve(make: ExampleInputs, images: int, side: int, channels: int) -> Work:
    g = ConvGeometry((1, side, side), channels, channels, (1, 3, 3), pad=(0, 1, 1))
    return _run_conv(make, images, g)


def _run_conv(make: ExampleInputs, images: int, g: ConvGeometry) -> Work:
    x = make.normal(images, *g.size, g.in_channels)
    w = make.normal(*g.kernel, g.in_channels // g.groups, g.out_channels)
    dy = make.normal(images, *g.out_size, g.out_channels)
    y, dx = make.empty(*dy.shape), make.empty(*x.shape)
    dw, db = make.sums(*w.shape), make.sums(g.out_channels)

    def work() -> Sequence[Any]:
        make.ops.conv_forward(x, w, None, y, g)
        make.ops.conv_backward_input(dy, w, dx, g)
        make.ops.conv_backward_weights(x, dy, dw, db, g)
        return y, dx, dw, db

    return work


def batch_norm(make: ExampleInputs, size: int) -> Work:
    """Return a test workload for batch norm + ReLU and its backward, with and without residual."""
    works = [_normalize(make, 2000 * size, added=added) for added in (False, True)]
    return lambda: [result for work in works for result in work()]


def _normalize(make: ExampleInputs, rows: int, *, added: bool) -> Work:
    cols, space = 48, make.ops.workspace()
    # No output is so close to 0 that rounding decides whether the ReLU lets its gradient pass
    x, dy = make.normal(1, rows, cols, least=0.3), make.normal(1, rows, cols)
    out, given, dx = (make.empty(1, rows, cols) for _ in range(3))
    weight, bias, mean, variance, dweight, dbias = (make.sums(cols) for _ in range(6))

    def work() -> Sequence[Any]:
        for array, value in ((weight, 1.5), (bias, 0.1), (mean, 0.0), (variance, 1.0)):
            array[...] = value
        norm = ChannelNorm(
            weight, bias, mean, variance, space.get, None, relu=True, momentum=0.1, eps=1e-5
        )
        norm.addend = x if added else None
        given[...] = dy
        make.ops.batch_norm_forward(norm, x, out, train=True)
        gradients = dweight, dbias
        make.ops.batch_norm_backward(norm, given, x, out, gradients, to_input=True, dx=dx)
        return out, dx, mean, variance, dweight / rows, dbias / rows, *([given] if added else [])

    return work


def group_norm(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that runs group norm with ReLU forward and backward."""
    samples, rows, cols, space = 3 * size, 500, 48, make.ops.workspace()
    shape = samples, rows, cols
    # No output is so close to 0 that rounding decides whether the ReLU lets its gradient pass
    x, dy = make.normal(*shape, least=0.3), make.normal(*shape)
    out, gradient = make.empty(*shape), make.empty(*shape)
    weight, bias, dweight, dbias = (make.sums(cols) for _ in range(4))

    def work() -> Sequence[Any]:
        weight[...], bias[...], gradient[...] = 1.5, 0.1, dy
        norm = GroupNormPass(weight, bias, 8, space.get, 1, None, relu=True, eps=1e-5)
        make.ops.group_norm_forward(norm, x, out)
        make.ops.group_norm_backward(norm, gradient, x, out, (dweight, dbias), to_input=True)
        return out, gradient, dweight / (samples * rows), dbias / (samples * rows)

    return work


def field_loss(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that computes the relative L2 loss of a few large samples."""
    count = 200_000 * size
    x, target = make.normal(2, count), make.normal(2, count, dtype=accumulator(make.dtype))
    loss, dx = make.sums(2), make.empty(2, count)

    def work() -> Sequence[Any]:
        make.ops.pair_loss(x, target, loss, dx, kind="relative_l2", scale=100.0)
        return loss, dx

    return work


def caching(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that writes keys and values to a floating-point KV cache."""
    x, at = make.normal(40 * size, 3, 2, 32), make.ops.to_device(np.arange(40 * size)[::-1].copy())
    keys, values = (make.empty(40 * size, 1, 2, 32) for _ in range(2))
    cache = CacheView(keys, values, at)

    def work() -> Sequence[Any]:
        make.ops.cache_rows(x, at, cache)
        return keys, values

    return work


def attention(make: ExampleInputs, size: int, *, dim: int = 64) -> Work:
    """Return a test workload that runs causal attention forward and backward."""
    tokens, heads = 40 * size, 2
    shape = min(size, 8), tokens, heads, dim
    q, k, v, dout = (make.normal(*shape) for _ in range(4))
    out, dq, dk, dv = (make.empty(*shape) for _ in range(4))
    lse, how = make.sums(shape[0], heads, tokens), {"scale": dim**-0.5, "causal": True}

    def work() -> Sequence[Any]:
        make.ops.attention_forward(q, k, v, out, lse, **how)
        make.ops.attention_backward(dout, q, k, v, out, lse, dq, dk, dv, **how)
        return out, dq, dk, dv

    return work


def transform(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that runs a real 2-D FFT and its inverse, as `SpectralConv` does."""
    x, fft = make.normal(2, 12 * size, 10 * size, 3, dtype=np.float32), make.ops.xp.fft

    def work() -> Sequence[Any]:
        spectrum = fft.rfftn(x, axes=(1, 2))
        return (fft.irfftn(spectrum * 2, s=x.shape[1:3], axes=(1, 2)),)

    return work


def few_modes(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that keeps only the lowest Fourier modes of real images."""
    modes, x = 4, make.normal(2, 12 * size, 10 * size, 3, dtype=np.float32)
    y, fft, space = make.ops.xp.empty_like(x), make.ops.xp.fft, make.ops.workspace()
    waves = Waves(make.ops, x.shape[1:3], modes, np.float32)
    kept = make.ops.xp.empty((2, 2, 2 * modes * modes, 3), np.float32)

    def work() -> Sequence[Any]:
        if make.ops.matrix_modes:
            waves.analyze(x, kept, space)
            waves.compose(kept, y, space)
            return (y,)
        spectrum = fft.rfftn(x, axes=(1, 2))
        spectrum[:, modes:-modes], spectrum[:, :, modes:] = 0, 0
        return (fft.irfftn(spectrum, s=x.shape[1:3], axes=(1, 2)),)

    return work


def largest(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that selects, packs and unpacks the top-k elements of a gradient."""
    x, y = (make.normal(3000 * size, dtype=np.float32) for _ in range(2))

    def work() -> Sequence[Any]:
        index, value = make.ops.topk(x, 100)
        packet = np.ones((2, 200), np.uint16)
        make.ops.topk_pack(index, value, packet)
        make.ops.topk_unpack(packet, y, 1)
        return (y,)

    return work


def whole_sum(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that sums arrays large enough to need many thread blocks."""
    x, sums = make.normal(30_000 * size, dtype=np.float32), make.sums(2)
    pixels = make.ops.to_device(np.arange(20_000 * size, dtype=np.uint8))

    def work() -> Sequence[Any]:
        make.ops.sum_into(x, sums[:1])
        make.ops.sum_into(pixels, sums[1:])
        return (sums,)

    return work


def rounding(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that converts master weights to their 16-bit copy."""
    x, y = make.normal(3000 * size, dtype=accumulator(make.dtype)), make.empty(3000 * size)

    def work() -> Sequence[Any]:
        if make.ops.half_types:
            make.ops.round_copy(x, y)
        else:
            y[...] = x
        return (y,)

    return work


def graph(make: ExampleInputs, size: int) -> Work:
    """Return a test workload that captures a CUDA graph and replays it on changed inputs."""
    x, w = make.normal(32 * size, 32), make.normal(32, 32)
    h, y = make.empty(32 * size, 32), make.empty(32 * size, 32)

    def passes() -> None:
        for _ in range(10):
            make.ops.matmul(x, w, h)
            make.ops.relu_forward(h, y)

    again = make.ops.capture(passes)
    x[...] = x * 0.5

    def work(operands: Any = (x, w, h)) -> Sequence[Any]:  # a graph does not keep its arrays alive
        again()
        return (y,)

    return work
