"""Example arguments for the kernels of kernels/cuda/dense_passes.cu."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.cuda.dense_passes import SQUARE, find_pitch, list_squares
from mpidl.backend.kernels import codes
from mpidl.backend.table import TICKETS


def _draw_network(g: np.random.Generator, m: int, k: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the parameters and the layers of a chain with odd widths and several activations."""
    widths = [1 + m % 40, *(1 + (m + 23 * i) % 70 for i in range(k % 4)), 2 + k % 7]
    layers, parts = [], [np.empty(0)]
    for index, (inputs, outputs) in enumerate(pairwise(widths)):
        start, function = sum(map(len, parts)), (m + k + 3 * index) % (len(codes("ACT")) + 1) - 1
        bias = start + inputs * outputs if (index + m) % 4 else -1
        layers.append([inputs, outputs, start, bias, function])
        parts.append(g.standard_normal((inputs + 1) * outputs) / inputs**0.5)
    layers[-1][-1] = -1
    return np.concatenate(parts), np.array(layers, np.int64)


def dense_tiles(g: np.random.Generator, n: int, m: int, k: int) -> list[Any]:
    values, layers = _draw_network(g, m, k)
    depth, pitch, inputs, outputs = len(layers), find_pitch(layers), layers[0, 0], layers[-1, 1]
    paths: list[list[Any]] = [
        [g.standard_normal(inputs * outputs), g.standard_normal(outputs), None],
        [None, None, g.standard_normal((n, outputs))],
        [None, None, None],
    ]
    present = 0.75 * (m % 2)
    if (n + k) % 3 == 0:
        compared = [g.integers(0, outputs, n), np.zeros(n, np.uint8), None]
        losses = np.zeros(n)
    else:
        targets = g.random((n, outputs))
        compared = [None, None, np.where((targets < 0.2) & bool(present), np.nan, targets)]
        losses = np.zeros(n * outputs)
    weights = g.random(outputs) + 0.5 if k % 2 else None
    stored = np.zeros((depth, n, pitch)), np.zeros((depth, n, pitch))
    x, height = g.standard_normal((n, inputs)), 16 if n > 50 else 4
    arrays = values, layers, x, *paths[(n + m) % 3], *compared, weights, losses, *stored
    sizes = depth, n, int(inputs), int(outputs), pitch, pitch // 32, height, -(-n // height)
    return [*arrays, *sizes, (n + m) % 4, 0.5, 0.25, present]


def dense_sums(g: np.random.Generator, n: int, m: int, k: int) -> list[Any]:
    values, layers = _draw_network(g, m, k)
    depth, pitch, squares, parts = len(layers), find_pitch(layers), list_squares(layers), 1 + k % 3
    stored = g.standard_normal((depth, n, pitch)), g.standard_normal((depth, n, pitch))
    scratch = np.zeros(len(squares) * parts * SQUARE), np.zeros(TICKETS, np.uint32)
    results = g.random(n * k), g.integers(0, 2, n, np.uint8) if m % 2 else None, np.zeros(8)
    sizes = depth, len(squares), n, pitch, k, parts, 1 + len(squares) * parts
    return [values, layers, squares, *stored, *scratch, *results, *sizes]
