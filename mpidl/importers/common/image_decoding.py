"""Finds and decodes image files and their segmentation masks into arrays of one shape."""

from __future__ import annotations

import io
import os
import re
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.files import reading
from mpidl.base.log import logger
from mpidl.data.schema.field import FieldMetadata, Reference
from mpidl.data.schema.plan import OPEN, ArrayPlan, ReadingPlan
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles, Source
from mpidl.errors import ConfigError, DataError, errno_of, unreadable
from mpidl.importers.common import tiff
from mpidl.options import Section

if TYPE_CHECKING:
    from PIL.Image import Image

IMAGE_SUFFIXES = {".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".ppm", ".pgm", ".webp"}
_LARGEST = 1 << 14  # limit for --size
_GRAY = {"1", "L", "LA", "P"}  # modes of Pillow; P only without a palette
_TRANSPARENT = {"LA", "PA", "RGBA"}
_LUMA = (0.299, 0.587, 0.114)  # weights of red, green and blue in gray (ITU-R BT.601, as in Pillow)
_ON_WHITE = "the alpha channel is dropped, and transparent areas become white"
_NARROWED = (
    "TIFF files are read as in the release that prepared the training data, which loses bits, "
    "bands or nodata values here; shard and train again to keep them"
)


class ImageOptions(Section, frozen=True):
    """How to read images.

    Attributes:
        size: Height and width, as 224 or 480x640. Images are resized to cover this size and
            center-cropped (default: no resizing; all images must have the same size).
        colors: Convert all images to gray or RGB (default: like the first image; a TIFF file keeps
            all of its bands).
    """

    size: str | None = None
    colors: Literal["gray", "rgb"] | None = None


class ImageReader:
    """Decodes image files into arrays that all have the shape and dtype of the first image.

    The shape is (height, width) or (height, width, channels), after the orientation tag is applied.
    Pillow decodes most files, as uint8 except for gray images with more than 8 bits. tifffile
    decodes the TIFF files from which Pillow would lose bits, bands or pages; their bands and pages
    become channels. If the first image is RGB, later gray images are converted to RGB.

    Args:
        known: The `reference` of a trained model's images; supplies defaults for `options`.
        prefers_pillow: Use Pillow for all TIFF files, as for a `reference` without the key "tiff".
        applies_nodata: Whether the nodata value of integer TIFF files marks missing pixels.
    """

    def __init__(
        self,
        options: ImageOptions,
        known: Reference | None = None,
        *,
        prefers_pillow: bool = False,
        applies_nodata: bool = False,
    ) -> None:
        known = known or {}
        self._size = _parse_size(options.size or str(known.get("image_size", "")))
        self._colors = options.colors or known.get("colors")
        self._converts = bool(options.colors) or known.get("tiff") == "converted"
        self._prefers_pillow = prefers_pillow or ("colors" in known and "tiff" not in known)
        self._first: NDArray[Any] | None = None
        self._has_bands = False  # whether the first image is a TIFF file with several channels
        self._notes: dict[str, str] = {}  # note -> the first file that it applies to
        self._described = False
        self._applies_nodata = applies_nodata
        self._nodata: float | None = None  # of the first image

    @classmethod
    def for_roles(cls, options: ImageOptions, roles: Roles, name: str = "image") -> ImageReader:
        """Return a reader for the field `name` that matches a trained model, if any."""
        known = roles.known.get(name)
        applies = "nodata" in (known or {}) if roles.known else not roles.plan.array(name).kind
        return cls(options, known, prefers_pillow=roles.training.unplanned, applies_nodata=applies)

    @cached_property
    def _pillow(self) -> Any:
        return load_extra("PIL.Image", "reading images")

    @cached_property
    def _ops(self) -> Any:
        return load_extra("PIL.ImageOps", "reading images")

    @property
    def reference(self) -> Reference:
        """Return the color mode, dtype and size, for reading later images the same way."""
        if self._first is None:
            return {}
        settings = {
            "colors": self._colors or "gray",  # RGB is noted when the first image is read
            "dtype": self._first.dtype,
            "image_size": self._size and "{}x{}".format(*self._size),
            # "converted" allows dropping bands, because the user chose the colors.
            "tiff": not self._prefers_pillow and ("converted" if self._converts else "exact"),
            "nodata": self._nodata is not None and "missing",
        }
        return {name: str(value) for name, value in settings.items() if value}

    def describe(self, source: Source, name: str = "image") -> Source:
        """Return the source with what was learned from the images so far, for its field `name`.

        This adds the color mode, dtype, size and axes, and the notes for the user. Notes on images
        that are read later are logged instead.
        """
        self._described = True
        if self._has_bands:  # their number could be mistaken for a width
            axes = ArrayPlan(("sample", "y", "x", "channel"), why="the tags of the TIFF files")
            plan = (source.plan or OPEN).with_words(ReadingPlan(arrays={name: axes}))
            source = replace(source, plan=plan)
        notes = (*source.notes, *(f"{path}: {note}" for note, path in self._notes.items()))
        known: FieldMetadata = {"reference": self.reference}
        if self._nodata is not None:
            known["fill"] = int(self._nodata)
        return source.with_metadata({name: known}, notes=notes, is_scattered=True)

    def _note(self, note: str, path: Path) -> None:
        if note not in self._notes and self._described:
            logger.notice(f"{path}: {note}")
        self._notes.setdefault(note, str(path))

    def read(self, path: Path, file: BinaryIO | None = None) -> NDArray[Any]:
        """Decode the image at `path`, or from `file` with `path` as its name in messages.

        Raises:
            DataError: The image is unreadable, is an animation, or differs from the first.
        """
        if self.needs_tifffile(path, file):
            return self.from_raster(tiff.read_tiff(path, file), path)
        try:
            with self.opened(path, file) as image:
                self._refuse_deep_colors(image, path)
                notes = _note_losses(image)
                array = self._convert(image)
        except DataError:
            if not _is_tiff(path, file):
                raise
            return self.from_raster(tiff.read_tiff(path, file), path)  # it has more codecs
        for note in notes:
            self._note(note, path)
        return self._like_first(array, path)

    def _refuse_deep_colors(self, image: Image, path: Path) -> None:
        """Reject a first image that would lose half of its bits, unless colors were chosen."""
        is_open = self._first is None and not (self._colors or self._prefers_pillow)
        if is_open and _has_deep_colors(image):
            raise DataError(
                "has colors of 16 bits, of which only 8 can be read from this format",
                file=path,
                option="--colors",
                remedy="convert the images to TIFF to keep all bits, or add --colors rgb",
            )

    def decode(self, data: bytes) -> NDArray[Any]:
        """Decode an untrusted image like `read`, but only with Pillow, which limits its size."""
        with self.opened(Path("image"), io.BytesIO(data)) as image:
            return self._convert(image)

    def _like_first(self, array: NDArray[Any], path: Path) -> NDArray[Any]:
        if self._first is None:
            self._first = array
            if array.ndim == 3 and not self._has_bands:
                self._colors = "rgb"
        return _check_like_first(array, self._first, path)

    def needs_tifffile(self, path: Path, file: BinaryIO | None = None) -> bool:
        """Return whether a file is a TIFF that Pillow cannot decode without losing data."""
        if not _is_tiff(path, file):
            return False
        try:
            with warnings.catch_warnings(action="ignore"), self._pillow.open(file or path) as image:
                if self._applies_nodata and tiff.NODATA in image.tag_v2 and image.mode != "P":
                    return True
                return bool(
                    image.is_animated if self._prefers_pillow else not tiff.is_plain_tiff(image)
                )
        except Exception:  # tifffile reads the file, or reports the damage
            return True

    def from_raster(self, raster: tiff.Raster, path: Path) -> NDArray[Any]:
        """Convert the pixels of a TIFF file to the colors and size of the other images."""
        for note in raster.notes:
            self._note(note, path)
        pixels = raster.channels_last()
        is_color = raster.is_rgb and raster.axes == "S"
        if pixels.ndim == 2:
            pixels = np.stack([pixels] * 3, axis=-1) if self._colors == "rgb" else pixels
        elif self._converts and self._colors != "bands":
            pixels = self._to_colors(raster, path)
        elif not is_color or pixels.shape[-1] != 3:
            self._note(f"{raster.describe()} become the channels of one image", path)
            if self._first is None:
                self._colors = "bands"
        if self._first is None:
            self._has_bands = self._colors == "bands"
        return self._like_first(self._with_nodata(pixels, raster, path), path)

    def _with_nodata(self, pixels: NDArray[Any], raster: tiff.Raster, path: Path) -> NDArray[Any]:
        """Resize the pixels, and give each that touches a missing one the first nodata value."""
        resized, nodata = self._resized(pixels), raster.nodata
        if nodata is None or not self._applies_nodata:
            return resized
        if self._first is None and nodata.is_integer():
            self._nodata = nodata
        missing = raster.channels_last() == nodata
        if not missing.any():
            return resized
        if self._nodata is None:
            what = f"has pixels with the nodata value {nodata:g}, but the first image declares none"
            remedy = "declare it in all files; if such pixels are data, add --read image=number"
            raise DataError(what, file=path, remedy=remedy)
        if missing.shape != pixels.shape:  # the colors were converted
            missing = np.atleast_3d(missing).any(axis=-1)
        resized = resized.copy()
        resized[self._resized(missing.astype(np.float32)) > 0] = self._nodata
        return resized

    def _to_colors(self, raster: tiff.Raster, path: Path) -> NDArray[Any]:
        """Convert the bands of a color TIFF to RGB or gray, keeping the dtype."""
        pixels = raster.channels_last()
        if not raster.is_rgb or raster.axes != "S":
            raise DataError(
                f"has {raster.describe()}, which cannot be converted to {self._colors}",
                file=path,
                option="--colors",
                remedy="omit --colors to keep them as channels",
            )
        colors = pixels[..., :3].astype(np.float64)
        if raster.alpha:
            white = np.iinfo(pixels.dtype).max if pixels.dtype.kind in "iu" else 1.0
            opacity = pixels[..., 3:4] / white
            colors = colors * (opacity if raster.alpha == 2 else 1) + white * (1 - opacity)
            self._note(_ON_WHITE, path)
        if pixels.shape[-1] > 3 + bool(raster.alpha):
            self._note(f"only red, green and blue are kept of {raster.describe()}", path)
        return _rounded(colors @ _LUMA if self._colors == "gray" else colors, pixels.dtype)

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
                        remedy=or_opener(
                            "save each as a file, or all as one array in HDF5 or .npy",
                            "read the frames",
                        ),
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
        if _has_transparency(image):
            upright = self._on_white(upright)
        return np.asarray(self.fit(upright.convert("L" if gray else "RGB")))

    def _on_white(self, image: Any) -> Any:
        """Composite an image on white: transparent pixels have arbitrary colors, often black."""
        layer = image.convert("RGBA")
        return self._pillow.alpha_composite(self._pillow.new("RGBA", layer.size, "white"), layer)

    def _convert_deep(self, image: Any) -> NDArray[Any]:
        deep = np.asarray(image)
        deep = deep.astype(deep.dtype.newbyteorder("="))
        deep = self._resized(deep)
        return np.stack([deep] * 3, axis=-1) if self._colors == "rgb" else deep

    def _resized(self, pixels: NDArray[Any]) -> NDArray[Any]:
        """Resize and center-crop each channel of an array, interpolating in float32."""
        if not self._size or pixels.shape[:2] == self._size:
            return pixels
        if pixels.ndim == 3:
            return np.stack([self._resized(plane) for plane in np.moveaxis(pixels, -1, 0)], -1)
        scaled = self.fit(self._pillow.fromarray(pixels.astype(np.float32)))
        return _rounded(np.asarray(scaled), pixels.dtype)

    def read_mask(self, path: Path, file: BinaryIO | None = None) -> NDArray[Any]:
        """Decode a segmentation mask at its stored size; see `fit_mask`."""
        if self.needs_tifffile(path, file):
            return tiff.read_tiff(path, file).channels_last()
        with self.opened(path, file) as image:
            if image.format == "JPEG":
                raise _error(path, "is a JPEG mask, whose class indices are not exact", _THRESHOLD)
            return np.asarray(image)

    def fit_mask(self, mask: NDArray[Any], path: Path) -> NDArray[Any]:
        """Return a mask as uint8 or uint16 class indices, resized and cropped like the images."""
        if mask.ndim == 3 and mask.shape[-1] <= 4:
            colors = mask[..., : 1 if mask.shape[-1] == 2 else 3]  # without transparency
            if (colors == colors[..., :1]).all():
                mask = colors[..., 0]  # gray, saved as RGB
        if mask.ndim != 2 or mask.dtype.kind not in "bui" or mask.min() < 0 or mask.max() >> 16:
            what = "holds colors or continuous values, but must hold class indices"
            raise _error(path, what, or_opener(_SAVE, "number the colors", "masks-in-color"))
        dtype = np.uint8 if mask.dtype.itemsize == 1 else np.uint16
        if self._size:
            mask = np.asarray(self.fit(self._pillow.fromarray(mask.astype(dtype)), between=False))
        return mask.astype(dtype)

    def check_mask(
        self, mask: NDArray[Any], where: Path, image: Path, file: BinaryIO | None = None
    ) -> None:
        """Check that a segmentation mask has the same height and width as its image.

        The image is measured after its orientation tag is applied, and before it is resized.

        Args:
            where: Path of the mask, for the error message.
        """
        transposed = False
        if self.needs_tifffile(image, file):
            size = tiff.read_tiff(image, file).pixels.shape[:-3:-1]
        else:
            with self.opened(image, file) as photo:
                # The size of a TIFF image already reflects its orientation.
                orientation = photo.getexif().get(tiff.ORIENTATION, 1)
                transposed = photo.format != "TIFF" and orientation >= _TRANSPOSED
                size = photo.size[::-1] if transposed else photo.size
        if mask.shape[1::-1] != size:
            remedy = _TURN if transposed and mask.shape[:2] == size else _SCALE
            raise _error(where, f"has {mask.shape[1::-1]} pixels, but its image has {size}", remedy)

    def fit(self, image: Any, *, between: bool = True) -> Any:
        """Resize and center-crop a Pillow image: bilinear if `between`, else nearest neighbor."""
        if not self._size or image.size == self._size[::-1]:
            return image
        method = self._pillow.Resampling
        return self._ops.fit(
            image, self._size[::-1], method.BILINEAR if between else method.NEAREST
        )


def _is_tiff(path: Path, file: BinaryIO | None) -> bool:
    with reading(path), nullcontext(file) if file else open(path, "rb") as stream:
        stream.seek(0)
        return stream.read(4) in tiff.SIGNATURES


def _has_transparency(image: Image) -> bool:
    # Since Pillow 13.1, the alpha values of a PNG file's palette are no longer in `info`.
    has_alpha_palette = image.palette is not None and image.palette.mode == "RGBA"
    return image.mode in _TRANSPARENT or "transparency" in image.info or has_alpha_palette


def _note_losses(image: Any) -> list[str]:
    """Return notes on the data, such as transparency, that decoding a Pillow image will lose."""
    if image.format == "TIFF":
        return [] if tiff.is_plain_tiff(image) else [_NARROWED]
    notes = [_ON_WHITE] if _has_transparency(image) else []
    if _has_deep_colors(image):
        notes.append("colors of 16 bits are reduced to 8 bits; TIFF files keep all bits")
    return notes


def _has_deep_colors(image: Any) -> bool:
    """Return whether a PNG or PPM image has 16 bits for each color, which Pillow reduces to 8."""
    # The decoder's arguments hold the raw mode of a PNG file, and the maximum of a PPM file.
    arguments = image.tile[0][3] if image.tile else ""
    is_deep = ";16" in str(arguments) if image.format == "PNG" else False
    is_deep |= image.format == "PPM" and isinstance(arguments, tuple) and arguments[-1] > 255
    return is_deep and not image.mode.startswith("I")


def _rounded(values: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cast floats to `dtype`, rounding and clipping them if it is an integer type."""
    if dtype.kind != "f":
        limits = np.iinfo(dtype)
        values = np.clip(np.rint(values.astype(np.float64)), limits.min, limits.max)
    return values.astype(dtype)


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
    for path in sorted(walk_files(folder)):
        if any(map(is_hidden, path.relative_to(folder).parts)):
            if path.suffix.lower() in IMAGE_SUFFIXES:
                left_out.hidden.append(str(path.relative_to(folder.parent)))
        elif path.suffix.lower() in IMAGE_SUFFIXES:
            images.append(path)
        else:
            left_out.others[path.suffix] += 1
    return images


def walk_files(folder: Path) -> Iterator[Path]:
    """Yield all files below a folder, following links that do not form a cycle."""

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
            f"expected a height and width from 1 to {_LARGEST:,}, got {text!r}",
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
        remedy = (
            "convert all of them with --colors gray or --colors rgb, or give all of them the same "
            "bands and pages"
        )
    else:
        return image
    raise DataError(
        f"is {image.dtype}{list(image.shape)}, but the first image is "
        f"{first.dtype}{list(first.shape)}",
        file=path,
        remedy=remedy,
    )


_WHITE = (255, 65535)  # of 8 bits and of 16
_SAMPLED_MASKS = 32  # masks that are sampled to detect black-and-white masks
_TRANSPOSED = 5  # the first EXIF orientation that swaps the sides
_SAVE = "save masks as PNG files, gray or with a palette, whose values are numbers of classes"
_SCALE = "resize the mask to its image with nearest-neighbor interpolation"
_TURN = "rotate the mask to match the photo after its EXIF orientation is applied"
_THRESHOLD = (
    "save masks as PNG files; convert black-and-white masks with Pillow: "
    'Image.open("a.jpg").convert("L").point(lambda v: 255 * (v > 127)).save("a.png")'
)


class Masks:
    """The segmentation masks of a dataset. Pure black-and-white masks become the classes 0 and 1.

    Args:
        count: Number of masks.
        load: Returns the name and the class indices of a mask, from `ImageReader.fit_mask`.

    Raises:
        DataError: A sampled mask is unreadable.
    """

    def __init__(self, count: int, load: Callable[[int], tuple[Path, NDArray[Any]]]) -> None:
        self._load = load
        self._white = 0  # the value of white if the masks are black and white, else 0
        step = -(-count // _SAMPLED_MASKS)
        sampled = [np.unique(load(index)[1]) for index in range(0, count, step)]
        self._shape = load(0)[1].shape
        if not any(map(np.any, sampled)):  # all sampled masks are empty: find one that is not
            others = (np.unique(load(index)[1]) for index in range(count))
            sampled.append(next(filter(np.any, others), sampled[0]))
        values = set(np.concatenate(sampled).tolist()) - {0}
        self._dtype = np.result_type(*sampled)
        if len(values) == 1 and values <= set(_WHITE):
            (self._white,) = values
            self._dtype = np.dtype(np.uint8)

    @classmethod
    def in_folder(cls, folder: Path, images: Sequence[Path], reader: ImageReader) -> Masks:
        """Match the masks below a folder by name: a.jpg has the mask a.png or a_mask.png."""
        pairs = _pairs(folder, images)

        def load(index: int) -> tuple[Path, NDArray[Any]]:
            image, path = pairs[index]
            mask = reader.read_mask(path)
            reader.check_mask(mask, path, image)
            return path, reader.fit_mask(mask, path)

        return cls(len(pairs), load)

    def read(self, start: int, stop: int) -> NDArray[Any]:
        """Return the masks of the images [start, stop) as (n, height, width) uint8 or uint16."""
        masks = [self._classes(*self._load(index)) for index in range(start, stop)]
        return np.array(masks, self._dtype).reshape(len(masks), *self._shape)

    def _classes(self, path: Path, mask: NDArray[Any]) -> NDArray[Any]:
        if not self._white and mask.max() > np.iinfo(self._dtype).max:
            raise _error(
                path,
                f"has the value {mask.max()}, but other masks have 8 bits; all masks must have the "
                "same bit depth",
            )
        if not self._white:
            return mask
        if other := set(np.unique(mask).tolist()) - {0, self._white}:
            known = f"0 and {self._white}"
            raise _error(path, f"has the value {min(other)}, but other masks have only {known}")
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
