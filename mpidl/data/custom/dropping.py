"""Finds the samples that a collate function drops, so that they get no weight in the loss."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from typing import Any, NamedTuple

import numpy as np

from mpidl.data.custom.hashes import sample_members


class PartialBatch(NamedTuple):
    """A collated batch that lacks some of its samples.

    Attributes:
        kept: The positions of the samples that it contains.
    """

    batch: Any
    kept: list[int]


def unmarked(batch: Any) -> Any:
    """Return the user's batch, whether or not it is wrapped in a `PartialBatch`."""
    return batch.batch if isinstance(batch, PartialBatch) else batch


def open_batch(batch: Any, indices: Any) -> tuple[Any, Any]:
    """Return the user's batch, and those of the `indices` whose samples it contains."""
    if isinstance(batch, PartialBatch):
        return batch.batch, np.asarray(indices)[batch.kept]
    return batch, indices


def mark_dropped(batch: Any, samples: list[Any], collate: Callable[[list[Any]], Any]) -> Any:
    """Return a `PartialBatch` if `collate` has dropped samples from `batch`, else `batch`.

    A short batch may also be packed, or have time as its first axis. Each sample is therefore
    collated alone: it must give one row or nothing, and these rows must add up to the batch.
    """
    lengths, count = _lengths(batch), len(samples)
    lacks_none = count not in lengths and any(sample is None for sample in samples)
    if not lengths or not (lengths[-1] < count or lacks_none):
        return batch
    levels, kept = {level for level, length in enumerate(lengths) if length < count}, []
    for position, sample in enumerate(samples):
        alone: list[int] = []
        with suppress(Exception):  # the default collation rejects an empty list
            alone = _lengths(collate([deepcopy(sample)]))
        if alone and all(alone):
            kept.append(position)
            levels &= {level for level, length in enumerate(alone) if length == 1}
        if not levels:
            break
    is_explained = any(lengths[level] == len(kept) for level in levels)
    return PartialBatch(batch, kept) if kept and is_explained else batch


def _lengths(batch: Any) -> list[int]:
    """Return the lengths of the nested sequences down to the first array of a batch."""
    if isinstance(batch, list | tuple):
        return [len(batch), *_lengths(batch[0] if batch else None)]
    members = sample_members(batch, is_sample=False)
    if members is None:
        return list(getattr(batch, "shape", ())[:1])
    return next(filter(None, map(_lengths, members.values())), [])
