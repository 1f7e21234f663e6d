"""Augmentations that mix two samples: mixup and cutmix."""

from __future__ import annotations

from abc import abstractmethod
from typing import Annotated

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from mpidl.backend import Array, Ops
from mpidl.backend.contract.augment import Drawn
from mpidl.data.augment.base import CHANCE, Augmentation
from mpidl.options import Fraction, Section

Alpha = Annotated[float, Meta(gt=0, le=8)]
CELLS = 1 << 10  # of a table of quantiles
_STEPS = 1 << 16  # of the integral


class Mixing(Augmentation):
    """Base class of augmentations that mix each sample with a partner.

    The partner is the sample at the same position of the global batch in the next step.
    """

    class Options(Section, frozen=True):
        """Options of mixing.

        Attributes:
            alpha: The mixing weight is drawn from Beta(alpha, alpha).
            probability: Probability that a sample is mixed.
        """

        alpha: Alpha = 0.2
        probability: Fraction = 1.0

    options: Options

    @property
    def chance(self) -> int:
        """Return the probability of mixing a sample, in the kernels' fixed-point format."""
        return round(self.options.probability * CHANCE)

    @property
    def one_class(self) -> bool:
        """Whether each target is a single class label."""
        return self.samples.targets == "classes" and self.samples.target_elements == 1

    def refuse_many_classes(self) -> None:
        """Reject targets with several class labels, which cannot be averaged."""
        if self.samples.targets == "classes" and not self.one_class:
            raise self.error(
                f"mixes targets, but these are classes of the shape {self.samples.target_shape}: "
                "several class labels per sample cannot be averaged"
            )

    @property
    @abstractmethod
    def quantiles(self) -> NDArray[np.int64]:
        """Quantile table from which the kernel samples the mixing weight."""

    @abstractmethod
    def apply(
        self, ops: Ops, x: Array, other: Array, share: Array, table: Array, drawn: Drawn
    ) -> None:
        """Mix each sample of `x` with its partner, in place.

        Args:
            x: (n, *shape) normalized inputs.
            other: (n, *shape) normalized partner inputs.
            share: (n,) array that receives the weight of each original sample.
            table: `quantiles` on the device.
            drawn: Random seed and sample indices of the batch.
        """

    def mix_fields(self, ops: Ops, y: Array, other: Array, table: Array, drawn: Drawn) -> bool:
        """Mix per-pixel targets in place in the same way as their inputs, and return True.

        Returns False, without changing them, if the caller must take a weighted mean of the targets
        instead.
        """
        return False


def mix_targets(ops: Ops, share: Array, own: Array, other: Array, out: Array) -> None:
    """Compute the targets of mixed samples.

    Args:
        share: (n,) weight of each sample's original target.
        own: (n, ...) continuous targets, or one int64 class label per sample.
        other: The partners' targets, in the same form as `own`.
        out: Receives (n, ...) continuous targets, or (n, classes) soft labels.
    """
    count = len(share)
    if own.dtype.kind == "f":
        part = share.reshape(count, *[1] * (own.ndim - 1))
        out[...] = other + part * (own - other)
        return
    rows = ops.xp.arange(count)
    out[...] = 0
    out[rows, own.reshape(-1)] += share
    out[rows, other.reshape(-1)] += share * -1 + 1


def fixed(values: NDArray[np.float64]) -> NDArray[np.int64]:
    """Convert values in [0, 1] to the kernels' fixed-point format."""
    return np.asarray(np.rint(values * (1 << 30)), np.int64)


def beta_quantiles(alpha: float) -> NDArray[np.float64]:
    """Return CELLS + 1 evenly spaced quantiles of Beta(alpha, alpha).

    The density is symmetric around 1/2, so only the lower half is integrated. The substitution t =
    x^alpha makes the integrand (1 - x)^(alpha - 1) / alpha, which is bounded and suits the
    trapezoidal rule.
    """
    t = np.linspace(0, 0.5**alpha, _STEPS + 1)
    density = (1 - t ** (1 / alpha)) ** (alpha - 1)
    mass = np.r_[0, np.cumsum(density[1:] + density[:-1])]
    low = np.interp(np.linspace(0, 1, CELLS // 2 + 1), mass / mass[-1], t) ** (1 / alpha)
    return np.concatenate([low, 1 - low[-2::-1]])


class Mixup(Mixing):
    """Mixup: takes a random weighted mean of two samples and their targets (Zhang et al., 2018)."""

    name = "mixup"

    def check(self) -> None:
        self.refuse_many_classes()

    @property
    def quantiles(self) -> NDArray[np.int64]:
        return fixed(beta_quantiles(self.options.alpha))

    def apply(
        self, ops: Ops, x: Array, other: Array, share: Array, table: Array, drawn: Drawn
    ) -> None:
        ops.augment_mixup(x, other, share, table, drawn, self.chance)


class Cutmix(Mixing):
    """CutMix: pastes a box from another image, and mixes the labels by area (Yun et al., 2019).

    For dense targets such as masks, the same box is pasted instead.
    """

    name = "cutmix"

    class Options(Mixing.Options, frozen=True):
        """Options of cutmix.

        Attributes:
            alpha: The box's relative area is drawn from Beta(alpha, alpha). The box is clipped at
                the image border.
            probability: Probability of applying cutmix to an image.
        """

        alpha: Alpha = 1.0
        probability: Fraction = 1.0

    def check(self) -> None:
        self.needs_space((2,), "images (height, width, channels)")
        if not self.samples.has_field_targets:
            self.refuse_many_classes()

    @property
    def quantiles(self) -> NDArray[np.int64]:
        return fixed(np.sqrt(beta_quantiles(self.options.alpha)))

    def apply(
        self, ops: Ops, x: Array, other: Array, share: Array, table: Array, drawn: Drawn
    ) -> None:
        ops.augment_cutmix(x, other, share, table, drawn, self.chance)

    def mix_fields(self, ops: Ops, y: Array, other: Array, table: Array, drawn: Drawn) -> bool:
        if not self.samples.has_field_targets:
            return False
        shape = (len(y), *self.samples.taken, self.samples.target_channels)
        share = ops.xp.empty(len(y), y.dtype)
        pair = y.reshape(shape), other.reshape(shape)
        ops.augment_cutmix(*pair, share, table, drawn, self.chance)
        return True
