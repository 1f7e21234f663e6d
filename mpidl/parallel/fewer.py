"""Chooses a new parallel layout after ranks have been lost."""

from __future__ import annotations

import math

from msgspec.structs import replace

from mpidl.parallel.section import ParallelConfig


def divide_anew(config: ParallelConfig, ranks: int) -> ParallelConfig | None:
    """Return the layout for a reduced number of ranks, or None if no layout fits.

    The model-parallel sizes are kept if at least one replica fits. Otherwise the tensor and
    pipeline sizes shrink as little as possible, because memory per rank grows as they shrink.
    """
    if math.prod(config.sizes.values()) <= ranks:
        return replace(config, data=-1)
    # the tensor size must divide the old one, and `cut_at` fixes the number of stages
    stages = [config.pipeline] if config.cut_at else range(1, config.pipeline + 1)
    tensors = [size for size in range(1, config.tensor + 1) if config.tensor % size == 0]
    most = ranks // (config.sequence * config.expert)
    candidates = [(t * p, t, p) for t in tensors for p in stages if t * p <= most]
    if not candidates:
        return None
    _, tensor, pipeline = max(candidates)
    return replace(config, data=-1, tensor=tensor, pipeline=pipeline)


def count_fitting(config: ParallelConfig, ranks: int) -> int:
    """Return how many of the remaining `ranks` the new parallel layout uses; 0 if none fits."""
    layout = divide_anew(config, ranks)
    if layout is None:
        return 0
    model = math.prod(layout.sizes.values())
    return ranks // model * model
