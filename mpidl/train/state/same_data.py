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

TOLERANCE = 1e-5  # of the loss; other kernels and rank counts round differently
LoadWeights = Callable[[Sequence[ckpt.Snapshot]], None]


def reproduces_best(
    evaluator: Evaluator,
    read_best: Callable[[], ckpt.Snapshot],
    resumed: Sequence[ckpt.Snapshot],
    load_weights: LoadWeights,
) -> bool:
    """Return whether best.h5 gets its stored loss on the validation set. Collective.

    The model has the weights of `resumed` before and after the call.
    """
    if resumed[0].meta.metrics["samples"] != len(evaluator.reader):
        return False
    try:
        best = read_best()
    except (CheckpointError, SecurityError):
        return False
    load_weights([best])
    loss = evaluator.run(best.meta.step).loss
    load_weights(resumed)
    return math.isclose(loss, best.meta.metrics.get("loss", math.nan), rel_tol=TOLERANCE)
