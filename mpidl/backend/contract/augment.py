"""Batch augmentation, with random numbers that depend only on (seed, epoch, sample index)."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import Launcher


class Drawn(NamedTuple):
    """The inputs of the counter-based random number generator for one batch.

    Attributes:
        samples: (n,) int64 dataset indices of the samples, on the device.
    """

    samples: Array
    seed: int
    epoch: int


class AugmentOps(Launcher):
    """Augmentation operations. Each sample gets independent random numbers."""

    def augment_gather(
        self, x: Array, out: Array, drawn: Drawn, g: Any, scale: float, shift: float, fill: float
    ) -> None:
        """Randomly crop, shift, flip and rotate each sample, and write x * scale + shift to `out`.

        Args:
            x: (n, d, h, w, c), uint8 or the dtype of `out`.
            out: (n, od, oh, ow, c), floating point.
            g: An `augment_geometry` record with the ranges of the random transforms.
            fill: Value for output pixels outside the sample, if the edge mode is EDGE_FILL.
        """
        name = "augment_gather_u8" if x.dtype == np.uint8 else "augment_gather"
        self.launch(name, x, out, *drawn, g, scale, shift, fill)

    def augment_vectors(self, x: Array, vectors: Array, drawn: Drawn, g: Any, shift: float) -> None:
        """Rotate and flip vector components in place, to match the transform of `augment_gather`.

        Args:
            x: (n, od, oh, ow, c), the output of `augment_gather`. It holds each vector component u
                in normalized form, u * scale + shift.
            vectors: (pairs, 2) int64. For each vector field, the channels that hold its h and w
                components.
            g: The geometry that was passed to `augment_gather`.
        """
        samples, seed, epoch = drawn
        self.launch("augment_vectors", x, samples, vectors, len(vectors), seed, epoch, g, shift)

    def augment_cutout(self, x: Array, drawn: Drawn, size: int, chance: int) -> None:
        """Zero a random square of each image in x (n, h, w, c) (DeVries and Taylor, 2017).

        Args:
            size: Side length of the square, which is clipped at the image border.
            chance: Probability per sample, times 2^32.
        """
        self.launch("augment_cutout", x, *drawn, *x.shape, size, chance)

    def augment_mixup(
        self, x: Array, other: Array, share: Array, table: Array, drawn: Drawn, chance: int
    ) -> None:
        """Apply mixup in place: x = share * x + (1 - share) * other (Zhang et al., 2018).

        Args:
            x: (n, ...).
            other: The mixing partners, with the shape and dtype of x.
            share: (n,) output in the accumulation dtype: the mixing weights, 1 for unmixed samples.
            table: (count,) int64 evenly spaced quantiles of the mixing weight, times 2^30.
            chance: Probability per sample, times 2^32.
        """
        n = len(x)
        size = math.prod(x.shape[1:])
        self.launch("augment_mixup", x, other, share, table, *drawn, n, size, len(table), chance)

    def augment_cutmix(
        self, x: Array, other: Array, share: Array, table: Array, drawn: Drawn, chance: int
    ) -> None:
        """Apply CutMix in place: copy a random box from `other` into x (Yun et al., 2019).

        Args:
            x: (n, h, w, c).
            other: The mixing partners, with the shape and dtype of x.
            share: (n,) output in the accumulation dtype: the fraction of each image that is kept.
            table: (count,) int64 evenly spaced quantiles of box side / image side, times 2^30.
            chance: Probability per sample, times 2^32.
        """
        self.launch("augment_cutmix", x, other, share, table, *drawn, *x.shape, len(table), chance)

    def augment_jitter(
        self, x: Array, drawn: Drawn, black: float, spreads: tuple[float, float, float]
    ) -> None:
        """Randomly change brightness, contrast and (for 3 channels) saturation, in place.

        Args:
            x: (n, ..., c) normalized images.
            black: The value that a raw pixel value of 0 has after normalization.
            spreads: Ranges for brightness, contrast and saturation. Each factor is drawn uniformly
                from [1 - spread, 1 + spread].
        """
        n, c = len(x), x.shape[-1]
        pixels = math.prod(x.shape[1:-1])
        self.launch("augment_jitter", x, *drawn, n, pixels, c, black, *spreads)

    def augment_noise(self, x: Array, drawn: Drawn, std: float) -> None:
        """Add Gaussian noise in place to x (n, ...). A sample must have under 2^33 elements."""
        n = len(x)
        self.launch("augment_noise", x, *drawn, n, math.prod(x.shape[1:]), std)
