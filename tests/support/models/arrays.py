"""Random arrays for tests of operations."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.backend.contract.conv import ConvGeometry


def draw(seed: int, *shape: int, dtype: Any = np.float64) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(shape).astype(dtype)


def flat(h: int, w: int, ci: int, co: int, kh: int, kw: int, stride: int, pad: int) -> ConvGeometry:
    """A convolution of images."""
    return ConvGeometry(
        (1, h, w), ci, co, (1, kh, kw), stride=(1, stride, stride), pad=(0, pad, pad)
    )
