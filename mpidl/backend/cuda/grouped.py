"""Tile sizes for the direct depthwise and grouped convolutions of kernels/cuda/grouped.cu."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Literal, NamedTuple

from mpidl.backend.contract.conv import ConvGeometry

GROUP_SIZES = (1, 2, 4)  # channels per group; larger groups are faster on tensor cores
THREADS, PIXELS_PER_THREAD, SHARED_PACKS = 256, 4, 3072  # as in grouped.cu
BLOCKS_PER_SM = 4
Direction = Literal["forward", "input", "weights"]


class GroupedTiling(NamedTuple):
    """The partition of a grouped convolution into thread blocks.

    Attributes:
        height: Rows of pixels per tile.
        width: Columns of pixels per tile.
        slab: Number of 16-byte packs of channels per block.
        slabs: Number of blocks that cover all channels.
        parts: Number of blocks that share the tiles of one slab.
    """

    height: int
    width: int
    slab: int
    slabs: int
    parts: int


@lru_cache(maxsize=1024)
def tile_grouped(
    g: ConvGeometry, images: int, itemsize: int, direction: Direction, sms: int
) -> GroupedTiling | None:
    """Return the tiling with the least work, or None if grouped.cu does not support the shape.

    Args:
        direction: Whether to compute the output, the input gradient or the weight gradient.
        sms: Number of SMs of the device.
    """
    group = g.in_channels // g.groups
    packs, rest = divmod(g.in_channels * itemsize, 16)
    is_narrow = g.groups > 1 and g.in_channels == g.out_channels and group in GROUP_SIZES
    if not is_narrow or rest or itemsize > 4 or any(s & (s - 1) for s in g.stride[1:]):
        return None
    depth, rows, cols = g.size if direction == "input" else g.out_size
    candidates = [
        (work, slab, height, width)
        for slab in (2, 4, 8, 16, 32)
        for width in {-(-cols // count) for count in range(1, cols + 1)}
        for work, height in _fit_height(g, direction, slab, width)
    ]
    if not candidates:
        return None
    # Among equals, wider slabs read longer runs of memory
    _, slab, height, width = min(
        candidates, key=lambda c: (c[0] * c[1] * -(-packs // c[1]), -c[1], -c[3])
    )
    slabs, tiles = -(-packs // slab), images * depth * -(-rows // height) * -(-cols // width)
    # Each part reads or writes all weights, which must stay small beside its pixels
    worthwhile = images * depth * rows * cols // (16 * g.taps * group)
    return GroupedTiling(
        height, width, slab, slabs, max(1, min(BLOCKS_PER_SM * sms // slabs, tiles, worthwhile))
    )


def _fit_height(
    g: ConvGeometry, direction: Direction, slab: int, width: int
) -> list[tuple[int, int]]:
    """Find the tallest tile of this width that fits in a thread block and its shared memory.

    Returns:
        [(work, height)], or [] if no tile fits. The work is the number of pixels per image that
        threads load, compute or idle for.
    """
    _, rows, cols = g.size if direction == "input" else g.out_size
    capacity = THREADS * PIXELS_PER_THREAD // slab
    if direction == "weights" and slab * math.prod(g.kernel[1:]) > THREADS:
        return []
    for most in range(min(rows, capacity // width), 0, -1):
        down = -(-rows // most)
        height = -(-rows // down)
        region = _extent(g, 1, height, direction) * _extent(g, 2, width, direction)
        other = height * width if direction == "weights" else g.taps * g.in_channels // g.groups
        if (region + other) * slab <= SHARED_PACKS:
            return [(down * -(-cols // width) * (region + capacity), height)]
    return []


def _extent(g: ConvGeometry, axis: int, tile: int, direction: Direction) -> int:
    """Return how many pixels a tile reads along one axis; see `Span.extent` in grouped.cu."""
    reach, stride = (g.kernel[axis] - 1) * g.dilation[axis], g.stride[axis]
    if direction == "input":
        return -(-(tile - 1 + reach) // stride) + 1
    return (tile - 1) * stride + reach + 1
