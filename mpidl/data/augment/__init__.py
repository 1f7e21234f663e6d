"""Data augmentation whose results do not depend on the number of ranks.

The random numbers of a sample depend only on the run's seed, the epoch and the sample index. See
docs/reference/models.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from mpidl.base.registry import Registry, Selection, export_lazily
from mpidl.options import Place

if TYPE_CHECKING:
    from mpidl.data.augment.base import Augmentation, Samples
    from mpidl.data.augment.mixing import Mixing, mix_targets
    from mpidl.data.augment.pipeline import Pipeline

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
        "patch": "mpidl.data.augment.transforms:Patch",
        "crop": "mpidl.data.augment.transforms:Crop",
        "roll": "mpidl.data.augment.transforms:Roll",
        "rotate": "mpidl.data.augment.transforms:Rotate",
        "flip": "mpidl.data.augment.transforms:Flip",
        "resized_crop": "mpidl.data.augment.resized_crop:ResizedCrop",
        "jitter": "mpidl.data.augment.transforms:Jitter",
        "noise": "mpidl.data.augment.transforms:Noise",
        "cutout": "mpidl.data.augment.transforms:Cutout",
        "mixup": "mpidl.data.augment.mixing:Mixup",
        "cutmix": "mpidl.data.augment.mixing:Cutmix",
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
    "mpidl.data.augment.base:Augmentation Samples",
    "mpidl.data.augment.mixing:Mixing mix_targets",
    "mpidl.data.augment.pipeline:Pipeline",
)
