"""NumPy kernels for batch augmentation."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.kernels import codes
from mpidl.backend.plain.basic import philox_words

NDArr = NDArray[Any]
Indices = NDArray[np.int64]
_EDGES = codes("EDGE")
_MOVE, _MIRROR, _CUTOUT, _JITTER, _MIX, _RESIZE = range(0x41550000, 0x41550006)
_NOISE = 0x80000000
_GRAY = np.array([0.299, 0.587, 0.114])


def _draw(samples: Indices, seed: int, epoch: int, stream: int) -> NDArray[np.uint64]:
    """Return (n, 4) random 32-bit words, four per sample."""
    numbers = samples.astype(np.uint64)
    return philox_words(numbers, numbers >> np.uint64(32), epoch, stream, seed)


def _below(words: NDArray[np.uint64], count: int) -> Indices:
    return ((words * np.uint64(count)) >> np.uint64(32)).astype(np.int64)


def draw_shifts(g: Any, samples: Indices, seed: int, epoch: int) -> Indices:
    """Return the (n, 3) positions along d, h and w at which `augment_gather` begins."""
    return np.stack(_place(g, samples, seed, epoch)[0], axis=1)


def _place(
    g: Any, samples: Indices, seed: int, epoch: int
) -> tuple[list[Indices], Indices, Indices, Indices]:
    """Return each sample's random shifts along d, h and w, and its transpose and flip flags."""
    move = _draw(samples, seed, epoch, _MOVE)
    shifts = [
        int(g[f"low_{a}"]) + _below(move[:, k], g[f"spread_{a}"]) for k, a in enumerate("dhw")
    ]
    turn, code = int(g["turn"]), move[:, 3].astype(np.int64)
    swap = code & turn & 1
    mirrored_h = code >> 1 & 1 if turn else np.zeros_like(code)
    mirrored_w = mirrored_h ^ swap if turn == 1 else code >> 2 & 1 if turn else np.zeros_like(code)
    if g["mirror_h"] or g["mirror_w"]:
        words = _draw(samples, seed, epoch, _MIRROR).astype(np.int64)
        h, w = words[:, 0] < g["mirror_h"], words[:, 1] < g["mirror_w"]
        mirrored_h = mirrored_h ^ np.where(swap, w, h)
        mirrored_w = mirrored_w ^ np.where(swap, h, w)
    return shifts, swap, mirrored_h, mirrored_w


def _fold(at: Indices, size: int, edge: int) -> Indices:
    """Map indices into [0, size) according to the edge mode. -1 means the fill value."""
    inside = (at >= 0) & (at < size)
    if edge == _EDGES["wrap"]:
        return at % size
    if edge == _EDGES["reflect"]:
        return np.where(inside, at, np.where(at < 0, -at, 2 * (size - 1) - at))
    return np.clip(at, 0, size - 1) if edge == _EDGES["nearest"] else np.where(inside, at, -1)


def augment_gather(
    x: NDArr,
    out: NDArr,
    samples: Indices,
    seed: int,
    epoch: int,
    g: Any,
    scale: float,
    shift: float,
    fill: float,
) -> None:
    n, d, h, w, c = (int(g[name]) for name in "ndhwc")
    od, oh, ow = (int(g[name]) for name in ("od", "oh", "ow"))
    shifts, swap, mirrored_h, mirrored_w = _place(g, samples, seed, epoch)

    def column(values: Indices) -> Indices:
        return values.reshape(-1, 1, 1, 1)

    i, j = np.arange(oh).reshape(1, 1, oh, 1), np.arange(ow).reshape(1, 1, 1, ow)
    row, col = np.where(column(swap), j, i), np.where(column(swap), i, j)
    row = np.where(column(mirrored_h), oh - 1 - row, row) + column(shifts[1])
    col = np.where(column(mirrored_w), ow - 1 - col, col) + column(shifts[2])
    depth = np.arange(od).reshape(1, od, 1, 1) + column(shifts[0])
    depth, row, col = (
        _fold(at, size, int(g[f"edge_{axis}"]))
        for at, size, axis in zip((depth, row, col), (d, h, w), "dhw", strict=True)
    )
    moved = x.reshape(n, d, h, w, c)[np.arange(n).reshape(-1, 1, 1, 1), depth, row, col]
    inside = (depth >= 0) & (row >= 0) & (col >= 0)
    real = out.dtype.type
    scaled = moved.astype(out.dtype) * real(scale) + real(shift)
    out.reshape(n, od, oh, ow, c)[...] = np.where(inside[..., None], scaled, real(fill))


