"""Reads TIFF files with tifffile, keeping their dtype and all of their bands and pages."""

from __future__ import annotations

import json
import logging
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra, pip_install
from mpidl.data.schema.packing import Marks
from mpidl.data.sources.questions import or_opener
from mpidl.errors import DataError, MpidlError, errno_of, unreadable

SIGNATURES = (b"II*\0", b"MM\0*", b"II+\0", b"MM\0+")  # TIFF and BigTIFF, in both byte orders
MAX_DECODED = 1 << 32  # bytes of one file's pixels
ORIENTATION, NODATA = 274, 42113  # numbers of tags
_BITS, _PHOTOMETRIC, _DESCRIPTION, _SAMPLES, _FORMAT, _DEPTH = 258, 262, 270, 277, 339, 32997
_RGB, _PALETTE, _CMYK, _YCBCR = 2, 3, 5, 6  # photometric interpretations
_UNSIGNED, _SIGNED, _FLOAT = 1, 2, 3  # sample formats
_JPEG = 7  # compression scheme
_ALPHA = (1, 2)  # kinds of extra samples: premultiplied and straight alpha
_WORDS = {"S": "bands", "C": "channels", "Z": "slices", "T": "time steps"}  # tifffile's axes

# Pillow logs an error for a TIFF with many bands, which tifffile then reads.
logging.getLogger("PIL.TiffImagePlugin").addHandler(logging.NullHandler())


class Raster(NamedTuple):
    """The pixels of a TIFF file.

    Attributes:
        pixels: Array (*leading axes, height, width), including the bands as a leading axis.
        axes: tifffile's letter for each leading axis, such as "ZS" for slices of color images.
        is_rgb: Whether the first three bands are red, green and blue.
        alpha: The TIFF code of the fourth band: 1 or 2 if it is an alpha channel, else 0.
        notes: What was skipped or is ambiguous.
        nodata: The integer that marks missing pixels. Floats have NaN instead.
    """

    pixels: NDArray[Any]
    axes: str
    is_rgb: bool
    alpha: int
    notes: tuple[str, ...]
    nodata: float | None = None

    @property
    def pages(self) -> int:
        """Return the number of pages in a TIFF stack, or 0 if the file holds a single image."""
        return len(self.pixels) if self.axes[:1] not in ("", "S", "C") else 0

    def page(self, index: int) -> Raster:
        """Return page `index` of a TIFF stack as a raster of its own."""
        return self._replace(pixels=self.pixels[index], axes=self.axes[1:])

    def channels_last(self) -> NDArray[Any]:
        """Return (height, width), or (height, width, channels) with all leading axes merged."""
        planes = self.pixels.reshape(-1, *self.pixels.shape[-2:])
        return planes[0] if len(planes) == 1 else np.moveaxis(planes, 0, -1)

    def describe(self) -> str:
        """Name the leading axes, as in "5 slices x 3 bands"."""
        sizes = zip(self.axes, self.pixels.shape, strict=False)
        return " x ".join(f"{size} {_WORDS.get(axis, 'pages')}" for axis, size in sizes)


def is_plain_tiff(image: Any) -> bool:
    """Return whether Pillow can decode this opened TIFF image without losing any data."""
    tags = image.tag_v2
    description = str(tags.get(_DESCRIPTION, ""))
    # ImageJ and tifffile can store a whole stack under the tags of its first page.
    if "images=" in description or '"truncated"' in description or tags.get(_DEPTH, 1) > 1:
        return False
    if image.is_animated:
        return False
    bits, kind = max(tags.get(_BITS, (1,))), tags.get(_FORMAT, (_UNSIGNED,))[0]
    if bits <= 8:
        bands = {_RGB: 3, _YCBCR: 3, _CMYK: 4}.get(tags.get(_PHOTOMETRIC), 1)
        return bool(kind == _UNSIGNED and tags.get(_SAMPLES, 1) == bands)
    if tags.get(_SAMPLES, 1) > 1 or (kind == _FLOAT and NODATA in tags):
        return False
    # Pillow swaps the bytes of compressed big-endian files twice, except for uint16.
    others = ((_SIGNED, 16), (_SIGNED, 32), (_FLOAT, 32)) if tags.prefix == b"II" else ()
    return (kind, bits) in ((_UNSIGNED, 16), *others)


def _parse_nodata(tag: object) -> float | None:
    """Return the number in GDAL's nodata tag, or None if there is none."""
    with suppress(ValueError):
        return float(str(tag).strip("\0 ").replace(",", "."))
    return None


def read_tiff(path: Path, file: BinaryIO | None = None) -> Raster:
    """Decode the TIFF file at `path`, or from `file` with `path` as its name in messages.

    Raises:
        DataError: The file is damaged, too large, or holds complex numbers.
        PlatformError: tifffile is not installed.
    """
    tifffile = load_extra("tifffile", f"reading {path}")
    if file is not None:
        file.seek(0)
    try:
        # Without `_multifile`, OME metadata could make tifffile open other files.
        open_tiff = partial(tifffile.TiffFile, file or path, _multifile=False)
        try:
            with _strict_logging(), open_tiff() as tiff:
                if tiff.pages.first.is_shaped and tiff.series[0].kind != "shaped":
                    raise ValueError("its pages do not have the shape in its description")
                return _decode(tiff, path)
        except ValueError:
            if file is not None:
                file.seek(0)
            with _strict_logging(), open_tiff(is_shaped=False) as tiff:
                if not _has_stale_description(tiff):
                    raise
                raster = _decode(tiff, path)
        note = "the shape in its description differs from its pixels, and is ignored"
        return raster._replace(notes=(*raster.notes, note))
    except MpidlError:
        raise
    except Exception as error:  # each codec raises its own class
        lacks_codec = "imagecodecs" in str(error)
        raise unreadable(errno_of(error), str(path)) or DataError(
            f"cannot be read as an image: {error}",
            file=path,
            remedy=pip_install("tiff") if lacks_codec else "remove or replace it",
        ) from error


