"""NumPy kernels for element-wise operations, dropout, softmax, losses and normalization."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.kernels import codes

NDArr = NDArray[Any]
_erf = np.vectorize(math.erf, otypes=[float])
_ROOT = math.sqrt(2 / math.pi)
_ACTIVATION_NAMES = {number: name for name, number in codes("ACT").items()}


def _sigmoid(x: NDArr) -> NDArr:
    small = np.exp(-np.abs(x))
    return np.asarray(np.where(x < 0, small, 1) / (1 + small))


def _hard_sigmoid(x: NDArr) -> NDArr:
    return np.asarray(np.clip(x / 6 + 0.5, 0, 1))


def _inner(x: NDArr) -> NDArr:
    return np.asarray(np.tanh(_ROOT * (x + 0.044715 * x**3)))


def bias_act(y: NDArr, bias: NDArr, rows: int, cols: int, relu: int) -> None:
    y += bias
    if relu:
        np.maximum(y, 0, out=y)


def relu_forward(x: NDArr, y: NDArr, n: int) -> None:
    np.maximum(x, 0, out=y)


def relu_backward(dy: NDArr, y: NDArr, dx: NDArr, n: int) -> None:
    np.multiply(dy, y > 0, out=dx)


def column_sums(x: NDArr, sums: NDArr, rows: int, cols: int) -> None:
    x.sum(axis=0, out=sums)


def scale_u8(x: NDArr, y: NDArr, n: int, scale: float, shift: float) -> None:
    np.multiply(x, y.dtype.type(scale), out=y, casting="same_kind")
    np.add(y, y.dtype.type(shift), out=y)


def act_forward(x: NDArr, y: NDArr, n: int, kind: int) -> None:
    name = _ACTIVATION_NAMES[kind]
    if name == "relu":
        y[...] = np.maximum(x, 0)
    elif name == "gelu":
        y[...] = 0.5 * x * (1 + _erf(x / math.sqrt(2))) if x.size else x
    elif name == "gelu_tanh":
        y[...] = 0.5 * x * (1 + _inner(x))
    elif name == "silu":
        y[...] = x * _sigmoid(x)
    elif name == "hard_sigmoid":
        y[...] = _hard_sigmoid(x)
    elif name == "hard_swish":
        y[...] = x * _hard_sigmoid(x)
    else:
        y[...] = np.tanh(x) if name == "tanh" else _sigmoid(x)


def act_backward(dy: NDArr, x: NDArr, y: NDArr, dx: NDArr, n: int, kind: int) -> None:
    slope: Any
    name = _ACTIVATION_NAMES[kind]
    if name == "relu":
        slope = y > 0
    elif name == "gelu":
        density = np.exp(-0.5 * x * x) / math.sqrt(2 * math.pi)
        slope = 0.5 * (1 + _erf(x / math.sqrt(2))) + x * density if x.size else x
    elif name == "gelu_tanh":
        t = _inner(x)
        slope = 0.5 * (1 + t) + 0.5 * x * (1 - t * t) * _ROOT * (1 + 3 * 0.044715 * x * x)
    elif name == "silu":
        s = _sigmoid(x)
        slope = s * (1 + x * (1 - s))
    elif name == "hard_sigmoid":
        slope = ((y > 0) & (y < 1)) / 6
    elif name == "hard_swish":
        slope = np.where(np.abs(x) < 3, x / 3 + 0.5, x > 0)
    else:
        slope = 1 - y * y if name == "tanh" else y * (1 - y)
    np.multiply(dy, slope, out=dx, casting="same_kind")


def philox(n: int, seed: int, step: int, stream: int) -> NDArray[np.uint32]:
    """Return n random Philox4x32-10 words. Word i uses the counter (i // 4, step, stream)."""
    groups = np.arange((n + 3) // 4, dtype=np.uint64)
    words = philox_words(groups, groups >> np.uint64(32), step, stream, seed)
    return words.reshape(-1)[:n].astype(np.uint32)


def philox_words(
    first: NDArray[np.uint64], second: Any, third: Any, fourth: Any, seed: int
) -> NDArray[np.uint64]:
    """Return (n, 4) Philox4x32-10 words for four counter words, each taken modulo 2^32."""
    low = np.uint64(0xFFFFFFFF)
    c = [
        np.broadcast_to(np.asarray(word, np.uint64) & low, first.shape)
        for word in (first, second, third, fourth)
    ]
    k0, k1 = seed & 0xFFFFFFFF, (seed >> 32) & 0xFFFFFFFF
    for _ in range(10):
        a, b = np.uint64(0xD2511F53) * c[0], np.uint64(0xCD9E8D57) * c[2]
        c = [
            (b >> np.uint64(32)) ^ c[1] ^ np.uint64(k0),
            b & low,
            (a >> np.uint64(32)) ^ c[3] ^ np.uint64(k1),
            a & low,
        ]
        k0, k1 = (k0 + 0x9E3779B9) & 0xFFFFFFFF, (k1 + 0xBB67AE85) & 0xFFFFFFFF
    return np.stack(c, axis=-1)


def dropout(x: NDArr, y: NDArr, n: int, keep: float, drawn: NDArr, stream: int) -> None:
    limit = 0xFFFFFFFF if keep >= 1 else int(keep * 4294967296.0)
    seed, step, part = (int(number) for number in drawn)
    kept = philox(n, seed, step, stream + part).reshape(x.shape) < np.uint32(limit)
    np.multiply(x, kept * x.dtype.type(1 / keep), out=y)


def softmax_forward(x: NDArr, y: NDArr, rows: int, cols: int, logarithm: int) -> None:
    if x.size:
        shifted = x - x.max(axis=1, keepdims=True)
        total = np.exp(shifted).sum(axis=1, keepdims=True)
        y[...] = shifted - np.log(total) if logarithm else np.exp(shifted) / total


def softmax_backward(dy: NDArr, y: NDArr, dx: NDArr, rows: int, cols: int, logarithm: int) -> None:
    if logarithm:
        dx[...] = dy - np.exp(y) * dy.sum(axis=1, keepdims=True)
    else:
        dx[...] = y * (dy - (dy * y).sum(axis=1, keepdims=True))


_LOSS_NAMES = {number: name for name, number in codes("LOSS").items()}


def softmax_cross_entropy(
    logits: NDArr,
    labels: NDArr,
    loss: NDArr,
    dlogits: NDArr,
    hit: NDArr,
    rows: int,
    classes: int,
    scale: float,
    smoothing: float,
) -> None:
    real = logits.dtype.type
    counted = labels >= 0
    shifted = logits - logits.max(axis=1, keepdims=True)
    total = np.exp(shifted).sum(axis=1, keepdims=True)
    target = np.full_like(logits, smoothing / classes)
    target[np.arange(rows), np.maximum(labels, 0)] += real(1 - smoothing)
    # A masked class has a logit of -inf and a target of 0, whose product must not be NaN.
    parts = np.multiply(target, shifted, out=np.zeros_like(logits), where=target > 0)
    loss[...] = np.where(counted, np.log(total[:, 0]) - parts.sum(axis=1), 0)
    hit[...] = counted & (logits.argmax(axis=1) == labels)
    dlogits[...] = np.where(counted[:, None], (np.exp(shifted) / total - target) * real(scale), 0)


def softmax_cross_entropy_shares(
    logits: NDArr,
    shares: NDArr,
    loss: NDArr,
    dlogits: NDArr,
    hit: NDArr,
    rows: int,
    classes: int,
    scale: float,
    smoothing: float,
) -> None:
    real = logits.dtype.type
    shifted = logits - logits.max(axis=1, keepdims=True)
    total = np.exp(shifted).sum(axis=1, keepdims=True)
    weight = shares.sum(axis=1, keepdims=True)
    target = real(1 - smoothing) * shares + weight * real(smoothing / classes)
    loss[...] = weight[:, 0] * np.log(total[:, 0]) - (target * shifted).sum(axis=1)
    hit[...] = (logits.argmax(axis=1) == shares.argmax(axis=1)) & (weight[:, 0] > 0)
    dlogits[...] = (weight * np.exp(shifted) / total - target) * real(scale)


def pair_loss(
    x: NDArr,
    target: NDArr,
    loss: NDArr,
    dx: NDArr,
    rows: int,
    cols: int,
    scale: float,
    kind: int,
    delta: float,
) -> None:
    error = x - target
    name = _LOSS_NAMES[kind]
    if name == "relative_l2":
        size, norm = (np.linalg.norm(part, axis=1) for part in (error, target))
        norm = np.where(norm <= delta, 1, norm)
        loss[...] = size / norm
        # where x equals the target the norm has no derivative: 0 is in its subdifferential
        factor = np.divide(scale, size * norm, out=np.zeros_like(norm), where=size != 0)
        dx[...] = error * factor[:, None]
        return
    if name == "mse":
        each, slope = error**2, 2 * error
    elif name == "huber":
        size = np.abs(error)
        each = np.where(size <= delta, 0.5 * error**2, delta * (size - 0.5 * delta))
        slope = np.clip(error, -delta, delta)
    elif name == "mae":
        each, slope = np.abs(error), np.sign(error)
    else:
        each = np.maximum(x, 0) - x * target + np.log1p(np.exp(-np.abs(x)))
        slope = _sigmoid(x) - target
    loss[...] = each.sum(axis=1)
    dx[...] = slope * scale


def row_norm_forward(
    x: NDArr,
    gamma: NDArr,
    beta: NDArr | None,
    y: NDArr,
    mean: NDArr,
    rstd: NDArr,
    rows: int,
    cols: int,
    eps: float,
    center: int,
) -> None:
    mean[...] = x.mean(axis=1) if center else 0
    rstd[...] = 1 / np.sqrt(((x - mean[:, None]) ** 2).mean(axis=1) + eps)
    y[...] = (x - mean[:, None]) * rstd[:, None] * gamma + (0 if beta is None else beta)


def row_norm_backward(
    dy: NDArr,
    x: NDArr,
    gamma: NDArr,
    mean: NDArr,
    rstd: NDArr,
    dx: NDArr,
    rows: int,
    cols: int,
    center: int,
) -> None:
    w, unit = dy * gamma, (x - mean[:, None]) * rstd[:, None]
    plain = w.mean(axis=1, keepdims=True) if center else 0
    dx[...] = rstd[:, None] * (w - plain - unit * (w * unit).mean(axis=1, keepdims=True))


def row_norm_parameters(
    dy: NDArr, x: NDArr, mean: NDArr, rstd: NDArr, dgamma: NDArr, dbeta: NDArr | None, *sizes: int
) -> None:
    dgamma[...] = (dy * (x - mean[:, None]) * rstd[:, None]).sum(axis=0)
    if dbeta is not None:
        dbeta[...] = dy.sum(axis=0)


def segment_moments(x: NDArr, mean: NDArr, m2: NDArr, segments: int, rows: int, cols: int) -> None:
    mean[...] = x.sum(axis=1) / max(rows, 1)
    m2[...] = ((x - mean[:, None]) ** 2).sum(axis=1)


def segment_affine(
    x: NDArr,
    scale: NDArr,
    shift: NDArr,
    residual: NDArr | None,
    y: NDArr,
    segments: int,
    rows: int,
    cols: int,
    relu: int,
) -> None:
    result = x * scale[:, None] + shift[:, None]
    if residual is not None:
        result = result + residual.reshape(result.shape)
    y.reshape(result.shape)[...] = np.maximum(result, 0) if relu else result


def segment_dots(
    dy: NDArr, x: NDArr, y: NDArr | None, mean: NDArr, sum_dy: NDArr, sum_dyx: NDArr, *sizes: int
) -> None:
    if y is not None:
        dy[...] = np.where(y.reshape(dy.shape) > 0, dy, 0)
    sum_dy[...] = dy.sum(axis=1)
    sum_dyx[...] = (dy * (x - mean[:, None])).sum(axis=1)


def segment_dx(dy: NDArr, x: NDArr, a: NDArr, b: NDArr, c: NDArr, dx: NDArr, *sizes: int) -> None:
    dx[...] = a[:, None] * dy + b[:, None] * x + c[:, None]


# --- references of kernels that fuse operations on a GPU ---
narrow_cross_entropy = softmax_cross_entropy


def padded_cross_entropy(
    logits: NDArr, labels: NDArr, loss: NDArr, dlogits: NDArr, hit: NDArr, *scalars: Any
) -> None:
    classes = scalars[1]
    arrays = logits[:, :classes], labels, loss, dlogits[:, :classes], hit
    softmax_cross_entropy(*arrays, *scalars[:-1])


def add(a: NDArr, b: NDArr, out: NDArr, n: int, relu: int) -> None:
    out[...] = np.maximum(a + b, 0) if relu else a + b


def widen_copy(x: NDArr, out: NDArr, n: int) -> None:
    out[...] = x


def copy_rows(
    x: NDArr, addend: NDArr | None, out: NDArr, rows: int, cols: int, *strides: int
) -> None:
    out[:, :cols] = x[:, :cols] if addend is None else x[:, :cols] + addend


def row_norm_backward_add(
    dy: NDArr, x: NDArr, gamma: NDArr, mean: NDArr, rstd: NDArr, addend: NDArr, *rest: Any
) -> None:
    out = rest[0]
    row_norm_backward(dy, x, gamma, mean, rstd, *rest)
    out += addend
