"""Finds and decodes image files and their segmentation masks into arrays of one shape."""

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

from mpidl.data.schema.field import Reference
from mpidl.errors import ConfigError, DataError, errno_of, unreadable
from mpidl.extras import load_extra
from mpidl.options import Section

IMAGE_SUFFIXES = {".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".ppm", ".pgm", ".webp"}
_LARGEST = 1 << 14  # limit for --size
_GRAY = {"1", "L", "LA", "P"}  # modes of Pillow; P only without a palette
_TRANSPARENT = {"LA", "PA", "RGBA"}


class ImageOptions(Section, frozen=True):
    """How to read images.

    Attributes:
        size: Height and width, as 224 or 480x640. Images are resized to cover this size and
            center-cropped (default: no resizing; all images must have the same size).
        colors: Convert all images to gray or RGB (default: like the first image).
    """

    size: str | None = None
    colors: Literal["gray", "rgb"] | None = None


class ImageReader:
    """Reads images as (height, width) gray or (height, width, 3) RGB arrays, all like the first.

    The dtype is uint8, except that deeper gray images keep theirs: uint16, int32 or float32. EXIF
    orientation is applied. Once RGB is chosen, gray images are converted to it.

    Args:
        known: The `reference` of a trained model's images; supplies defaults for `options`.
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
        """Return the colors, dtype and size of the images so far, to pass as `known` later."""
        if self._first is None:
            return {}
        settings = {
            "colors": self._colors or "gray",  # RGB is noted when the first image is read
            "dtype": self._first.dtype,
            "image_size": self._size and "{}x{}".format(*self._size),
        }
        return {name: str(value) for name, value in settings.items() if value}

    def read(self, path: Path, file: BinaryIO | None = None) -> NDArray[Any]:
        """Decode the image at `path`, or from `file` with `path` as its name in messages.

        Raises:
            DataError: The image is unreadable, has several frames, or differs from the first.
        """
        with self.opened(path, file) as image:
            array = self._convert(image)
        if self._first is None:
            self._first = array
            if array.ndim == 3:
                self._colors = "rgb"
        return _check_like_first(array, self._first, path)

    @contextmanager
    def opened(self, path: Path, file: BinaryIO | None = None) -> Iterator[Any]:
        """Open a single-frame Pillow image; errors in the `with` block become `DataError`."""
        try:
            with self._pillow.open(path if file is None else file) as image:
                frames = getattr(image, "n_frames", 1)
                if frames > 1 and image.format != "MPO":  # MPO: a photo with embedded previews
                    raise DataError(
                        f"holds {frames} images, but must hold exactly one",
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
        """Composite an image on white: transparent pixels have arbitrary colors, often black."""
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
        """Resize and center-crop a Pillow image: bilinear if `between`, else nearest neighbor."""
        if not self._size or image.size == self._size[::-1]:
            return image
        method = self._pillow.Resampling
        return self._ops.fit(
            image, self._size[::-1], method.BILINEAR if between else method.NEAREST
        )


@dataclass
class SkippedFiles:
    """The files in image folders that are skipped.

    Attributes:
        hidden: Images in hidden files or folders.
        others: Number of non-image files by suffix.
        loose: Images outside the class folders.
    """

    hidden: list[str] = field(default_factory=list)
    others: Counter[str] = field(default_factory=Counter)
    loose: list[str] = field(default_factory=list)

    def notes(self) -> tuple[str, ...]:
        notes = [
            f"hidden files and folders are skipped, such as {name}" for name in self.hidden[:1]
        ]
        if self.others:
            kinds = ", ".join(name or "none" for name, _ in self.others.most_common(4))
            notes.append(
                f"{self.others.total():,} file(s) are skipped because they have non-image "
                f"suffixes: {kinds}"
            )
        if self.loose:
            notes.append(
                f"{len(self.loose):,} image(s) in no class folder are skipped, such as "
                f"{self.loose[0]}"
            )
        return tuple(notes)


def find_images(folder: Path, left_out: SkippedFiles) -> list[Path]:
    """Return the images below a folder, following links, and add other files to `left_out`.

    Raises:
        DataError: A folder cannot be read.
    """
    images = []
    for path in sorted(_files(folder)):
        if any(map(is_hidden, path.relative_to(folder).parts)):
            if path.suffix.lower() in IMAGE_SUFFIXES:
                left_out.hidden.append(str(path.relative_to(folder.parent)))
        elif path.suffix.lower() in IMAGE_SUFFIXES:
            images.append(path)
        else:
            left_out.others[path.suffix] += 1
    return images


def _files(folder: Path) -> Iterator[Path]:
    def refuse(error: OSError) -> None:
        raise unreadable(errno_of(error), str(error.filename)) or error

    for name, folders, files in os.walk(folder, onerror=refuse, followlinks=True):
        place = Path(name)
        around = {place.resolve(), *place.resolve().parents}  # links to these would be cycles
        folders[:] = [
            each
            for each in folders
            if not (place / each).is_symlink() or (place / each).resolve() not in around
        ]
        yield from (place / each for each in files)


def is_hidden(name: str) -> bool:
    """Return whether a name is hidden, such as .ipynb_checkpoints or __MACOSX."""
    return name.startswith(".") or name == "__MACOSX"


def _parse_size(text: str) -> tuple[int, int] | None:
    """Parse "224" or "480x640" into (height, width); return None for ""."""
    if not text:
        return None
    match = re.fullmatch(r"(\d{1,6})(?:\s*[xX×]\s*(\d{1,6}))?", text.strip())
    size = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
    if not all(0 < length <= _LARGEST for length in size):
        raise ConfigError(
            f"is {text!r}, not a height and width from 1 to {_LARGEST:,}",
            option="--size",
            remedy="write --size 224, or --size 480x640 for a height of 480",
        )
    return size


def _check_like_first(image: NDArray[Any], first: NDArray[Any], path: Path) -> NDArray[Any]:
    """Return the image after checking that it has the first image's shape and dtype."""
    if image.shape[:2] != first.shape[:2]:
        remedy = f"scale all images, for example with --size {min(first.shape[:2])}"
    elif image.dtype != first.dtype:
        remedy = "save all of them with the same number of bits"
    elif image.shape != first.shape:
        remedy = "convert all of them with --colors gray or --colors rgb"
    else:
        return image
    raise DataError(
        f"is {image.dtype}{list(image.shape)}, the first image is {first.dtype}{list(first.shape)}",
        file=path,
        remedy=remedy,
    )


_WHITE = (255, 65535)  # of 8 bits and of 16
_SAMPLED_MASKS = 32  # masks that are sampled to detect black-and-white masks
_ORIENTATION, _TRANSPOSED = 0x0112, 5  # EXIF tag, and its first value that swaps the sides
_SAVE = "save masks as PNG files, gray or with a palette, whose values are numbers of classes"
_SCALE = "resize the mask to its image with nearest-neighbor interpolation"
_TURN = "rotate the mask to match the photo after its EXIF orientation is applied"
_THRESHOLD = (
    "save masks as PNG files; convert black-and-white masks with Pillow: "
    'Image.open("a.jpg").convert("L").point(lambda v: 255 * (v > 127)).save("a.png")'
)


class Masks:
    """Segmentation masks, matched to images by name: a.jpg has the mask a.png or a_mask.png.

    Pure black-and-white masks become the classes 0 and 1.

    Args:
        folder: Folder that is searched recursively for masks.
        reader: The reader of the images; masks get the same resizing and cropping.

    Raises:
        DataError: An image has no mask, or a sampled mask is unreadable.
    """

    def __init__(self, folder: Path, images: Sequence[Path], reader: ImageReader) -> None:
        self._reader = reader
        self._pairs = _pairs(folder, images)
        self._white = 0  # the value of white if the masks are black and white, else 0
        step = -(-len(images) // _SAMPLED_MASKS)
        sampled = [np.unique(self._read(*pair)) for pair in self._pairs[::step]]
        if not any(map(np.any, sampled)):  # all sampled masks are empty: find one that is not
            others = (np.unique(self._read(*pair)) for pair in self._pairs)
            sampled.append(next(filter(np.any, others), sampled[0]))
        values = set(np.concatenate(sampled).tolist()) - {0}
        self._dtype = np.result_type(*sampled)
        if len(values) == 1 and values <= set(_WHITE):
            (self._white,) = values
            self._dtype = np.dtype(np.uint8)

    def read(self, start: int, stop: int) -> NDArray[Any]:
        """Return the masks of the images [start, stop) as (n, height, width) uint8 or uint16."""
        masks = [self._read(*pair) for pair in self._pairs[start:stop]]
        for (_, path), mask in zip(self._pairs[start:stop], masks, strict=True):
            if mask.max() > np.iinfo(self._dtype).max:
                raise _error(
                    path,
                    f"has the value {mask.max()}, others have 8 bits, and all masks must have the "
                    "same bit depth",
                )
        return np.array(masks, self._dtype)

    def _read(self, image: Path, path: Path) -> NDArray[Any]:
        with self._reader.opened(image) as photo, self._reader.opened(path) as file:
            transposed = photo.getexif().get(_ORIENTATION, 1) >= _TRANSPOSED
            size = photo.size[::-1] if transposed else photo.size
            if file.size != size:
                remedy = _TURN if transposed and file.size == photo.size else _SCALE
                raise _error(path, f"has {file.size} pixels, its image {size}", remedy)
            if file.format == "JPEG":
                raise _error(path, "is a JPEG file, which does not keep exact values", _THRESHOLD)
            mask: NDArray[Any] = np.asarray(self._reader.fit(file, between=False))
        if mask.ndim == 3:
            colors = mask[..., : 1 if mask.shape[-1] == 2 else 3]  # without transparency
            if (colors == colors[..., :1]).all():
                mask = colors[..., 0]  # gray, saved as RGB
        if mask.ndim != 2 or mask.dtype.kind not in "bui" or mask.min() < 0 or mask.max() >> 16:
            raise _error(path, "holds colors or continuous values, but must hold class indices")
        mask = mask.astype(np.uint8 if mask.dtype.itemsize == 1 else np.uint16)
        if not self._white:
            return mask
        if other := set(np.unique(mask).tolist()) - {0, self._white}:
            known = f"0 and {self._white}"
            raise _error(path, f"has the value {min(other)}, but other masks only {known}")
        white: NDArray[Any] = mask == self._white
        return white.astype(np.uint8)


def _pairs(folder: Path, images: Sequence[Path]) -> list[tuple[Path, Path]]:
    """Return (image, mask) for each image."""
    known: dict[str, list[Path]] = defaultdict(list)
    for path in find_images(folder, SkippedFiles()):
        known[path.stem].append(path)
    pairs = []
    for image in images:
        masks = known.get(image.stem) or known.get(f"{image.stem}_mask") or []
        if len(masks) > 1:  # equal names in several folders: match the folder name too
            masks = [path for path in masks if path.parent.name == image.parent.name]
        if len(masks) != 1:
            raise DataError(
                f"{'no' if not masks else 'more than one'} mask belongs to {image}",
                file=folder,
                remedy=f"name it {image.stem}.png",
            )
        pairs.append((image, masks[0]))
    return pairs


def _error(path: Path, what: str, remedy: str = _SAVE) -> DataError:
    return DataError(what, file=path, remedy=remedy)
