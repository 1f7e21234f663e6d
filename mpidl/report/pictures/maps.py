"""Renders maps for the report as inline SVG with embedded PNG images."""

from __future__ import annotations

import base64
import struct
import zlib
from collections.abc import Iterator
from html import escape

import numpy as np
from numpy.typing import NDArray

from mpidl.report.chart import MapAxis, Maps, Panel
from mpidl.report.svg import shorten_label

WIDTH, LEFT, RIGHT, TOP = 360, 56, 12, 20
MISSING = 255  # the palette entry of NaN
MAX_LEGEND = 12  # classes


def draw_maps(maps: Maps) -> str:
    """Return prediction, truth and error as one HTML figure."""
    panels = "".join(_draw_panel(panel, maps) for panel in maps.panels())
    caption = f"<figcaption><b>{escape(maps.title)}</b></figcaption>"
    return f'<figure class="maps">{caption}<div>{panels}</div></figure>'


def _draw_panel(panel: Panel, maps: Maps) -> str:
    rows, columns = panel.values.shape
    width = WIDTH - LEFT - RIGHT
    height = round(width * min(max(rows / columns, 0.45), 1.0))
    bottom = TOP + height
    scaled = (panel.values.astype(np.float64) - panel.low) / (panel.high - panel.low)
    codes = np.where(np.isnan(scaled), MISSING, np.clip(scaled * MISSING, 0, MISSING - 1))
    parts = [
        f'<text class="word" x="{LEFT}" y="13">{panel.name}</text>',
        _draw_image(codes.astype(np.uint8), panel, TOP, height),
    ]
    for fraction, label in _list_ticks(maps.y):
        y = TOP + fraction * height
        parts.append(
            f'<text x="{LEFT - 4}" y="{y:.1f}" dy=".35em" text-anchor="end">{label}</text>'
        )
    for fraction, label in _list_ticks(maps.x):
        parts.append(_draw_text(LEFT + fraction * width, bottom + 13, label))
    turned = f'transform="translate(11 {TOP + height // 2}) rotate(-90)" text-anchor="middle"'
    parts.append(f"<text {turned}>{escape(maps.y.label[:30])}</text>")
    parts.append(_draw_text(LEFT + width / 2, bottom + 27, escape(maps.x.label[:44])))
    parts.append(_draw_image(np.arange(MISSING, dtype=np.uint8)[None], panel, bottom + 34, 9))
    for fraction, label in _label_scale(panel):
        parts.append(_draw_text(LEFT + fraction * width, bottom + 56, label))
    size = f"0 0 {WIDTH + 10} {bottom + 61}"
    return f'<svg viewBox="{size}" role="img" aria-label="{panel.name}">{"".join(parts)}</svg>'


def _draw_text(x: float, y: float, text: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="middle">{text}</text>'


def _list_ticks(axis: MapAxis) -> Iterator[tuple[float, str]]:
    for cell in axis.choose_ticks():
        yield (cell + 0.5) / len(axis.values), shorten_label(axis.values[cell])


def _label_scale(panel: Panel) -> Iterator[tuple[float, str]]:
    if not panel.classes:
        for fraction in (0, 0.5, 1):
            yield fraction, shorten_label(panel.low + fraction * (panel.high - panel.low))
        return
    count = len(panel.classes)
    shown = range(0, count, -(-count // MAX_LEGEND))
    for number in shown:
        yield (number + 0.5) / count, escape(panel.classes[number][: 44 // len(shown)])


def _draw_image(codes: NDArray[np.uint8], panel: Panel, top: int, height: int) -> str:
    place = f'x="{LEFT}" y="{top}" width="{WIDTH - LEFT - RIGHT}" height="{height}"'
    palette = np.vstack([panel.colors(MISSING), [[170, 170, 170]]])
    data = base64.b64encode(encode_png(codes, palette)).decode()
    return f'<image {place} preserveAspectRatio="none" href="data:image/png;base64,{data}"/>'


def encode_png(codes: NDArray[np.uint8], palette: NDArray[np.float64]) -> bytes:
    """Return a PNG file with indexed colors.

    Args:
        codes: (rows, columns) indices into `palette`.
        palette: (256, 3) colors, from 0 to 255.
    """
    rows, columns = codes.shape
    chunks = {
        b"IHDR": struct.pack(">IIBBBBB", columns, rows, 8, 3, 0, 0, 0),
        b"PLTE": palette.round().astype(np.uint8).tobytes(),
        b"IDAT": zlib.compress(np.pad(codes, ((0, 0), (1, 0))).tobytes()),  # 0: no row filter
        b"IEND": b"",
    }
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
        for kind, data in chunks.items()
    )
