"""Rewrite a convolution with very few input channels, such as RGB, to read 16-byte vectors.

The implicit GEMM is several times faster if the channels of a pixel fill 16 bytes. The input is
therefore copied with zero channels appended. With a horizontal stride, neighboring pixels are also
treated as one pixel with more channels (space-to-depth), which needs fewer zeros.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, NamedTuple

from mpidl.backend.array import Array
from mpidl.backend.contract.conv import ConvGeometry

MAX_PADDING = 2  # the rewritten convolution may have this many times the multiplications


class PackedStem(NamedTuple):
    """A convolution with few input channels, and an equivalent one padded to 16-byte pixels.

    Attributes:
        pixels: Number of neighboring pixels that become one.
    """

    original: ConvGeometry
    packed: ConvGeometry
    pixels: int

    def pack_images(self, xp: Any, x: Array) -> Array:
        """Return a copy of the images for the packed convolution, including horizontal padding."""
        x = x.reshape(len(x), *self.original.size, self.original.in_channels)
        packed: Array = xp.zeros((len(x), *self.packed.size, self.packed.in_channels), x.dtype)
        columns = packed.reshape(
            *packed.shape[:3], self.packed.size[2] * self.pixels, self._channels
        )
        target = columns[:, :, :, self.original.pad[2] :][:, :, :, : x.shape[3], : x.shape[4]]
        target[...] = x[:, :, :, : target.shape[3]]
        return packed

    def allocate_weights(self, xp: Any, dtype: Any) -> tuple[Array, Array]:
        """Return zeroed weights for the padded convolution, and a view to hold the original."""
        g = self.packed
        packed: Array = xp.zeros((*g.kernel, g.in_channels, g.out_channels), dtype)
        taps = packed.reshape(*g.kernel[:2], -1, self._channels, g.out_channels)
        return packed, taps[:, :, : self.original.kernel[2], : self.original.in_channels]

    @property
    def _channels(self) -> int:
        return self.packed.in_channels // self.pixels


def pack_stem(g: ConvGeometry, itemsize: int) -> PackedStem | None:
    """Return a `PackedStem` for a convolution, or None if padding is unneeded or too wasteful."""
    vector = 16 // itemsize
    if g.groups > 1 or g.in_channels >= vector or g.out_channels % vector:
        return None
    room = 1 << (vector // g.in_channels).bit_length() - 1
    pixels = math.gcd(room, g.stride[2]) if g.dilation[2] == 1 else 1
    taps, stride = -(-g.kernel[2] // pixels), g.stride[2] // pixels
    if taps * vector > MAX_PADDING * g.kernel[2] * g.in_channels:
        return None
    width = (g.out_size[2] - 1) * stride + (taps - 1) * g.dilation[2] + 1
    packed = replace(
        g,
        size=(g.size[0], g.size[1], width),
        in_channels=vector,
        kernel=(g.kernel[0], g.kernel[1], taps),
        stride=(g.stride[0], g.stride[1], stride),
        pad=(g.pad[0], g.pad[1], 0),
    )
    return PackedStem(g, packed, pixels)
