"""Augmentations of input values: color jitter, Gaussian noise and cutout."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from mpidl.augment.base import CHANCE, Pointwise
from mpidl.backend import Array, Ops
from mpidl.backend.contract.augment import Drawn
from mpidl.options import Fraction, Place, Positive, Section


class Jitter(Pointwise):
    """Color jitter: randomly changes brightness, contrast and saturation, without clipping."""

    name = "jitter"

    class Options(Section, frozen=True):
        """Options of jitter.

        Attributes:
            brightness: Unnormalized pixel values are multiplied by a random factor between 1 -
                brightness and 1 + brightness.
            contrast: Contrast is scaled by a random factor between 1 - contrast and 1 + contrast.
            saturation: Saturation is scaled by a random factor between 1 - saturation and 1 +
                saturation. Requires 3 channels.
        """

        brightness: Fraction = 0.2
        contrast: Fraction = 0.2
        saturation: Fraction = 0.0

        def check(self, place: Place) -> None:
            """Require at least one nonzero option."""
            if not (self.brightness or self.contrast or self.saturation):
                raise place.error(
                    f"{place.name('brightness')}, contrast and saturation are all 0",
                    "brightness",
                    remedy="set one above 0, or remove the augmentation",
                )

    options: Options

    def check(self) -> None:
        self.needs_space((2,), "images (height, width, channels)")
        if self.options.saturation and self.samples.channels != 3:
            raise self.error(
                f"changes the saturation, but images have {self.samples.channels} channel(s)",
                "set augment.jitter.saturation = 0",
            )

    def apply(self, ops: Ops, x: Array, drawn: Drawn) -> None:
        options = self.options
        spreads = (options.brightness, options.contrast, options.saturation)
        ops.augment_jitter(x, drawn, self.samples.shift, spreads)


Std = Annotated[float, Meta(gt=0, le=100)]


class Noise(Pointwise):
    """Adds independent Gaussian noise to all input values."""

    name = "noise"

    class Options(Section, frozen=True):
        """Options of noise.

        Attributes:
            std: Standard deviation of the noise, relative to the normalized inputs.
        """

        std: Std = 0.1

    options: Options

    def apply(self, ops: Ops, x: Array, drawn: Drawn) -> None:
        ops.augment_noise(x, drawn, self.options.std)


class Cutout(Pointwise):
    """Sets a random square to the mean of the inputs (DeVries and Taylor, 2017)."""

    name = "cutout"

    class Options(Section, frozen=True):
        """Options of cutout.

        Attributes:
            size: Side length of the square in pixels. The square is clipped at the image border.
            probability: Probability of applying cutout to an image.
        """

        size: Positive = 8
        probability: Fraction = 1.0

    options: Options

    def check(self) -> None:
        self.needs_space((2,), "images (height, width, channels)")
        if self.options.size > 2 * max(self.samples.taken):
            raise self.error(
                f"cuts out squares of {self.options.size} pixels, but images have the shape "
                f"{self.samples.taken_shape}",
                "choose a smaller augment.cutout.size",
            )

    def apply(self, ops: Ops, x: Array, drawn: Drawn) -> None:
        ops.augment_cutout(x, drawn, self.options.size, round(self.options.probability * CHANCE))
