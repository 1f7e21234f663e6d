"""The random resized crop of the standard ImageNet recipe."""

from __future__ import annotations

from typing import Annotated

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from mpidl.data.augment.base import Augmentation, check_movable_targets
from mpidl.options import Place, Positive, Section

GRID = 128  # areas, and aspect ratios, from which box sizes are tabulated
Area = Annotated[float, Meta(gt=0, le=1)]
AspectRatio = Annotated[float, Meta(ge=0.001, le=1000)]


class ResizedCrop(Augmentation):
    """Random resized crop: resizes a box of random area, aspect ratio and position."""

    name = "resized_crop"

    class Options(Section, frozen=True):
        """Options of resized_crop.

        Attributes:
            size: Height and width of the result, such as [224, 224]. Empty keeps the stored size.
            scale: Smallest and largest area of the box, as fractions of the image.
            ratio: Smallest and largest width / height of the box; drawn log-uniformly.
        """

        size: tuple[Positive, ...] = ()
        scale: tuple[Area, Area] = (0.08, 1.0)
        ratio: tuple[AspectRatio, AspectRatio] = (0.75, 4 / 3)

        def check(self, place: Place) -> None:
            """Require ascending ranges, and a size of two numbers."""
            for key, (low, high) in (("scale", self.scale), ("ratio", self.ratio)):
                if low > high:
                    what = f"{place.name(key)} must ascend, but is [{low}, {high}]"
                    raise place.error(what, key, remedy="swap the two numbers")
            if len(self.size) not in (0, 2):
                what = f"{place.name('size')} must have two numbers, but is {list(self.size)}"
                raise place.error(what, "size", remedy="give [height, width]")

    options: Options

    def check(self) -> None:
        self.needs_space((2,), "images (height, width, channels)")
        check_movable_targets(self)
        if not len(self.tabulate_boxes()):
            raise self.error(
                f"has no box of this scale and ratio within images of shape {self.samples.shape}",
                "widen augment.resized_crop.ratio, or lower augment.resized_crop.scale",
            )

    def tabulate_boxes(self) -> NDArray[np.int64]:
        """Return equally likely (height, width) pairs, without those that exceed the image.

        Drawing from a table needs only integers, so that all backends choose the same box.
        """
        height, width = self.samples.space
        quantiles = (np.arange(GRID) + 0.5) / GRID
        areas = height * width * np.interp(quantiles, (0, 1), self.options.scale)[:, None]
        ratios = np.exp(np.interp(quantiles, (0, 1), np.log(self.options.ratio)))
        sides = np.sqrt(np.stack([areas / ratios, areas * ratios], axis=-1)).reshape(-1, 2)
        boxes = np.rint(sides).astype(np.int64)
        return np.asarray(boxes[((boxes > 0) & (boxes <= (height, width))).all(axis=1)])
