"""Flushes the subnormal moments of optimizers to zero, like kernels/cpu/optim_impl.h.

With a zero gradient, as for a dead ReLU, a moment decays to a subnormal number, and rounding
then keeps it there. Many CPUs multiply such numbers very slowly; GPUs do not.

A moment is kept if it could change its weight. Flushing in every step loses at most
`smallest_normal / (1 - beta)` of a bias-corrected moment. For the first moment, the update that
this amount causes must vanish in the rounding of the weight. For the second, its square root must
also vanish in the rounding of `eps`. With Adam's defaults in float32, both hold for weights above
1e-21.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.floating]


def find_subnormals(values: Floats) -> NDArray[np.bool_]:
    """Return a mask of the subnormal elements."""
    mask = np.abs(values) < np.finfo(values.dtype).smallest_normal
    if mask.any():
        mask &= values != 0
    return mask


def flush_momentum(weights: Floats, momentum: Floats, lr: float, decay: float) -> None:
    """Flush the momentum of SGD in place."""
    _flush(momentum, weights, _min_weight(momentum, lr, decay, eps=1.0))


def flush_moments(
    weights: Floats,
    first: Floats | None,
    second: Floats,
    lr: float,
    betas: tuple[float, float],
    eps: float,
) -> None:
    """Flush the moments of Adam in place."""
    min_weight = _min_weight(second, lr, betas[0], eps)
    if first is not None:
        _flush(first, weights, min_weight)
    smallest = float(np.finfo(second.dtype).smallest_normal)
    if smallest < _negligible(second, eps) ** 2 * (1 - betas[1]):
        _flush(second, weights, min_weight)


def _negligible(like: Floats, size: float) -> float:
    """Return an amount that is rounded away when it is added to `size`."""
    return float(size) * float(np.finfo(like.dtype).eps) / 8


def _min_weight(moment: Floats, lr: float, beta: float, eps: float) -> float:
    divisor = abs((1 - float(beta)) * _negligible(moment, eps))
    if not divisor:
        return math.inf
    rate = float(np.max(np.abs(lr), initial=1))  # without C kernels, each element may have its own
    return float(np.finfo(moment.dtype).smallest_normal) * rate / divisor


def _flush(moment: Floats, weights: Floats, min_weight: float) -> None:
    is_subnormal = find_subnormals(moment)
    if is_subnormal.any():
        moment[is_subnormal & (np.abs(weights) > np.float64(min_weight))] = 0