def _has_stale_description(tiff: Any) -> bool:
    """Return whether a file has all the pages that it describes, but with another shape.

    An image editor keeps tifffile's description when it crops an image or adds an alpha channel.
    """
    try:
        shape = json.loads(tiff.pages[0].description)["shape"]
    except (ValueError, KeyError, TypeError):
        return False
    has_bands = len(shape) > 2 and shape[-1] <= 4
    return bool(math.prod(shape[: -3 if has_bands else -2]) <= len(tiff.pages))


@contextmanager
def _strict_logging() -> Iterator[None]:
    """Raise `ValueError` for the damage that tifffile only logs, such as missing pages."""
    thread, problems = threading.get_ident(), []

    def collect(record: logging.LogRecord) -> bool:
        message = record.getMessage()
        if record.thread == thread and (record.levelno >= logging.ERROR or "zeroed" in message):
            problems.append(message)
        return record.thread != thread

    logger = logging.getLogger("tifffile")
    logger.addFilter(collect)
    try:
        yield
    finally:
        logger.removeFilter(collect)
    if problems:
        raise ValueError(problems[0])


def _decode(tiff: Any, path: Path) -> Raster:
    """Decode the largest images of a TIFF file, stacking all that have this shape and dtype."""
    if not tiff.pages[-1].shape:
        raise ValueError("its last page has no tags")
    main = max(tiff.series, key=lambda series: series.keyframe.size)
    equal = [s for s in tiff.series if (s.shape, s.dtype) == (main.shape, main.dtype)]
    _check_series(main, len(equal), path)
    page, notes = main.keyframe, []
    if others := [series.shape for series in tiff.series if series not in equal]:
        notes.append(
            f"only the largest images {main.shape} are read; {len(others)} of another shape or "
            f"dtype, such as {others[0]}, are skipped"
        )
    arrays = [series.asarray(maxworkers=1).reshape(main.shape) for series in equal]
    pixels = np.stack(arrays) if len(arrays) > 1 else arrays[0][None]
    pixels, axes = _planes_last(pixels, "I" + main.axes)
    dtype = np.dtype(np.uint8) if pixels.dtype.kind == "b" else pixels.dtype.newbyteorder("=")
    pixels = _upright(pixels.astype(dtype, copy=False), page.tags.valueof(ORIENTATION, 1))
    nodata = _parse_nodata(page.tags.valueof(NODATA))
    if nodata is not None and dtype.kind == "f":
        notes.append(f"pixels with the nodata value {nodata:g} are missing values")
        pixels, nodata = _apply_nodata(pixels, nodata), None
    if page.photometric == _PALETTE:
        notes.append("pixels are read as palette indices, without their colors")
    # The JPEG codec converts YCbCr to RGB.
    is_rgb = page.photometric == _RGB or (page.photometric, page.compression) == (_YCBCR, _JPEG)
    alpha = next(iter(page.extrasamples), 0)
    return Raster(pixels, axes, is_rgb, int(alpha) if alpha in _ALPHA else 0, tuple(notes), nodata)


def _check_series(series: Any, count: int, path: Path) -> None:
    if series.dtype.kind not in "biuf":
        what = f"holds {series.dtype} pixels, but they must be real numbers"
        remedy = "save the real and imaginary parts, or the amplitude, as bands"
        raise DataError(what, file=path, remedy=or_opener(remedy, "convert the pixels"))
    size = count * math.prod(series.shape) * series.dtype.itemsize
    if not 0 < size <= MAX_DECODED:
        what = f"has {size:,} bytes of pixels, but must have 1 to {MAX_DECODED:,}"
        raise DataError(what, file=path, remedy="cut it into tiles, or use a custom dataset")


def _planes_last(pixels: NDArray[Any], axes: str) -> tuple[NDArray[Any], str]:
    """Move height and width to the end, and remove the other axes of length 1."""
    pixels = np.moveaxis(pixels, (axes.index("Y"), axes.index("X")), (-2, -1))
    leading = zip(axes.replace("Y", "").replace("X", ""), pixels.shape, strict=False)
    kept = [(axis, size) for axis, size in leading if size > 1]
    shape = (*(size for _, size in kept), *pixels.shape[-2:])
    return pixels.reshape(shape), "".join(axis for axis, _ in kept)


def _upright(pixels: NDArray[Any], orientation: int) -> NDArray[Any]:
    """Apply the TIFF orientation (1 to 8) to the last two axes, as Pillow does."""
    if orientation in (5, 6, 7, 8):
        pixels = pixels.swapaxes(-2, -1)
    if orientation in (2, 3, 6, 7):
        pixels = pixels[..., ::-1]
    return pixels[..., ::-1, :] if orientation in (3, 4, 7, 8) else pixels


def _apply_nodata(pixels: NDArray[Any], nodata: float) -> NDArray[Any]:
    """Replace GDAL's nodata value by NaN in floating-point pixels."""
    missing = Marks((nodata,)).find(pixels)
    lowest = float(np.finfo(pixels.dtype).min)
    if math.isclose(nodata, lowest, rel_tol=1e-5):  # often written with six digits
        missing |= pixels == lowest
    return np.where(missing, pixels.dtype.type(np.nan), pixels)
