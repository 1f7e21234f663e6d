"""Single-sample augmentations: patch, crop, roll, rotate, flip, color jitter, noise and cutout."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta

from mpidl.backend import Array, Ops
from mpidl.backend.contract.augment import Drawn
from mpidl.backend.kernels import codes
from mpidl.data.augment.base import AXES, CHANCE, Moving, Pointwise
from mpidl.options import Fraction, NotNegative, Place, Positive, Section


class Patch(Moving):
    """Cuts a random patch from each sample, and the same patch from dense targets.

    Use it to train a fully convolutional model on patches and evaluate it on whole samples.
    """

    name = "patch"

    class Options(Section, frozen=True):
        """Options of patch.

        Attributes:
            size: Patch size along each spatial axis, such as [64, 64].
        """

        size: tuple[Positive, ...] = (64, 64)

    options: Options

    def check(self) -> None:
        super().check()
        self.needs_space((1, 2, 3), "images or fields (size, ..., channels)")
        size, space = self.options.size, self.samples.space
        if len(size) != len(space) or any(a > b for a, b in zip(size, space, strict=True)):
            raise self.error(
                f"takes patches of {list(size)}, but samples have the shape {self.samples.shape}",
                f"give {len(space)} number(s) up to {list(space)} as augment.patch.size",
            )

    def place(self, record: Any) -> None:
        for axis, size in zip(AXES[-len(self.options.size) :], self.options.size, strict=True):
            record[f"o{axis}"] = size
            record[f"spread_{axis}"] = record[axis] - size + 1


_EDGES = {"zero": "fill", "mean": "fill", "reflect": "reflect", "edge": "nearest"}


class Crop(Moving):
    """Pads an image and takes a random crop of the original size."""

    name = "crop"

    class Options(Section, frozen=True):
        """Options of crop.

        Attributes:
            padding: Padding in pixels on each side.
            mode: Padding mode: "zero" (before normalization), "mean" (of all inputs), "reflect"
                (mirror the image) or "edge" (repeat the border pixels).
        """

        padding: Positive = 4
        mode: Literal["zero", "mean", "reflect", "edge"] = "zero"

    options: Options

    def check(self) -> None:
        super().check()
        self.needs_space((2,), "images (height, width, channels)")
        smallest = min(self.samples.space)
        if self.options.padding >= smallest:
            raise self.error(
                f"pads by {self.options.padding} pixels, but images have the shape "
                f"{self.samples.shape}",
                f"set augment.crop.padding below {smallest}",
            )
        beyond = self.options.mode in ("zero", "mean")
        if self.samples.has_field_targets and self.samples.targets == "values" and beyond:
            raise self.error(
                "cannot pad with a constant, because the per-pixel targets have no value beyond "
                "the edge",
                'set augment.crop.mode = "reflect" or "edge", or use augment.roll for periodic '
                "fields",
            )

    @property
    def fill(self) -> float:
        """The normalized value of the padding."""
        return self.samples.shift if self.options.mode == "zero" else 0.0

    def place(self, record: Any) -> None:
        for axis in AXES[1:]:
            record[f"low_{axis}"] = -self.options.padding
            record[f"spread_{axis}"] = 2 * self.options.padding + 1
            record[f"edge_{axis}"] = codes("EDGE")[_EDGES[self.options.mode]]


class Roll(Moving):
    """Shifts periodic fields cyclically by a random distance."""

    name = "roll"

    class Options(Section, frozen=True):
        """Options of roll.

        Attributes:
            axes: Indices of the periodic spatial axes. Empty means all spatial axes.
        """

        axes: tuple[NotNegative, ...] = ()

    options: Options

    def check(self) -> None:
        super().check()
        self.needs_space((1, 2, 3), "fields (size, ..., channels)")
        count = len(self.samples.space)
        if any(axis >= count for axis in self.options.axes):
            raise self.error(
                f"has the axes {list(self.options.axes)}, but fields have {count} "
                f"(shape {self.samples.shape})",
                f"number the axes from 0 to {count - 1}",
            )

    def place(self, record: Any) -> None:
        count = len(self.samples.space)
        for number in self.options.axes or range(count):
            axis = AXES[3 - count + number]
            record[f"spread_{axis}"] = self.samples.space[number]
            record[f"edge_{axis}"] = codes("EDGE")["wrap"]


Pairs = tuple[tuple[NotNegative, NotNegative], ...]


class Rotate(Moving):
    """Randomly rotates and reflects fields in the plane of their last two spatial axes.

    Vector components are transformed with the axes, so the results still obey the laws of an
    isotropic system.
    """

    name = "rotate"

    class Options(Section, frozen=True):
        """Options of rotate.

        Attributes:
            turns: Rotate by a random multiple of 90 degrees. Requires square fields.
            reflect: Randomly reflect along each of the two axes.
            vectors: Pairs of input channels that hold a vector's components along the
                second-to-last and last spatial axes.
            target_vectors: Pairs of channels of dense targets that hold a vector's components along
                the second-to-last and last spatial axes.
        """

        turns: bool = True
        reflect: bool = True
        vectors: Pairs = ()
        target_vectors: Pairs = ()

        def check(self, place: Place) -> None:
            """Require at least one of `turns` and `reflect`."""
            if not (self.turns or self.reflect):
                raise place.error(
                    f"{place.name('turns')} and {place.name('reflect')} are both false, so the "
                    "augmentation has no effect",
                    "turns",
                    remedy="set one to true, or remove the augmentation",
                )

    options: Options

    def check(self) -> None:
        super().check()
        samples, options = self.samples, self.options
        self.needs_space((2, 3), "fields (height, width, channels)")
        if options.turns and samples.taken[-1] != samples.taken[-2]:
            raise self.error(
                f"cannot rotate samples that are not square by 90 degrees: their shape is "
                f"{samples.taken_shape}",
                "set augment.rotate.turns = false (mirrored fields only)",
            )
        self._check_pairs("vectors", options.vectors, samples.channels)
        if options.target_vectors and not samples.has_field_targets:
            raise self.error(
                f"has target_vectors, but targets of the shape {samples.target_shape} are not "
                "fields like the inputs",
                "remove augment.rotate.target_vectors",
            )
        if options.target_vectors:
            self._check_pairs("target_vectors", options.target_vectors, samples.target_channels)

    def _check_pairs(self, key: str, pairs: Pairs, channels: int) -> None:
        named = [channel for pair in pairs for channel in pair]
        if len(set(named)) < len(named) or any(channel >= channels for channel in named):
            raise self.error(
                f"has {key} = {[list(pair) for pair in pairs]}, but there are {channels} channels",
                f"name each channel once, from 0 to {channels - 1}",
            )

    def place(self, record: Any) -> None:
        record["turn"] = self.options.turns + 2 * self.options.reflect


class Flip(Moving):
    """Randomly flips images. For vector fields use `rotate`, which also negates the components."""

    name = "flip"

    class Options(Section, frozen=True):
        """Options of flip.

        Attributes:
            horizontal: Probability of a horizontal flip.
            vertical: Probability of a vertical flip.
        """

        horizontal: Fraction = 0.5
        vertical: Fraction = 0.0

    options: Options

    def check(self) -> None:
        super().check()
        self.needs_space((2, 3), "images (height, width, channels)")

    def place(self, record: Any) -> None:
        record["mirror_h"] = round(self.options.vertical * CHANCE)
        record["mirror_w"] = round(self.options.horizontal * CHANCE)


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
                    f"{place.name('brightness')}, contrast and saturation are all 0, so the "
                    "augmentation has no effect",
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
