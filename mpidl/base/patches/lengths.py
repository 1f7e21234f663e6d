"""Finds the lengths of a script's datasets and samplers without calling their `__len__`.

A user's `__len__` may have effects: a sampler that counts its batches by iterating also reshuffles
itself. Lengths therefore come from the attributes of PyTorch's own classes, or from the calls of
`len` that PyTorch makes anyway. Import this module only after PyTorch.
"""

from __future__ import annotations

import builtins
from collections.abc import Sized
from contextlib import suppress
from weakref import ref

import numpy as np
import torch
from torch.utils import data

from mpidl.base.patches import private
from mpidl.base.patches.replace import LOADER_LENS
from mpidl.base.usercode.inspection import attributes_of

_BUILT_IN = list, tuple, range, dict, np.ndarray, torch.Tensor
# By id, because hashing an object could run its code too
_observed: dict[int, tuple[ref[object], int]] = {}


def observe_lengths() -> None:
    """Record the results of `len` in PyTorch's samplers and loaders until the process ends."""
    for patch in LOADER_LENS:
        patch.replace_permanently(_observed_len)


def _observed_len(sized: Sized) -> int:
    length = builtins.len(sized)
    if type(sized) not in _BUILT_IN:
        key = id(sized)
        forget = _observed.pop  # the callback may outlive the globals of this module
        with suppress(TypeError):  # it allows no weak reference
            _observed[key] = ref(sized, lambda _: forget(key, None)), length
    return length


def known_length(sized: object) -> int:
    """Return the length of a dataset or sampler, or 0 if only the user's code could find it."""
    if type(sized) in _BUILT_IN:
        return len(sized)  # type: ignore[arg-type]
    length = _derive_length(sized)
    if not length and id(sized) in _observed:
        return _observed[id(sized)][1]
    return length


def _derive_length(sized: object) -> int:
    """Return what an inherited `__len__` of PyTorch would return, or 0."""
    owner = next((base for base in type(sized).__mro__ if "__len__" in vars(base)), None)
    parts = attributes_of(sized)
    if owner is data.BatchSampler:
        full, rest = divmod(known_length(parts.get("sampler")), parts.get("batch_size", 1))
        return int(full + (rest > 0 and not parts.get("drop_last")))
    if owner in (data.RandomSampler, data.SequentialSampler):
        return parts.get(private.DRAWS_KEY) or known_length(parts.get("data_source"))
    if owner in (data.DistributedSampler, data.WeightedRandomSampler):
        return int(parts.get("num_samples", 0))
    if owner in (data.Subset, data.SubsetRandomSampler):
        return known_length(parts.get("indices"))
    if owner is data.ConcatDataset:
        return int(max(parts.get("cumulative_sizes", [0])))
    if owner is data.TensorDataset:
        return max(map(known_length, parts.get("tensors", ())), default=0)
    return 0
