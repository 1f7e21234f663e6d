"""Generators of randomly shaped example arguments for every kernel in the kernel table."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.contract.compress import STEP_LIMIT
from mpidl.backend.contract.conv import ConvGeometry, PoolGeometry
from mpidl.backend.contract.int8 import pack_int8
from mpidl.backend.kernels import codes, structs
from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs import augment
from mpidl.backend.table import KERNELS

Args = list[Any]
CHANNELS = (16, 1, 8, 3, 4)  # some fill whole 16-byte vectors, some do not
Case = Callable[[np.random.Generator, int, int, int], Args]


def normal(g: np.random.Generator, *shape: int) -> NDArray[Any]:
    return g.standard_normal(shape)


def normals(g: np.random.Generator, *shapes: int | tuple[int, ...]) -> Args:
    return [g.standard_normal(shape) for shape in shapes]


def act(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [normal(g, n, m) * 3, normal(g, n, m), n * m, (n + k) % len(codes("ACT"))]


def act_back(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, y, size, kind = act(g, n, m, k)
    PLAIN["act_forward"](x, y, size, kind)
    return [normal(g, n, m), x, y, normal(g, n, m), size, kind]


def row_norm(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    beta = normal(g, m) if k % 2 else None
    x, gamma, *outputs = normals(g, (n, m), m, (n, m), n, n)
    return [x + 2, gamma, beta, *outputs, n, m, 1e-5, k % 2]


def row_norm_back(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, gamma, _, y, mean, rstd, *rest = args = row_norm(g, n, m, k)
    PLAIN["row_norm_forward"](*args)
    return [normal(g, n, m), x, gamma, mean, rstd, y, n, m, rest[-1]]


def row_norm_parameters(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    dy, x, gamma, mean, rstd, *_ = row_norm_back(g, n, m, k)
    return [dy, x, mean, rstd, gamma, normal(g, m) if k % 2 else None, n, m]


def affine(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    residual = normal(g, k, n, m) if k % 2 else None
    *inputs, out = normals(g, (k, n, m), (k, m), (k, m), (k, n, m))
    return [*inputs, residual, out, k, n, m, k % 3 == 0]


def dots(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    y = normal(g, k, n, m) if k % 2 else None
    return [*normals(g, (k, n, m), (k, n, m)), y, *normals(g, *[(k, m)] * 3), k, n, m]


def softmax_back(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    y = normal(g, n, m)
    PLAIN["softmax_forward"](y.copy(), y, n, m, k % 2)
    return [normal(g, n, m), y, normal(g, n, m), n, m, k % 2]


def attention(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    b, heads, tq = n % 3, k, 1 + m % 50
    tk, dim = (tq if k % 2 else tq + n % 7), 1 + m % 33
    q, both = normal(g, b, tq, heads, dim), normal(g, b, tk, 2, heads, dim)
    out, lse = normal(g, b, tq, heads, dim), normal(g, b, heads, tq)
    numbers = (b, heads, tq, tk, dim, heads * dim, 2 * heads * dim)
    sizes = np.array(numbers, structs()["attention_geometry"])
    return [q, both[:, :, 0], both[:, :, 1], out, lse, sizes, 0.3, k % 2]


def cached(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    """Generate queries and a KV cache whose blocks are in random order."""
    heads, dim, block, columns, rows = 1 + k % 3, 1 + m % 40, 1 + n % 4, 1 + m % 5, 1 + k
    tokens, blocks = n % 9, rows * columns + 1
    q, out = (g.standard_normal((tokens, heads, dim)) for _ in range(2))
    keys, values = (g.standard_normal((blocks, block, heads, dim)) for _ in range(2))
    table = g.permutation(blocks)[: rows * columns].reshape(rows, columns)
    owner, visible = g.integers(0, rows, tokens), g.integers(0, columns * block + 1, tokens)
    sizes = (tokens, blocks * block, heads, dim, rows, columns, block)
    return [q, keys, values, out, table, owner, visible, *sizes, 0.7]


def cached_int8(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    q, keys, values, *rest = cached(g, n, m, k)
    quantized: Args = []
    for array in (keys, values):
        quantized.append(g.integers(-127, 128, array.shape).astype(np.int8))
        quantized.append((g.random(array.shape[:-1]) / 127).astype(np.float32))
    return [q, *quantized, *rest]


def bytes_of_cache(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    """Generate keys and values, some of them zero, and random slots in an int8 cache."""
    tokens, slots, heads, dim = n % 9, 9 + m % 7, 1 + k % 3, 1 + m % 40
    x = g.standard_normal((tokens, 3, heads, dim))
    x[: k % 2] = 0
    quantized: Args = [np.zeros((slots, heads, dim), np.int8), np.zeros((slots, heads), np.float32)]
    at = g.permutation(slots)[:tokens]
    return [x, at, *quantized, *(array.copy() for array in quantized), tokens, slots, heads, dim]


def attention_back(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    args = attention(g, n, m, k)
    PLAIN["attention_forward"](*args)
    q, key = args[0], args[1]
    both = normal(g, *key.shape[:2], 2, *key.shape[2:])
    dout, dq = normals(g, q.shape, q.shape)
    return [dout, *args[:5], dq, both[:, :, 0], both[:, :, 1], *args[5:]]


def conv_geometry(g: np.random.Generator) -> ConvGeometry:
    kernel, stride, dilation = (tuple(int(v) for v in g.integers(1, 4, 3)) for _ in range(3))
    pad = tuple(int(g.integers(0, k + 1)) for k in kernel)
    size = tuple(
        int(d * (k - 1) + 1 + g.integers(0, 5)) for k, d in zip(kernel, dilation, strict=True)
    )
    return ConvGeometry(size, 6, 4, kernel, stride, pad, dilation, int(g.choice([1, 2])))  # type: ignore[arg-type]


def columns(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    channels, images = (6, 16)[m % 2], n % 3
    geometry = replace(conv_geometry(g), in_channels=channels)
    width = geometry.taps * channels // geometry.groups
    pixels = images * int(np.prod(geometry.out_size))
    return [
        normal(g, images, *geometry.size, channels),
        normal(g, pixels, width),
        geometry.record(images, geometry.groups - 1),
    ]


def pool(
    g: np.random.Generator, n: int, m: int, k: int
) -> tuple[NDArray[Any], NDArray[Any], NDArray[Any]]:
    size, stride = 1 + k % 4, 1 + n % 3
    geometry = PoolGeometry(
        size + n % 9, size + m % 9, CHANNELS[m % 5], size, stride, int(g.integers(0, size // 2 + 1))
    )
    images = n % 3
    x = normal(g, images, geometry.height, geometry.width, geometry.channels)
    return (
        x,
        normal(g, images, geometry.out_height, geometry.out_width, geometry.channels),
        geometry.record(images),
    )


def maxpool(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, y, sizes = pool(g, n, m, k)
    return [x, y, np.zeros(y.shape, np.int64), sizes]


def maxpool_back(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, y, place, sizes = args = maxpool(g, n, m, k)
    PLAIN["maxpool_forward"](*args)
    return [normal(g, *y.shape), place, x, sizes]


def tiles(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    geometry = PoolGeometry(k + n % 9, k + m % 9, CHANNELS[m % 5], k, k, 0)
    images = n % 3
    x = normal(g, images, geometry.height, geometry.width, geometry.channels)
    y = normal(g, images, geometry.out_height, geometry.out_width, geometry.channels)
    return [x, y, geometry.record(images)]


def tiles_back(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, y, sizes = args = tiles(g, n, m, k)
    PLAIN["maxpool2d_forward"](*args)
    return [normal(g, *y.shape), x, y, normal(g, *x.shape), sizes, m % 2]


def max_pool(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    """Generate windows over three axes, and inputs with many equal values."""
    windows, channels = conv_geometry(g), CHANNELS[m % 5]
    pad: Any = tuple(int(g.integers(0, size // 2 + 1)) for size in windows.kernel)
    geometry = ConvGeometry(windows.size, channels, channels, windows.kernel, windows.stride, pad)
    x = np.round(normal(g, n % 3, *geometry.size, channels))
    y = normal(g, n % 3, *geometry.out_size, channels)
    return [x, y, np.zeros(y.shape, np.int64) if k % 2 else None, geometry.record(n % 3)]


def max_pool_back(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, y, argmax, sizes = args = max_pool(g, n, m, k)
    PLAIN["max_pool"](*args)
    saved = [x, y, None] if argmax is None else [None, None, argmax]
    return [normal(g, *y.shape), *saved, normal(g, *x.shape), sizes, int(k % 4 == 2)]


def copy_rows(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    cols = CHANNELS[m % 5]
    strides = cols * k, cols + 8 * (n % 3)
    addend = normal(g, n, cols) if k % 2 else None
    return [normal(g, n, strides[0]), addend, normal(g, n, strides[1]), n, cols, *strides]


def padded_cross_entropy(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    _, labels, loss, _, *rest = cross_entropy(g, n, m, k)
    stride = m + -m % 8
    return [normal(g, n, stride) * 3, labels, loss, normal(g, n, stride), *rest, stride]


def row_norm_back_add(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    args = row_norm_back(g, n, m, k)
    return [*args[:5], normal(g, n, m), *args[5:]]


def _int8_weights(g: np.random.Generator, k: int, cols: int, runs: int = 1) -> Args:
    numbers = g.integers(-127, 128, (k, cols)).astype(np.int8)
    packed = pack_int8(numbers, (g.random(cols) / 127).astype(np.float32), runs)
    return [packed.panels, packed.base, packed.scales]


def int8_dense(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    inputs, bias = 1 + 29 * k % 67, normal(g, m).astype(np.float32) if m % 2 else None
    x = normal(g, n, inputs).astype(np.float32)
    x[: n % 3] = 0
    w = _int8_weights(g, inputs, m)
    out = normal(g, n, m).astype(np.float32)
    return [x, *w, bias, out, n, m, inputs, *w[0].shape[:2], k % 2]


def int8_conv(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    """Generate a 3-D convolution with random dilation, or a 2-D convolution with pooling."""
    geometry, images, pool = replace(conv_geometry(g), groups=1), n % 3, 1
    if m % 2:
        pool, kernel, stride = 1 + n % 3, (1, 1 + n % 4, k), (1, 1 + n % 2, 1)
        size, pad = (1, 6 + n % 9, 6 + m % 30), (0, n % 2, k // 2)
        geometry = ConvGeometry(size, 1 + n % 5, m, kernel, stride, pad)
    depth, height, width = geometry.out_size
    outs, cols = depth * (height // pool) * (width // pool), geometry.out_channels
    x = normal(g, images, *geometry.size, geometry.in_channels).astype(np.float32)
    x[: n % 2] = 0
    packed = _int8_weights(g, geometry.taps * geometry.in_channels, cols, geometry.runs)
    bias = normal(g, cols).astype(np.float32) if n % 4 else None
    y = normal(g, images, outs, cols).astype(np.float32)
    sizes = (geometry.record(images), *packed[0].shape[:2], pool, outs, m % 3 % 2)
    return [x, *packed, bias, y, *sizes]


def cross_entropy(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    labels, hit = g.integers(-1, m, n), np.zeros(n, np.uint8)
    logits, *outputs = normals(g, (n, m), n, (n, m))
    return [logits * 3, labels, *outputs, hit, n, m, 0.5, 0.1 * (k % 2)]


def class_shares(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    logits, _, *rest = cross_entropy(g, n, m, k)
    return [logits, g.random((n, m)) * (g.random((n, m)) < 0.5), *rest]


def blocks(g: np.random.Generator, n: int, m: int, k: int) -> tuple[NDArray[Any], int, int]:
    x = normal(g, n * m + 1).astype(np.float32)
    block = 8 * k
    return x, block, -(-x.size // block)


def sign_codes(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, block, count = blocks(g, n, m, k)
    bits = np.zeros(-(-x.size // 8), np.uint8)
    return [x, np.zeros(count, np.float32), bits, x.size, block, count, bits.size]


def sign_values(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, scales, bits, *sizes = args = sign_codes(g, n, m, k)
    PLAIN["sign_pack"](*args)
    return [scales, bits, x, *sizes, k % 3 - 1]


def int8_values(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, block, count = blocks(g, n, m, k)
    scales, q = g.random(count).astype(np.float32), g.integers(0, 256, x.size).astype(np.uint8)
    return [scales, q, x, x.size, block, count, k % 3 - 1]


def packet(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    index = np.unique(g.integers(0, 10 * STEP_LIMIT, n + 1)).astype(np.int32)
    value = normal(g, index.size).astype(np.float32)
    room = index.size + 10 + k
    return [index, value, np.ones((2, room), np.uint16), index.size, room]


def unpacked(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    *_, code, _, room = args = packet(g, n, m, k)
    PLAIN["topk_pack"](*args)
    y = normal(g, 10 * STEP_LIMIT).astype(np.float32)
    return [code, y, np.zeros(1, np.uint8), room, y.size, k % 3 - 1]


def half(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x = normal(g, n * m).astype(np.float32)
    return [x, np.zeros(x.size, np.uint16), x.size, k % 2]


def widened(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x, code, *rest = args = half(g, n, m, k)
    PLAIN["half_pack"](*args)
    return [code, x, *rest, m % 3 - 1]


def partly_finite(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [g.choice(np.array([np.nan, np.inf, -np.inf, -1.5, 3e38], np.float32), n * m), n * m]


def thin_matrix(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    x = normal(g, 2 * k + 5 * n, k).astype(np.float32)
    x[:, : m % 2] = 0
    return [x, *x.shape]


def residual(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    values, kept = (normal(g, n * m).astype(np.float32) for _ in range(2))
    return [values, kept, values.size]


def adam(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    size = n * m
    state = [normal(g, size), normal(g, size), normal(g, size), normal(g, size) ** 2]
    return [*state, size, 0.01, 0.9, 0.99, 1e-3, 0.1, 0.3, 0.4, k % 2]


def slots(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    edges = np.sort(g.integers(0, n * m + 1, 2 * k))
    return [normal(g, n * m), edges[0::2].copy(), edges[1::2].copy(), normal(g, k), k]


def control(k: int) -> np.ndarray:
    """Return the array of scalars that controls an optimizer step.

    The array marks the update as skipped if k is a multiple of 3.
    """
    return np.array([k % 3 > 0, 0.5, 0.01, 0.3, 0.4])


def step_control(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    """Generate arguments for an optimizer step: normal, overflowed, or after a failure."""
    sums = np.array([np.nan if n % 7 == 6 else 1.5, 3.0, n % 5 == 4, 0, m, 0, 0, m / k])
    squares = np.array([np.inf if m % 3 == 2 else float(m)])
    state = np.array([n, m % 11 == 10, 2.0 ** (k - 1), m % 4], np.float64)
    return [sums, squares, np.array([0.1, float(n % 2)]), state, control(k), 0.9, 0.99, 4 * (k % 2)]


def gather_step(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    """Generate the second of two steps, with rows that are copied in units of 1, 4 or 16 bytes."""
    sizes = m * 4 ** (k % 3), 4 * k
    table = np.column_stack([g.integers(0, 9, (2, 13)), [0, n]]).astype(np.float64)
    order = g.integers(0, 7, 2 * n + k, np.int32)
    arrays = [g.integers(0, 256, rows * size, np.uint8) for rows in (7, n) for size in sizes]
    step = normal(g, 8), table, np.array([1]), np.zeros(13), order
    return [*step, *arrays, 13, k, n, *sizes, n + 13]


def record_step(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [*normals(g, 8, 8), g.random(4), np.zeros((k + 1, 20)), np.array([k])]


def parts_of_slots(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    first = np.concatenate([[0], np.sort(g.integers(0, n * m + 1, k))])
    return [normal(g, n * m), first, normal(g, k), k]


def scale_u8(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [g.integers(0, 256, (n, m)).astype(np.uint8), normal(g, n, m), n * m, 1 / 255, -0.5]


def dropout(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    keep, drawn = [0.5, 0.9, 1.0][k % 3], np.array([7 << 33 | 5, n, m])
    return [*normals(g, (n, m), (n, m)), n * m, keep, drawn, k]


def segment_moments(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [normal(g, k, n, m) + 3, *normals(g, (k, m), (k, m)), k, n, m]


def segment_dx(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [*normals(g, (k, n, m), (k, n, m), (k, m), (k, m), (k, m), (k, n, m)), k, n, m]


def pair_loss(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [normal(g, n, m), g.random((n, m)), *normals(g, n, (n, m)), n, m, 0.5, k % 5, 0.7]


def embedding_forward(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [normal(g, 9, m), g.integers(0, 9, n), normal(g, n, m), n, m]


def embedding_backward(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [normal(g, n, m), g.integers(0, 9, n), normal(g, 9, m), n, m]


def gru_backward(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [g.random((n, 3 * m)), *normals(g, (n, 3 * m), (n, m), (n, m)), n, m]


def adam_direction(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    args = adam(g, n, m, k)
    return [*args[:4], normal(g, n * m), n * m, *args[6:12]]


def sparse_sgd(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [normal(g, n * m), normal(g, n * m) * (g.random(n * m) < 0.05), n * m, 0.1]


def controlled_sgd(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    return [*adam(g, n, m, k)[:3], control(k), n * m, 0.9, 0.01, k % 2]


def controlled_adam(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    args = adam(g, n, m, k)
    return [*args[:4], control(k), n * m, *args[6:10], k % 2]


def controlled_direction(g: np.random.Generator, n: int, m: int, k: int) -> Args:
    args = adam(g, n, m, k)
    return [*args[:4], normal(g, n * m), control(k), n * m, *args[6:10]]


CASES: dict[str, Case] = {
    "bias_act": lambda g, n, m, k: [normal(g, n, m), normal(g, m), n, m, k % 2],
    "relu_forward": lambda g, n, m, k: [normal(g, n, m), normal(g, n, m), n * m],
    "relu_backward": lambda g, n, m, k: [*(normal(g, n, m) for _ in range(3)), n * m],
    "column_sums": lambda g, n, m, k: [normal(g, n, m), normal(g, m), n, m],
    "scale_u8": scale_u8,
    "softmax_cross_entropy": cross_entropy,
    "softmax_cross_entropy_shares": class_shares,
    "sgd_step": lambda g, n, m, k: [*adam(g, n, m, k)[:3], n * m, 0.1, 0.9, 0.01, k % 2],
    "act_forward": act,
    "act_backward": act_back,
    "dropout": dropout,
    "row_norm_forward": row_norm,
    "row_norm_backward": row_norm_back,
    "row_norm_parameters": row_norm_parameters,
    "segment_moments": segment_moments,
    "segment_affine": affine,
    "segment_dots": dots,
    "segment_dx": segment_dx,
    "softmax_forward": lambda g, n, m, k: [normal(g, n, m) * 5, normal(g, n, m), n, m, k % 2],
    "softmax_backward": softmax_back,
    "pair_loss": pair_loss,
    "embedding_forward": embedding_forward,
    "embedding_backward": embedding_backward,
    "attention_forward": attention,
    "attention_backward": attention_back,
    "cached_attention": cached,
    "cached_attention_int8": cached_int8,
    "cache_int8": bytes_of_cache,
    "lstm_forward": lambda g, n, m, k: [*normals(g, (n, 4 * m), *[(n, m)] * 3), n, m],
    "lstm_backward": lambda g, n, m, k: [g.random((n, 4 * m)), *normals(g, *[(n, m)] * 4), n, m],
    "gru_forward": lambda g, n, m, k: [*normals(g, (n, 3 * m), (n, 3 * m), (n, m), (n, m)), n, m],
    "gru_backward": gru_backward,
    "im2col": columns,
    "col2im": lambda g, n, m, k: [*reversed((a := columns(g, n, m, k))[:2]), *a[2:]],
    "maxpool_forward": maxpool,
    "maxpool_backward": maxpool_back,
    "avgpool_forward": lambda g, n, m, k: [*pool(g, n, m, k)],
    "avgpool_backward": lambda g, n, m, k: [(a := pool(g, n, m, k))[1], a[0], a[2]],
    "pixel_mean": lambda g, n, m, k: [normal(g, n, k, m), normal(g, n, m), n, k, m],
    "pixel_mean_back": lambda g, n, m, k: [normal(g, n, m), normal(g, n, k, m), n, k, m],
    "maxpool2d_forward": tiles,
    "maxpool2d_backward": tiles_back,
    "max_pool": max_pool,
    "max_pool_backward": max_pool_back,
    "add": lambda g, n, m, k: [*normals(g, *[(n, m)] * 3), n * m, k % 2],
    "widen_copy": lambda g, n, m, k: [*normals(g, (n, m), (n, m)), n * m],
    "copy_rows": copy_rows,
    "row_norm_backward_add": row_norm_back_add,
    "padded_cross_entropy": padded_cross_entropy,
    "narrow_cross_entropy": lambda g, n, m, k: cross_entropy(g, n, 1 + m % 8, k),
    "augment_gather": augment.gather,
    "augment_gather_u8": augment.gather_u8,
    "augment_vectors": augment.vectors,
    "augment_resize": augment.resize,
    "augment_cutout": augment.cutout,
    "augment_jitter": augment.jitter,
    "augment_noise": augment.noise,
    "augment_mixup": augment.mixup,
    "augment_cutmix": augment.cutmix,
    "adam_step": adam,
    "adam_direction": adam_direction,
    "sparse_sgd": sparse_sgd,
    "step_control": step_control,
    "gather_step": gather_step,
    "record_step": record_step,
    "controlled_sgd": controlled_sgd,
    "controlled_adam": controlled_adam,
    "controlled_direction": controlled_direction,
    "controlled_descent": lambda g, n, m, k: [*normals(g, n * m, n * m), control(k), n * m],
    "slot_join": parts_of_slots,
    "slot_squares": slots,
    "slot_scale": slots,
    "int8_dense": int8_dense,
    "int8_conv": int8_conv,
    "int8_unpack": int8_values,
    "sign_pack": sign_codes,
    "sign_unpack": sign_values,
    "add_and_keep": residual,
    "topk_pack": packet,
    "topk_unpack": unpacked,
    "half_pack": half,
    "half_unpack": widened,
    "zero_nonfinite": partly_finite,
    "orthonormalize": thin_matrix,
}


# NumPy uses other random numbers or tie-breaking for these; see tests/unit/backend/test_compress.py
FREE = {"int8_pack", "topk", "topk_feedback"}
PACKED = {name for name, kernel in KERNELS.items() if kernel.family == "compress"}