augment_gather_u8 = augment_gather


def augment_vectors(
    x: NDArr,
    samples: Indices,
    vectors: Indices,
    count: int,
    seed: int,
    epoch: int,
    g: Any,
    shift: float,
) -> None:
    n, c = int(g["n"]), int(g["c"])
    _, swap, mirrored_h, mirrored_w = (
        part if isinstance(part, list) else part.reshape(-1, 1)
        for part in _place(g, samples, seed, epoch)
    )
    twice = x.dtype.type(2 * shift)
    pixels = x.reshape(n, int(g["od"] * g["oh"] * g["ow"]), c)
    for u, v in vectors.reshape(count, 2):
        along_h = np.where(mirrored_h, twice - pixels[..., u], pixels[..., u])
        along_w = np.where(mirrored_w, twice - pixels[..., v], pixels[..., v])
        pixels[..., u] = np.where(swap, along_w, along_h)
        pixels[..., v] = np.where(swap, along_h, along_w)


def augment_resize(
    x: NDArr,
    out: NDArr,
    boxes: Indices,
    samples: Indices,
    seed: int,
    epoch: int,
    n: int,
    h: int,
    w: int,
    c: int,
    oh: int,
    ow: int,
    count: int,
    nearest: int,
) -> None:
    """Resize a box of each image. Its size is one of `boxes`, and its position is uniform."""
    for k, words in enumerate(_draw(samples, seed, epoch, _RESIZE)):
        height, width = boxes.reshape(count, 2)[_below(words[0], count)]
        top = _below(words[1], h - height + 1)
        left = _below(words[2], w - width + 1)
        box = x.reshape(n, h, w, c)[k, top : top + height, left : left + width]
        columns = _resample(box, oh, nearest).swapaxes(0, 1)
        out.reshape(n, oh, ow, c)[k] = _resample(columns, ow, nearest).swapaxes(0, 1)


