"""Compares the datasets of a resumed run with those of its checkpoint, beyond their checksums.

A checksum covers metadata, such as the release and the number of shards. The same samples therefore
get another checksum when they are sharded again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from mpidl import checkpoint as ckpt
from mpidl.errors import CheckpointError, SecurityError
from mpidl.train.evaluator import Evaluator

TOLERANCE = 1e-5  # of a score; other kernels and rank counts round differently
LoadWeights = Callable[[Sequence[ckpt.Snapshot]], None]


def reproduces_best(
    evaluator: Evaluator,
    read_best: Callable[[], ckpt.Snapshot],
    resumed: Sequence[ckpt.Snapshot],
    load_weights: LoadWeights,
    metric: str,
) -> bool:
    """Return whether best.h5 gets its stored loss and `metric` on the validation set. Collective.

    The model has the weights of `resumed` before and after the call.
    """
    if resumed[0].meta.metrics["samples"] != len(evaluator.reader):
        return False
    try:
        best = read_best()
    except (CheckpointError, SecurityError):
        return False
    if best.meta.parameters != resumed[0].meta.parameters:  # it belongs to another model
        return False
    load_weights([best])
    scores = evaluator.run(best.meta.step).record()
    load_weights(resumed)
    stored = best.meta.metrics
    return all(
        math.isclose(scores.get(name, math.nan), stored.get(name, math.nan), rel_tol=TOLERANCE)
        for name in ("loss", metric if metric in stored else "loss")
    )
