"""Base classes of augmentations, and the description of the samples that they apply to."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, Literal

from mpidl.backend import Array, Ops
from mpidl.backend.contract.augment import Drawn
from mpidl.errors import ConfigError
from mpidl.options import Section

Shape = tuple[int, ...]
CHANCE = 1 << 32  # fixed-point value of probability 1 in the kernels
AXES = "dhw"


@dataclass(frozen=True)
class Samples:
    """Shapes and normalization of a run's samples.

    Attributes:
        shape: Channels-last input shape, from (size, channels) to (depth, height, width, channels);
            a single axis for a vector.
        layout: "image" if the leading axes are spatial, "series" if they are time steps.
        target_shape: Shape of one sample's target.
        scale: Normalization factor: inputs become raw * scale + shift.
        shift: Normalization offset: inputs become raw * scale + shift.
        classes: Number of classes; 0 for continuous targets.
        window: Spatial size of the patch cut from each sample; empty for the whole sample.
    """

    shape: Shape
    layout: Literal["image", "series"]
    targets: Literal["classes", "values"]
    target_shape: Shape
    scale: float = 1.0
    shift: float = 0.0
    classes: int = 0
    window: Shape = ()

    @property
    def space(self) -> Shape:
        """Return the spatial shape of an input before augmentation; empty for a time series."""
        return self.shape[:-1] if self.layout == "image" else ()

    @property
    def taken(self) -> Shape:
        """Return the spatial shape of an input after augmentation."""
        return self.window or self.space

    @property
    def taken_shape(self) -> Shape:
        """Return the full shape of an input after augmentation."""
        return (*self.window, self.channels) if self.window else self.shape

    def taken_target(self, shape: Shape) -> Shape:
        """Return the shape that a batch of targets (n, ...) has after augmentation."""
        return (shape[0], *self.taken, *shape[1 + len(self.space) :])

    @property
    def channels(self) -> int:
        """Number of input channels."""
        return self.shape[-1]

    @property
    def has_field_targets(self) -> bool:
        """Return whether there is a target at every spatial position, as in a segmentation mask."""
        return bool(self.space) and self.target_shape[: len(self.space)] == self.space

    @property
    def target_elements(self) -> int:
        """Number of elements in one target."""
        return math.prod(self.target_shape)

    @property
    def target_channels(self) -> int:
        """Return the number of target values at each spatial position."""
        return math.prod(self.target_shape[len(self.space) :])


class Augmentation(ABC):
    """Base class of the augmentations that `[augment]` selects by name.

    Args:
        samples: Description of the samples to augment.

    Raises:
        ConfigError: The augmentation cannot be applied to these samples.
    """

    name: str

    class Options(Section, frozen=True):
        """Base class of augmentation options."""

    def __init__(self, options: Any, samples: Samples) -> None:
        self.options = options
        self.samples = samples
        self.check()

    def check(self) -> None:
        """Raise ConfigError if the augmentation cannot be applied to the samples."""

    def error(self, what: str, remedy: str = "") -> ConfigError:
        """Return a ConfigError that refers to this augmentation's setting."""
        remedy = remedy or f"remove augment.{self.name}"
        return ConfigError(
            f"augment.{self.name} {what}",
            where="[augment]",
            setting=f"augment.{self.name}",
            remedy=remedy,
        )

    def needs_space(self, axes: tuple[int, ...], what: str) -> None:
        """Raise ConfigError unless the number of spatial axes is in `axes`."""
        if len(self.samples.space) not in axes:
            raise self.error(
                f"needs {what}, but samples have the shape {self.samples.shape} "
                f"({self.samples.layout})"
            )


def check_movable_targets(augmentation: Augmentation) -> None:
    """Raise ConfigError if the targets and the inputs have different spatial axes."""
    samples = augmentation.samples
    if len(samples.target_shape) > 1 and not samples.has_field_targets:
        raise augmentation.error(
            f"cannot transform targets of shape {samples.target_shape} together with inputs of "
            f"shape {samples.shape}, because the targets have other axes"
        )


class Moving(Augmentation):
    """Base class of geometric augmentations, such as crops and flips, which run as one kernel.

    Per-pixel targets, such as segmentation masks, are transformed together with their inputs.
    """

    def check(self) -> None:
        check_movable_targets(self)

    @abstractmethod
    def place(self, record: Any) -> None:
        """Write this augmentation's parameters into the argument struct of `augment_geometry`."""


class Pointwise(Augmentation):
    """Base class of augmentations that change input values but not their positions."""

    @abstractmethod
    def apply(self, ops: Ops, x: Array, drawn: Drawn) -> None:
        """Augment the normalized batch `x` (n, *shape) in place."""