def _resample(x: NDArr, size: int, nearest: int) -> NDArr:
    """Resize the first axis with an antialiasing triangle filter, or by nearest neighbors."""
    centers = (2 * np.arange(size) + 1) * len(x)
    if nearest:
        return np.asarray(x[centers // (2 * size)])
    distances = np.abs((2 * np.arange(len(x)) + 1) * size - centers[:, None])
    weights = np.maximum(2 * max(len(x), size) - distances, 0)
    return np.tensordot(weights / weights.sum(axis=1, keepdims=True), x, 1)


def augment_cutout(
    x: NDArr,
    samples: Indices,
    seed: int,
    epoch: int,
    n: int,
    h: int,
    w: int,
    c: int,
    size: int,
    chance: int,
) -> None:
    words = _draw(samples, seed, epoch, _CUTOUT)
    side = np.where(words[:, 2].astype(np.int64) < chance, size, 0)
    x.reshape(n, h, w, c)[_boxes(words[:, :2], (h, w), (side, side))] = 0


def _boxes(
    words: NDArray[np.uint64], extents: tuple[int, int], sizes: tuple[Indices, Indices]
) -> NDArray[np.bool_]:
    """Return an (n, h, w) mask with one random box per sample.

    Args:
        words: (n, 2) random words that select the row and column of each box's center.
        extents: Image height and width.
        sizes: Heights and widths of the boxes, (n,) each.
    """
    box = np.ones((len(words), *extents), bool)
    for axis, (extent, size) in enumerate(zip(extents, sizes, strict=True)):
        first = _below(words[:, axis], extent) - size // 2
        at = np.arange(extent).reshape((1, extent, 1) if axis == 0 else (1, 1, extent))
        low, high = (edge.reshape(-1, 1, 1) for edge in (first, first + size))
        box &= (at >= low) & (at < high)
    return box


def _quantile(table: Indices, words: NDArray[np.uint64]) -> Indices:
    """Interpolate `table` linearly at the relative positions words / 2^32."""
    at = words * np.uint64(len(table) - 1)
    index = (at >> np.uint64(32)).astype(np.int64)
    step = table[index + 1] - table[index]
    return np.asarray(table[index] + (step * (at & np.uint64(0xFFFFFFFF)).astype(np.int64) >> 32))


def augment_mixup(
    x: NDArr,
    other: NDArr,
    share: NDArr,
    table: Indices,
    samples: Indices,
    seed: int,
    epoch: int,
    n: int,
    size: int,
    count: int,
    chance: int,
) -> None:
    words = _draw(samples, seed, epoch, _MIX)
    mixed = words[:, 1].astype(np.int64) < chance
    share[...] = np.where(mixed, _quantile(table, words[:, 0]) / (1 << 30), 1)
    weight = share.reshape(n, 1)
    rows, others = x.reshape(n, size), other.reshape(n, size)
    rows[...] = np.where(mixed[:, None], weight * rows + (1 - weight) * others, rows)


def augment_cutmix(
    x: NDArr,
    other: NDArr,
    share: NDArr,
    table: Indices,
    samples: Indices,
    seed: int,
    epoch: int,
    n: int,
    h: int,
    w: int,
    c: int,
    count: int,
    chance: int,
) -> None:
    words = _draw(samples, seed, epoch, _MIX)
    side = np.where(words[:, 1].astype(np.int64) < chance, _quantile(table, words[:, 0]), 0)
    box = _boxes(words[:, 2:], (h, w), ((h * side) >> 30, (w * side) >> 30))
    share[...] = (h * w - box.sum(axis=(1, 2))) / (h * w)
    x.reshape(n, h, w, c)[box] = other.reshape(n, h, w, c)[box]


def augment_jitter(
    x: NDArr,
    samples: Indices,
    seed: int,
    epoch: int,
    n: int,
    pixels: int,
    c: int,
    black: float,
    brightness: float,
    contrast: float,
    saturation: float,
) -> None:
    words = _draw(samples, seed, epoch, _JITTER) / 2.0**32
    spreads = np.array([brightness, contrast, saturation])
    bright, harsh, vivid = (1 + spreads * (2 * words[:, :3] - 1)).T[..., None, None]
    images = x.reshape(n, pixels, c)

    def gray(of: NDArr) -> NDArr:
        luma = of @ _GRAY if c == 3 else of.mean(axis=2)
        return np.asarray(luma[..., None])

    lit = black + bright * (images.astype(np.float64) - black)
    mean = gray(lit).mean(axis=1, keepdims=True)
    shown = mean + harsh * (lit - mean)
    images[...] = gray(shown) + vivid * (shown - gray(shown)) if c == 3 else shown


def augment_noise(
    x: NDArr, samples: Indices, seed: int, epoch: int, n: int, size: int, std: float
) -> None:
    blocks = np.arange(-(-size // 4), dtype=np.uint64) | np.uint64(_NOISE)
    for k, number in enumerate(samples[:n]):
        low = np.full(len(blocks), number, np.uint64)
        words = philox_words(low, low >> np.uint64(32), epoch, blocks, seed)
        first, second = words[:, ::2], words[:, 1::2].astype(np.uint32).astype(np.int32)
        u = ((first >> np.uint64(8)).astype(np.float64) + 0.5) / 2**24
        radius, angle = np.sqrt(-2 * np.log(u)), 2 * np.pi * second / 2.0**32
        normal = np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=-1).reshape(-1)
        x.reshape(n, size)[k] += (std * normal[:size]).astype(x.dtype)
