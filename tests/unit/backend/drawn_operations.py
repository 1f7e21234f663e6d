"""Operations for which the CPU backend has C kernels of its own, with seeded random shapes.

Each function takes a backend, a function that returns normal arrays, and a generator for the
shapes. It returns the results. The reference is the general path of the NumPy backend in float64.
"""

import numpy as np

from mpidl.backend.contract.basic import ACTIVATIONS, Nonlinearity
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.contract.normalization import ChannelNorm, GroupNormPass
from mpidl.backend.numpy_ops import NumpyOps

GUARD = 64  # elements of NaN on both sides of every array


def pick(rng, *options):
    return options[rng.integers(len(options))]


def draw_geometry(rng, inputs, outputs, groups, *, strides=(1, 1, 1, 2, 3)):
    """Draw a convolution over one to three axes; the channels are those of one group."""
    axes, columns = pick(rng, 1, 2, 2, 3), []
    for axis in range(3):
        kernel = pick(rng, 1, 2, 3, 3, 3, *((4, 5, 7) if axes < 3 else ()))
        dilation, stride = pick(rng, 1, 1, 1, 2, 5 if axes < 3 else 1), pick(rng, *strides)
        span = dilation * (kernel - 1) + 1
        pad = pick(rng, 0, span // 2, span // 2, span)
        size = max(1, span - 2 * pad) + int(rng.integers((0, 400, 24, 8)[axes]))
        columns.append(
            (size, kernel, stride, pad, dilation) if axis >= 3 - axes else (1, 1, 1, 0, 1)
        )
    size, *window = zip(*columns, strict=True)
    return ConvGeometry(size, inputs * groups, outputs * groups, *window, groups)


def convolve(ops, normal, rng, g):
    n, relu = pick(rng, 0, 1, 2, 2, 3), pick(rng, False, True)
    x, dx = (normal(n, *g.size, g.in_channels) for _ in range(2))
    y, dy = (normal(n, *g.out_size, g.out_channels) for _ in range(2))
    w, dw = (normal(*g.kernel, g.in_channels // g.groups, g.out_channels) for _ in range(2))
    b, db = (normal(g.out_channels) for _ in range(2))
    ops.conv_forward(x, w, pick(rng, b, None), y, g, relu=relu)
    ops.conv_backward_input(dy, w, dx, g)
    ops.conv_backward_weights(x, dy, dw, db, g)
    return y, dx, dw, db


def dense_convolution(ops, normal, rng):
    channels = (pick(rng, 1, 3, 8, 17, 32, 50, 70) for _ in range(2))
    return convolve(ops, normal, rng, draw_geometry(rng, *channels, pick(rng, 1, 1, 1, 2)))


def unstrided_convolution(ops, normal, rng):
    channels = (pick(rng, 4, 16, 24, 37, 64, 72) for _ in range(2))
    g = draw_geometry(rng, *channels, pick(rng, 1, 1, 1, 2), strides=(1,))
    return convolve(ops, normal, rng, g)


def stem_convolution(ops, normal, rng):
    g = draw_geometry(rng, pick(rng, 1, 2, 3, 4), pick(rng, 5, 40), 1, strides=(2, 3, 4, 7))
    return convolve(ops, normal, rng, g)


def deep_convolution(ops, normal, rng):
    size, stride = (1, *rng.integers(1, 12, 2).tolist()), pick(rng, 1, 2)
    channels = (pick(rng, 130, 256, 300) for _ in range(2))
    gap = pick(rng, 1, 1, 6)  # some taps may read only padding
    g = ConvGeometry(size, *channels, (1, 3, 3), (1, stride, stride), (0, gap, gap), (1, gap, gap))
    return convolve(ops, normal, rng, g)


def narrow_groups(ops, normal, rng):
    inputs, outputs = pick(
        rng, (1, 1), (1, 1), (1, 2), (2, 1), (2, 2), (3, 3), (4, 4), (8, 8), (5, 2)
    )
    groups = pick(rng, 2, 7, 16, 33, 200 // inputs // outputs)
    return convolve(ops, normal, rng, draw_geometry(rng, inputs, outputs, groups))


def max_pool(ops, normal, rng):
    kernel, stride = (tuple(rng.integers(1, 4, 3).tolist()) for _ in range(2))
    pad = tuple(int(rng.integers(k // 2 + 1)) for k in kernel)
    size, channels = tuple(k + int(rng.integers(7)) for k in kernel), pick(rng, 1, 5, 16, 35)
    g = ConvGeometry(size, channels, channels, kernel, stride, pad)
    x, dx = (normal(2, *size, channels) for _ in range(2))
    y, dy = (normal(2, *g.out_size, channels) for _ in range(2))
    x[...] = np.round(x)  # ties
    ops.maxpool_nd_forward(x, y, g)
    ops.maxpool_nd_backward(dy, x, y, dx, g)
    return y, dx


def recurrent(ops, normal, rng):
    steps, n, units = pick(rng, 1, 2, 7), pick(rng, 0, 1, 5, 31), pick(rng, 1, 6, 16, 50, 70)
    gates, w = normal(steps, n, 4 * units), normal(units, 4 * units)
    h, c, state = (normal(steps + 1, n, units) for _ in range(3))
    w *= 0.125
    ops.lstm_sequence(gates, w, h, c)
    ops.lstm_sequence_backward(gates, w, c, normal(steps, n, units), normal(n, units))
    x_gates, h_gates = (normal(steps, n, 3 * units) for _ in range(2))
    w = np.ascontiguousarray(w[:, units:])
    ops.gru_sequence(x_gates, h_gates, w, pick(rng, normal(3 * units), None), state)
    ops.gru_sequence_backward(x_gates, h_gates, w, state, normal(steps, n, units))
    return h, c, gates, state, x_gates, h_gates


def long_attention(ops, normal, rng):
    queries, dim, causal = (
        pick(rng, 1, 33, 150, 300),
        pick(rng, 3, 16, 40, 64),
        pick(rng, False, True),
    )
    keys = queries + pick(rng, 0, 0, 1, 130)
    q, out, dout, dq = (normal(1, queries, 2, dim) for _ in range(4))
    k, v, dk, dv = (normal(1, keys, 2, dim) for _ in range(4))
    lse, options = normal(1, 2, queries), {"scale": pick(rng, 0.125, 1.0, -0.25), "causal": causal}
    ops.attention_forward(q, k, v, out, lse, **options)
    ops.attention_backward(dout, q, k, v, out, lse, dq, dk, dv, **options)
    return out, lse, dq, dk, dv


def stacked_products(ops, normal, rng):
    count, m, k, n = (pick(rng, 1, 3, 20, 45) for _ in range(4))
    a = pick(rng, normal(m, k), normal(count, m, k), normal(count, k, m).transpose(0, 2, 1))
    b = pick(rng, normal(k, n), normal(k, count, n).transpose(1, 0, 2))
    out = pick(rng, normal(count, m, n), normal(m, n, count).transpose(2, 0, 1))
    ops.matmul_each(a, b, out, **pick(rng, {}, {"accumulate": True}, {"subtract": True}))
    matrix, mapped = (
        rng.integers(1, 5, (m, k)) * (rng.random((m, k)) < 0.1) / 4,
        normal(count, m, n),
    )
    ops.prepare_linear_map(matrix, out.dtype)(normal(count, k, n), mapped)
    return out, mapped


def activated_norm(ops, normal, rng):
    """Run batch norm and an activation, fused if the backend can, and a ramp and a sum."""
    ramp = pick(rng, Nonlinearity(low=-0.5, high=0.75), Nonlinearity(leak=0.25))
    function = pick(rng, ramp, Nonlinearity(pick(rng, *ACTIVATIONS)))
    rows, cols = pick(rng, 9, 70, 601), pick(rng, 1, 7, 32, 50, 520)
    x, z, y, dy, ramped, dramp = (normal(1, rows, cols) for _ in range(6))
    weight, bias, mean, variance, *gradients = (normal(cols) for _ in range(6))
    norm = ChannelNorm(weight, bias, mean, variance, ops.workspace().get, None, False, 0.1, 1e-5)
    if ops.activates_in_norms:
        norm.activation = function
    ops.batch_norm_forward(norm, x, y if norm.activation else z, train=True)
    if function is ramp and not norm.activation:
        ops.ramp_forward(z, y, ramp)
        ops.ramp_backward(dy, z, ramp)
    elif not norm.activation:
        ops.act_forward(z, y, function.name)
        ops.act_backward(dy, z, y, dy, function.name)
    ops.batch_norm_backward(norm, dy, x, y, tuple(gradients), to_input=True)
    ops.ramp_forward(x, ramped, ramp)
    ops.ramp_backward(dramp, x, ramp)
    ops.add(ramped, dramp, ramped, relu=pick(rng, False, True))
    return y, dy, *gradients, mean, variance, ramped, dramp


def group_norm(ops, normal, rng):
    n, rows, groups, width = (
        pick(rng, *options) for options in ((1, 3), (4, 49, 333), (1, 4), (1, 5, 24))
    )
    x, y, dy = (normal(n, rows, groups * width) for _ in range(3))
    weight, bias, *gradients = (normal(groups * width) for _ in range(4))
    norm = GroupNormPass(
        weight, bias, groups, ops.workspace().get, 1, None, pick(rng, False, True), 1e-5
    )
    ops.group_norm_forward(norm, x, y)
    ops.group_norm_backward(norm, dy, x, y, tuple(gradients), to_input=True)
    return y, dy, *gradients


OPERATIONS = {
    function.__name__: function
    for function in (
        *(dense_convolution, unstrided_convolution, deep_convolution, narrow_groups, max_pool),
        *(
            recurrent,
            long_attention,
            stacked_products,
            activated_norm,
            group_norm,
            stem_convolution,
        ),
    )
}


def run_operation(ops, name, dtype, seed):
    """Return the results, after checking that no kernel has written outside of its arrays."""
    values, buffers = np.random.default_rng(seed), []

    def normal(*shape):
        buffers.append(np.full(np.prod(shape) + 2 * GUARD, np.nan, dtype))
        array = buffers[-1][GUARD:-GUARD].reshape(shape)
        array[...] = values.standard_normal(shape, np.float32)
        return array

    results = OPERATIONS[name](ops, normal, np.random.default_rng([seed, 1]))
    assert all(np.isnan(b[:GUARD]).all() and np.isnan(b[-GUARD:]).all() for b in buffers), seed
    return results


def check_operation(ops, name, dtype, seed):
    """Compare the results with the reference, relative to the largest value of each."""
    expected = run_operation(NumpyOps(use_c=False), name, np.float64, seed)
    tolerance = 5e-5 if dtype == np.float32 else 1e-11
    results = run_operation(ops, name, dtype, seed)
    for index, (actual, wanted) in enumerate(zip(results, expected, strict=True)):
        error = np.abs(actual - wanted).max(initial=0) / np.abs(wanted).max(initial=1)
        assert error <= tolerance, f"seed {seed}, result {index}"
