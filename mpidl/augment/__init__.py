"""Data augmentation whose results do not depend on the number of ranks.

The random numbers of a sample depend only on the run's seed, the epoch and the sample index. See
docs/reference/models.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from mpidl.options import Place
from mpidl.registry import Registry, Selection, export_lazily

if TYPE_CHECKING:
    from mpidl.augment.base import Augmentation, Samples
    from mpidl.augment.mixing import Mixing, mix_targets
    from mpidl.augment.pipeline import Pipeline

__all__ = [
    "AUGMENTATIONS",
    "AugmentConfig",
    "Augmentation",
    "Mixing",
    "Pipeline",
    "Samples",
    "mix_targets",
]

# In the order in which they are applied
AUGMENTATIONS: Registry[type[Augmentation]] = Registry(
    "augmentation",
    "augment",
    {
        "patch": "mpidl.augment.transforms:Patch",
        "crop": "mpidl.augment.transforms:Crop",
        "roll": "mpidl.augment.transforms:Roll",
        "rotate": "mpidl.augment.transforms:Rotate",
        "flip": "mpidl.augment.transforms:Flip",
        "resized_crop": "mpidl.augment.resized_crop:ResizedCrop",
        "jitter": "mpidl.augment.transforms:Jitter",
        "noise": "mpidl.augment.transforms:Noise",
        "cutout": "mpidl.augment.transforms:Cutout",
        "mixup": "mpidl.augment.mixing:Mixup",
        "cutmix": "mpidl.augment.mixing:Cutmix",
    },
)

_PATCH_OR_CROP = "use patch if whole images are too large for a step, else crop"
# Pairs of augmentations that exclude each other, with what both do and the remedy
_CONFLICTS = (
    ("crop", "patch", "choose a window of the image", _PATCH_OR_CROP),
    ("patch", "resized_crop", "choose a window of the image", "use one of them"),
    ("crop", "roll", "shift the samples", "use roll if fields are periodic, else crop"),
    ("mixup", "cutmix", "mix the samples", "use one of them"),
)


class AugmentConfig(Selection, frozen=True):
    """Data augmentations for training, each with its options (docs/reference/models.md)."""

    REGISTRY: ClassVar[Registry[Any]] = AUGMENTATIONS

    @property
    def pairs(self) -> bool:
        """Whether an augmentation mixes pairs of samples."""
        return not self.entries.keys().isdisjoint(("mixup", "cutmix"))

    def check(self, place: Place) -> None:
        """Reject incompatible combinations of augmentations."""
        for first, second, effect, remedy in _CONFLICTS:
            if first in self.entries and second in self.entries:
                names = f"{place.name(first)} and {place.name(second)}"
                what = f"{names} both {effect}, so they cannot be combined"
                raise place.error(what, first, remedy=remedy)


export_lazily(
    __name__,
    "mpidl.augment.base:Augmentation Samples",
    "mpidl.augment.mixing:Mixing mix_targets",
    "mpidl.augment.pipeline:Pipeline",
)
