"""The launch sizes of kernels/cuda/dense_passes.cu, which depend only on a network's shapes."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

MAX_DEPTH = 8
MAX_PITCH_BYTES = 1024
SIDE = 32  # of the squares into which `dense_sums` cuts the weights
SQUARE = (SIDE + 1) * SIDE
SHORT_TILE_ROWS = 1056  # up to this batch, a block of `dense_tiles` takes 4 rows, and otherwise 16
SUM_ROWS, SUM_BLOCKS = 512, 132  # `dense_sums` divides more rows among up to this many blocks


def find_pitch(layers: NDArray[np.int64]) -> int:
    """Return the length of the rows in which the kernels store activations."""
    return -(-int(layers[:, :2].max()) // SIDE) * SIDE


def list_squares(layers: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the layer, the first input and the first output of each square of the weights."""
    squares = [
        (index, top, left)
        for index, (inputs, outputs) in enumerate(layers[:, :2].tolist())
        for top in range(0, inputs, SIDE)
        for left in range(0, outputs, SIDE)
    ]
    return np.array(squares, np.int64)


def size_tiles(rows: int, pitch: int) -> tuple[int, int, int, int]:
    """Return the arguments pitch, warps, height and blocks of `dense_tiles`."""
    height = 4 if rows <= SHORT_TILE_ROWS else 16
    return pitch, pitch // 32, height, -(-rows // height)


def count_parts(rows: int, squares: int) -> int:
    """Return the number of blocks among which `dense_sums` divides the rows of a square."""
    return max(1, min(-(-rows // SUM_ROWS), SUM_BLOCKS // squares))
