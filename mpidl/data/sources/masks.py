"""Masks of images: files whose pixels are numbers of classes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.sources.image_files import ImageReader, SkippedFiles, find_images
from mpidl.errors import DataError

_WHITE = (255, 65535)  # of 8 bits and of 16
_LOOKED_AT = 32  # masks that say whether all are black and white
_ORIENTATION, _LYING = 0x0112, 5  # a tag of photos, and the first value that exchanges the sides
_SAVE = "save masks as PNG files, gray or with a palette, whose values are numbers of classes"
_SCALE = "scale it to that size, to the nearest neighbor so that no new values arise"
_TURN = "turn it as the photo, which is turned upright as the camera noted (EXIF)"
_THRESHOLD = (
    "save masks as PNG files; of black and white ones with Pillow: "
    'Image.open("a.jpg").convert("L").point(lambda v: 255 * (v > 127)).save("a.png")'
)


class Masks:
    """The masks of images, by the names of the files: of a.jpg that is a.png, or a_mask.png.

    Masks of black and white only have two classes, 0 and 1.

    Args:
        folder: Where they lie, also in folders within it.
        reader: What reads the images: masks are scaled and cut as they are.

    Raises:
        DataError: An image has no mask, or the masks that are looked at cannot be read.
    """

    def __init__(self, folder: Path, images: Sequence[Path], reader: ImageReader) -> None:
        self._reader = reader
        self._pairs = _pairs(folder, images)
        self._white = 0  # the value of it, in masks that have nothing else but black
        step = -(-len(images) // _LOOKED_AT)
        found = [np.unique(self._read(*pair)) for pair in self._pairs[::step]]
        if not any(map(np.any, found)):  # what is rare may be in others
            others = (np.unique(self._read(*pair)) for pair in self._pairs)
            found.append(next(filter(np.any, others), found[0]))
        values = set(np.concatenate(found).tolist()) - {0}
        self._dtype = np.result_type(*found)
        if len(values) == 1 and values <= set(_WHITE):
            (self._white,) = values
            self._dtype = np.dtype(np.uint8)

    def read(self, start: int, stop: int) -> NDArray[Any]:
        """The masks of the images [start, stop), (n, height, width), uint8 or uint16."""
        masks = [self._read(*pair) for pair in self._pairs[start:stop]]
        for (_, path), mask in zip(self._pairs[start:stop], masks, strict=True):
            if mask.max() > np.iinfo(self._dtype).max:
                raise _error(path, f"has the value {mask.max()}, others have 8 bits")
        return np.array(masks, self._dtype)

    def _read(self, image: Path, path: Path) -> NDArray[Any]:
        with self._reader.opened(image) as photo, self._reader.opened(path) as file:
            lies = photo.getexif().get(_ORIENTATION, 1) >= _LYING
            size = photo.size[::-1] if lies else photo.size
            if file.size != size:
                remedy = _TURN if lies and file.size == photo.size else _SCALE
                raise _error(path, f"has {file.size} pixels, its image {size}", remedy)
            if file.format == "JPEG":
                raise _error(path, "is a JPEG file, which does not keep exact values", _THRESHOLD)
            mask: NDArray[Any] = np.asarray(self._reader.fit(file, between=False))
        if mask.ndim == 3:
            colors = mask[..., : 1 if mask.shape[-1] == 2 else 3]  # without transparency
            if (colors == colors[..., :1]).all():
                mask = colors[..., 0]  # gray, saved as RGB
        if mask.ndim != 2 or mask.dtype.kind not in "bui" or mask.min() < 0 or mask.max() >> 16:
            raise _error(path, "holds colors or amounts, not numbers of classes")
        mask = mask.astype(np.uint8 if mask.dtype.itemsize == 1 else np.uint16)
        if not self._white:
            return mask
        if other := set(np.unique(mask).tolist()) - {0, self._white}:
            known = f"0 and {self._white}"
            raise _error(path, f"has the value {min(other)}, but other masks only {known}")
        white: NDArray[Any] = mask == self._white
        return white.astype(np.uint8)


def _pairs(folder: Path, images: Sequence[Path]) -> list[tuple[Path, Path]]:
    """Each image and its mask."""
    known: dict[str, list[Path]] = defaultdict(list)
    for path in find_images(folder, SkippedFiles()):
        known[path.stem].append(path)
    found = []
    for image in images:
        masks = known.get(image.stem) or known.get(f"{image.stem}_mask") or []
        if len(masks) > 1:  # images of one name in several folders, and their masks in such too
            masks = [path for path in masks if path.parent.name == image.parent.name]
        if len(masks) != 1:
            raise DataError(
                f"{'no' if not masks else 'more than one'} mask belongs to {image}",
                file=folder,
                remedy=f"name it {image.stem}.png",
            )
        found.append((image, masks[0]))
    return found


def _error(path: Path, what: str, remedy: str = _SAVE) -> DataError:
    return DataError(what, file=path, remedy=remedy)
