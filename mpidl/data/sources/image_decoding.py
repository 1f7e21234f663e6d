"""Masks of images: files whose pixels are numbers of classes."""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO, Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.reference import Reference
from mpidl.errors import ConfigError, DataError, errno_of, unreadable
from mpidl.extras import load_extra
from mpidl.options import Section

IMAGE_SUFFIXES = {".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".ppm", ".pgm", ".webp"}
_LARGEST = 1 << 14  # height and width that one may ask for
_GRAY = {"1", "L", "LA", "P"}  # modes of Pillow; P only without a palette
_TRANSPARENT = {"LA", "PA", "RGBA"}


class ImageOptions(Section, frozen=True):
    """How to read images.

    Attributes:
        size: Height and width, as 224 or 480x640: images are scaled until they cover it, and cut at
            their center (default: as they are, which must be alike).
        colors: Make all images gray or RGB (default: as the first one).
    """

    size: str | None = None
    colors: Literal["gray", "rgb"] | None = None


class ImageReader:
    """Reads images as (height, width) gray values or (height, width, 3) RGB, all like the first.

    These are bytes; gray values of more bits keep their type: uint16, int32 or float32. Photos are
    turned upright. RGB, once chosen, holds for gray images too.

    Args:
        known: How the images were made that a model was trained on: for what is not wanted.

    Raises:
        ConfigError: The size is none.
    """

    def __init__(self, options: ImageOptions, known: Reference | None = None) -> None:
        known = known or {}
        self._size = _parse_size(options.size or str(known.get("image_size", "")))
        self._colors = options.colors or known.get("colors")
        self._first: NDArray[Any] | None = None

    @cached_property
    def _pillow(self) -> Any:
        return load_extra("PIL.Image", "reading images")

    @cached_property
    def _ops(self) -> Any:
        return load_extra("PIL.ImageOps", "reading images")

    @property
    def reference(self) -> Reference:
        """How images are made, once there are some, for `known` of a later reader."""
        if self._first is None:
            return {}
        found = {
            "colors": self._colors or "gray",  # RGB is noted when the first image is read
            "dtype": self._first.dtype,
            "image_size": self._size and "{}x{}".format(*self._size),
        }
        return {name: str(value) for name, value in found.items() if value}

    def read(self, path: Path, file: BinaryIO | None = None) -> NDArray[Any]:
        """An image.

        Args:
            path: The file, or a name for messages.
            file: Its content, where it is part of another file.

        Raises:
            DataError: Pillow cannot read it, it holds several images, or it is not like the first.
        """
        with self.opened(path, file) as image:
            array = self._convert(image)
        if self._first is None:
            self._first = array
            if array.ndim == 3:
                self._colors = "rgb"
        return _alike(array, self._first, path)

    @contextmanager
    def opened(self, path: Path, file: BinaryIO | None = None) -> Iterator[Any]:
        """An image of Pillow, open.

        Args:
            path: The file, or a name for messages.
            file: Its content, where it is part of another file.

        Raises:
            DataError: Pillow cannot read it, maybe only in the body, or it holds several images.
        """
        try:
            with self._pillow.open(path if file is None else file) as image:
                frames = getattr(image, "n_frames", 1)
                if frames > 1 and image.format != "MPO":  # photos of phones, with a preview behind
                    raise DataError(
                        f"holds {frames} images",
                        file=path,
                        remedy="save each as a file, or all as one array in HDF5 or .npy",
                    )
                yield image
        except self._pillow.DecompressionBombError as error:
            raise DataError(
                f"is too large: {error}",
                file=path,
                remedy="scale it down or cut it into several images with another program",
            ) from error
        except (OSError, ValueError, SyntaxError, TypeError) as error:
            # Pillow raises all of these for files that are no images
            raise unreadable(errno_of(error), str(path)) or DataError(
                f"cannot be read as an image: {error}",
                file=path,
                remedy="remove or replace it",
            ) from error

    def _convert(self, image: Any) -> NDArray[Any]:
        if image.mode in ("I", "F") or image.mode.startswith("I;16"):
            return self._convert_deep(self._ops.exif_transpose(image))
        if self._size:  # JPEG files are decoded at a half, a quarter or an eighth, if that suffices
            image.draft(None, (2 * max(self._size), 2 * max(self._size)))
        upright = self._ops.exif_transpose(image)
        gray = image.mode in _GRAY and not image.palette
        gray = self._colors == "gray" if self._colors else gray
        if image.mode in _TRANSPARENT or "transparency" in image.info:
            upright = self._on_white(upright)
        return np.asarray(self.fit(upright.convert("L" if gray else "RGB")))

    def _on_white(self, image: Any) -> Any:
        """An image as it is seen on paper: what is transparent has any color, mostly black."""
        layer = image.convert("RGBA")
        return self._pillow.alpha_composite(self._pillow.new("RGBA", layer.size, "white"), layer)

    def _convert_deep(self, image: Any) -> NDArray[Any]:
        deep = np.asarray(image)
        deep = deep.astype(deep.dtype.newbyteorder("="))
        if self._size:
            scaled = np.asarray(self.fit(self._pillow.fromarray(deep.astype(np.float32))))
            if deep.dtype.kind != "f":
                limits = np.iinfo(deep.dtype)
                scaled = np.clip(np.rint(scaled), limits.min, limits.max)
            deep = scaled.astype(deep.dtype)
        return np.stack([deep] * 3, axis=-1) if self._colors == "rgb" else deep

    def fit(self, image: Any, *, between: bool = True) -> Any:
        """An image of Pillow in the size that is wanted.

        Args:
            image: Upright.
            between: New values may lie between those of the image, which classes cannot.
        """
        if not self._size or image.size == self._size[::-1]:
            return image
        method = self._pillow.Resampling
        return self._ops.fit(
            image, self._size[::-1], method.BILINEAR if between else method.NEAREST
        )


@dataclass
class SkippedFiles:
    """Files in folders of images that are not read.

    Attributes:
        hidden: Files and folders that a program keeps for itself.
        others: Suffixes of files that are no images, and how many have them.
        loose: Images that lie beside the folders of the classes.
    """

    hidden: list[str] = field(default_factory=list)
    others: Counter[str] = field(default_factory=Counter)
    loose: list[str] = field(default_factory=list)

    def notes(self) -> tuple[str, ...]:
        """What to tell people."""
        notes = [f"hidden files and folders are left out, as {name}" for name in self.hidden[:1]]
        if self.others:
            kinds = ", ".join(name or "none" for name, _ in self.others.most_common(4))
            notes.append(
                f"{self.others.total():,} file(s) are left out, which are no images by their "
                f"suffixes: {kinds}"
            )
        if self.loose:
            notes.append(
                f"{len(self.loose):,} image(s) in no class folder are left out, as {self.loose[0]}"
            )
        return tuple(notes)


def find_images(folder: Path, left_out: SkippedFiles) -> list[Path]:
    """The images in a folder and below it, also behind links; adds other files to `left_out`.

    Raises:
        DataError: A folder cannot be read.
    """
    found = []
    for path in sorted(_files(folder)):
        if any(map(is_hidden, path.relative_to(folder).parts)):
            if path.suffix.lower() in IMAGE_SUFFIXES:
                left_out.hidden.append(str(path.relative_to(folder.parent)))
        elif path.suffix.lower() in IMAGE_SUFFIXES:
            found.append(path)
        else:
            left_out.others[path.suffix] += 1
    return found


def _files(folder: Path) -> Iterator[Path]:
    def refuse(error: OSError) -> None:
        raise unreadable(errno_of(error), str(error.filename)) or error

    for name, folders, files in os.walk(folder, onerror=refuse, followlinks=True):
        place = Path(name)
        around = {place.resolve(), *place.resolve().parents}  # links to these would have no end
        folders[:] = [
            each
            for each in folders
            if not (place / each).is_symlink() or (place / each).resolve() not in around
        ]
        yield from (place / each for each in files)


def is_hidden(name: str) -> bool:
    """Whether a program keeps it for itself: notebooks their checkpoints, macOS its data."""
    return name.startswith(".") or name == "__MACOSX"


def _parse_size(text: str) -> tuple[int, int] | None:
    """(height, width) of "224" or "480x640"; None of nothing."""
    if not text:
        return None
    found = re.fullmatch(r"(\d{1,6})(?:\s*[xX×]\s*(\d{1,6}))?", text.strip())
    size = (int(found[1]), int(found[2] or found[1])) if found else (0, 0)
    if not all(0 < length <= _LARGEST for length in size):
        raise ConfigError(
            f"is {text!r}, not a height and width from 1 to {_LARGEST:,}",
            option="--size",
            remedy="write --size 224, or --size 480x640 for a height of 480",
        )
    return size


def _alike(image: NDArray[Any], first: NDArray[Any], path: Path) -> NDArray[Any]:
    """The image, if it has the shape and the dtype of the first one."""
    if image.shape[:2] != first.shape[:2]:
        remedy = f"scale all images, for example with --size {min(first.shape[:2])}"
    elif image.dtype != first.dtype:
        remedy = "save all of them with the same number of bits"
    elif image.shape != first.shape:
        remedy = "make all of them alike with --colors gray or --colors rgb"
    else:
        return image
    raise DataError(
        f"is {image.dtype}{list(image.shape)}, the first image is {first.dtype}{list(first.shape)}",
        file=path,
        remedy=remedy,
    )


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
