"""Generate noisy images of discs, rings and crosses, with segmentation masks.

    python examples/shapes/make_data.py shapes.npz

The archive has `image` (n, 32, 32) float32, gray, and `label` (n, 32, 32) uint8: 0 background, 1
disc, 2 ring, 3 cross, and 255 for the ambiguous pixels on the border of a shape, which the loss
ignores. The brightness of a shape is independent of its class.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import numpy as np

SIZE, IGNORE = 32, 255


def inside(kind: int, dx: Any, dy: Any, radius: float, margin: float = 0.0) -> Any:
    """Return a mask of the points within `margin` pixels of a shape.

    Args:
        kind: 1 for a disc, 2 for a ring, 3 for a cross.
        dx: Horizontal offsets from the center, in pixels.
        dy: Vertical offsets from the center, in pixels.
        radius: Radius of the shape, in pixels.
        margin: Distance by which the shape is enlarged, in pixels.
    """
    if kind == 3:
        thin, long = np.minimum(abs(dx), abs(dy)), np.maximum(abs(dx), abs(dy))
        return (thin <= radius / 4 + margin) & (long <= radius + margin)
    distance = np.hypot(dx, dy)
    hole = radius / 2 - margin if kind == 2 else -1.0
    return (distance <= radius + margin) & (distance > hole)


def make(count: int, seed: int) -> dict[str, Any]:
    """Return `count` random images and their masks."""
    rng = np.random.default_rng(seed)
    rows, columns = np.mgrid[:SIZE, :SIZE]
    image = np.zeros((count, SIZE, SIZE), np.float32)
    label = np.zeros((count, SIZE, SIZE), np.uint8)
    for picture, mask in zip(image, label, strict=True):
        for _ in range(rng.integers(1, 4)):
            kind, radius = int(rng.integers(1, 4)), rng.uniform(4, 8)
            y, x = rng.uniform(5, SIZE - 5, 2)
            found = inside(kind, columns - x, rows - y, radius)
            mask[inside(kind, columns - x, rows - y, radius, 1.0)] = IGNORE
            mask[found] = kind
            picture[found] = rng.uniform(0.7, 1.5)
    image += 0.4 * rng.standard_normal(image.shape).astype(np.float32)
    return {"image": image, "label": label}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("out", type=Path)
    parser.add_argument("--count", type=int, default=2500)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    np.savez(args.out, **make(args.count, args.seed))


if __name__ == "__main__":
    main()
