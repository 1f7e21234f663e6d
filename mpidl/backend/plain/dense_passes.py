"""The references of the two CUDA kernels in kernels/cuda/dense_passes.cu."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.plain.basic import act_backward, act_forward, pair_loss, softmax_cross_entropy

NDArr = NDArray[Any]


def dense_tiles(  # noqa: PLR0913
    values: NDArr,
    layers: NDArr,
    x: NDArr,
    path_weights: NDArr | None,
    path_bias: NDArr | None,
    offsets: NDArr | None,
    labels: NDArr | None,
    hits: NDArr,
    targets: NDArr,
    weights: NDArr | None,
    losses: NDArr,
    activations: NDArr,
    deltas: NDArr,
    *sizes: Any,
) -> None:
    _, rows, inputs, outputs, *_, kind, scale, option, present = sizes
    y, passes = x, []
    for index, (width, units, weight, bias, function) in enumerate(layers.tolist()):
        activations[index, :, :width] = y
        matrix = values[weight : weight + width * units].reshape(width, units)
        z = y @ matrix + (values[bias : bias + units] if bias >= 0 else 0)
        y = z.copy()
        if function >= 0:
            act_forward(z, y, z.size, function)
        passes.append((index, matrix, z, y, function))
    if path_weights is not None:
        offsets = x @ path_weights.reshape(inputs, outputs) + path_bias
    y = (y if offsets is None else y + offsets).astype(x.dtype)
    dy, factors = np.empty_like(y), np.ones(outputs) if weights is None else weights
    if labels is not None:
        softmax_cross_entropy(y, labels, losses, dy, hits, rows, outputs, scale, option)
        losses *= factors[labels]
        dy *= factors[labels, None]
    else:
        factors = np.where(np.isnan(targets) & bool(present), 0, factors / (present or 1))
        each = [array.reshape(-1, 1) for array in (y, np.where(factors, targets, 0), dy)]
        pair_loss(*each[:2], losses, each[2], y.size, 1, scale, kind, option)
        losses *= factors.reshape(-1)
        dy *= factors
    for index, matrix, z, y, function in reversed(passes):
        if function >= 0:
            act_backward(dy, z, y, dy, z.size, function)
        deltas[index, :, : dy.shape[1]] = dy
        dy = dy @ matrix.T


def dense_sums(  # noqa: PLR0913
    gradients: NDArr,
    layers: NDArr,
    squares: NDArr,
    activations: NDArr,
    deltas: NDArr,
    partial: NDArr,
    tickets: NDArr,
    losses: NDArr,
    hits: NDArr | None,
    scalars: NDArr,
    *sizes: int,
) -> None:
    _, count, rows, _, elements, parts, _ = sizes
    for index, (width, units, weight, bias, _) in enumerate(layers.tolist()):
        x, dz = activations[index, :, :width], deltas[index, :, :units]
        gradients[weight : weight + width * units] = (x.T @ dz).reshape(-1)
        if bias >= 0:
            gradients[bias : bias + units] = dz.sum(axis=0)
    scalars[[0, 1, 7]] = losses.sum() / elements, 0 if hits is None else hits.sum(), rows
    length = -(-rows // parts)
    for square, (index, top, left) in enumerate(squares.tolist() if parts > 1 else ()):
        for part, out in enumerate(partial.reshape(count, parts, 33, 32)[square]):
            chosen = slice(part * length, (part + 1) * length)
            dz = deltas[index, chosen, left : left + 32]
            out[...] = np.vstack([activations[index, chosen, top : top + 32].T @ dz, dz.sum(0)])
