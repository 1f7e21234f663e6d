"""Plot dataset samples: images, 2D fields with color bars, time series, and bytes as text."""

from __future__ import annotations

import textwrap
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.data.schema.field import Arrays, Field
from mpidl.report.plot import save_figure, subplots

PIXELS = 256  # maximum per axis; larger samples are subsampled
POINTS = 2000  # maximum per line
CHANNELS = 3  # maximum number of channels shown, one per row
ROWS = 8
FEW = 8  # axes up to this length are channels, longer ones are space or time
TEXT = 240  # characters
COLORS = 20  # maximum number of class labels on a color bar
LARGEST = 1e100  # larger magnitudes are masked


def plot_samples(fields: Mapping[str, Field], arrays: Arrays, path: Path, title: str) -> None:
    """Plot one column per sample, with its scalar fields as the title.

    Args:
        fields: The schema of each field.
        arrays: An array of shape (n, *shape) for each field.
        path: The output file; its suffix selects the format.

    Raises:
        PlatformError: matplotlib is missing.
        OSError: The file cannot be written.
    """
    rows = [row for name in arrays for row in _rows(name, fields[name], arrays[name])][:ROWS]
    count = len(next(iter(arrays.values())))
    size = (1.9 * count + 1.2, 2.0 * max(1, len(rows)) + 0.9)
    figure, grid = subplots(count, max(1, len(rows)), size)
    for axes, (label, values, draw) in zip(grid, rows, strict=False):
        draw(axes, values)
        axes[0].set_ylabel(_plain(label), fontsize=8, parse_math=False)
    for index in range(count):
        grid[0, index].set_title(_numbers(fields, arrays, index), fontsize=8, parse_math=False)
    if not rows:
        for axis in grid[0]:
            axis.axis("off")
    figure.suptitle(_plain(title, 100), fontsize=10, parse_math=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # glyphs missing from the font
        save_figure(figure, path, dpi=110)


def _plain(text: str, most: int = 40) -> str:
    """Truncate an untrusted string and replace its control characters."""
    shown = "".join(letter if letter.isprintable() else "?" for letter in text)
    return shown if len(shown) <= most else shown[: most - 3] + "..."


def _numbers(fields: Mapping[str, Field], arrays: Arrays, index: int) -> str:
    """Format the scalar fields of a sample, such as its label, one per line."""
    lines = []
    for name, field in fields.items():
        if name not in arrays or arrays[name][index].size != 1:
            continue
        value = arrays[name][index].item()
        names = field.class_names or ()
        named = isinstance(value, int) and 0 <= value < len(names)
        shown = f"{value}: {names[value]}" if named else f"{value:.6g}"
        lines.append(_plain(f"{name} {shown}", 26))
    return "\n".join(lines[:6])


def _rows(name: str, field: Field, array: NDArray[Any]) -> list[tuple[str, NDArray[Any], Any]]:
    """Return the subplot rows that show a dataset field, each as (label, values, draw function)."""
    while array.ndim > 2 and array.shape[-1] == 1:
        array = array[..., 0]
    if array.ndim == 1 or array[0].size == 1:
        return []
    if array.ndim == 2:
        text = array.dtype.kind == "u" and _is_text(array)
        return [(name, array, _draw_texts if text else _draw_lines)]
    if field.role == "label" and array.ndim == 3 and array.dtype.kind in "iu":
        return [(name, array, _draw_masks)]
    if array.ndim == 3:
        if array.shape[2] <= FEW and array.shape[1] >= 2 * array.shape[2]:
            return [(name, array, _draw_lines)]
        return [(name, array, _draw_images if array.dtype == np.uint8 else _draw_maps)]
    if array.ndim == 4 and _is_color(array):
        return [(name, array, _draw_images)]
    return _slices(name, array)


def _slices(name: str, array: NDArray[Any]) -> list[tuple[str, NDArray[Any], Any]]:
    """Return a row of subplots for each of the first channels. A volume shows its middle slice."""
    channels = array.shape[-1] <= FEW
    while array.ndim > (4 if channels else 3):
        middle = array.shape[1] // 2
        name = f"{name}[{middle}]"
        array = array[:, middle]
    if not channels:
        return [(name, array, _draw_maps)]
    shown = range(min(CHANNELS, array.shape[-1]))
    return [(f"{name}[..., {index}]", array[..., index], _draw_maps) for index in shown]


def _is_color(array: NDArray[Any]) -> bool:
    """Return whether (n, h, w, c) images are RGB or RGBA, as uint8 or floats in [0, 1]."""
    if array.shape[-1] not in (3, 4):
        return False
    floats = array.dtype.kind == "f"
    return array.dtype == np.uint8 or bool(floats and np.all((array >= 0) & (array <= 1)))


def _is_text(array: NDArray[Any]) -> bool:
    """Return whether the values are bytes of mostly printable ASCII."""
    if array.shape[1] < 16 or array.max() > 255:
        return False
    letters = ((array >= 32) & (array < 127)) | np.isin(array, [9, 10, 13])
    return bool(letters.mean() > 0.9)


def _thin(array: NDArray[Any]) -> NDArray[Any]:
    """Subsample an image to at most `PIXELS` pixels per axis."""
    return array[:: -(-array.shape[0] // PIXELS), :: -(-array.shape[1] // PIXELS)]


def _drawable(array: NDArray[Any]) -> Any:
    """Convert to float64 and mask NaN, infinite and extremely large values."""
    exact = array.astype(np.float64)
    with np.errstate(invalid="ignore"):
        return np.ma.masked_where(~(np.abs(exact) < LARGEST), exact)


def _draw_images(axes: Any, values: NDArray[Any]) -> None:
    for axis, value in zip(axes, values, strict=True):
        image = _thin(value)
        image = image.astype(np.float32) if image.dtype.kind == "f" else image
        axis.imshow(image, cmap="gray", vmin=0, vmax=255 if image.dtype == np.uint8 else 1)
        axis.set(xticks=[], yticks=[])


def _draw_masks(axes: Any, values: NDArray[Any]) -> None:
    shown = [_thin(value) for value in values]
    classes = np.unique(np.concatenate([value.ravel() for value in shown]))
    # One color per class that occurs; class ids may be far apart, such as 0, 1 and 255.
    colors = load_extra("matplotlib", "drawing plots").colormaps["tab20"].resampled(len(classes))
    limits = {"vmin": -0.5, "vmax": len(classes) - 0.5}
    for axis, value in zip(axes, shown, strict=True):
        places = np.searchsorted(classes, value)
        image = axis.imshow(places, colors, interpolation="nearest", **limits)
        axis.set(xticks=[], yticks=[])
    bar = axes[0].figure.colorbar(image, ax=list(axes), shrink=0.9, pad=0.01)
    ticks = range(0, len(classes), -(-len(classes) // COLORS))
    bar.set_ticks(ticks, labels=[str(classes[tick]) for tick in ticks])


def _draw_maps(axes: Any, values: NDArray[Any]) -> None:
    """Draw heat maps on a common color scale, which is diverging if signs are mixed."""
    shown = [_drawable(_thin(value)) for value in values]
    finite = [value.compressed() for value in shown if value.count()]
    low = min((float(value.min()) for value in finite), default=0.0)
    high = max((float(value.max()) for value in finite), default=1.0)
    colors = "viridis"
    if low < 0 < high:
        high = max(-low, high)
        low, colors = -high, "RdBu_r"
    for axis, value in zip(axes, shown, strict=True):
        image = axis.imshow(value, cmap=colors, vmin=low, vmax=high)
        axis.set(xticks=[], yticks=[], facecolor="0.7")  # gray where there are no values
    axes[0].figure.colorbar(image, ax=list(axes), shrink=0.9, pad=0.01)


def _draw_lines(axes: Any, values: NDArray[Any]) -> None:
    """Draw a series or vector with one line per channel."""
    for axis, value in zip(axes, values, strict=True):
        step = -(-len(value) // POINTS)
        shown = _drawable(value[::step])
        axis.plot(np.arange(len(shown)) * step, shown, lw=1, marker="." if len(shown) < 40 else "")
        axis.tick_params(labelsize=6)
        axis.grid(alpha=0.3)


def _draw_texts(axes: Any, values: NDArray[Any]) -> None:
    for axis, value in zip(axes, values, strict=True):
        text = bytes(value[:TEXT].tolist()).decode(errors="replace")
        plain = "".join(letter if letter.isprintable() else " " for letter in text)
        lines = "\n".join(textwrap.wrap(plain, 24))
        axis.text(0.02, 0.98, lines, va="top", family="monospace", fontsize=6, parse_math=False)
        axis.set(xticks=[], yticks=[])
