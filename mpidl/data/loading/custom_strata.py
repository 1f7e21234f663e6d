"""Finds the parts and the classes of a custom dataset, for `data.weights` and `data.balance`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.data.custom.collation import is_pair
from mpidl.data.custom.dataset import CustomDataset
from mpidl.data.schema.ranges import Indices
from mpidl.errors import ConfigError, DataError


def find_part_sizes(dataset: CustomDataset, weights: int) -> Indices:
    """Return the lengths of the datasets in a `ConcatDataset` that has `weights` weights.

    Raises:
        ConfigError: The dataset does not consist of that many datasets.
    """
    stops = list(getattr(dataset.samples, "cumulative_sizes", ()))
    if weights == 1 or stops[-1:] != [len(dataset)]:  # not concatenated, or only a split of it
        stops = [len(dataset)]
    if len(stops) != weights:
        raise ConfigError(
            f"data.weights has {weights} entries, but {dataset.name} consists of {len(stops)} "
            "dataset(s)",
            setting="data.weights",
            remedy="train on a whole torch.utils.data.ConcatDataset, and give one weight for each "
            "of its datasets",
        )
    return np.diff(stops, prepend=0)


def read_custom_classes(dataset: CustomDataset, key: str | None, context: Context) -> Indices:
    """Return the class of each sample, numbered from 0 without gaps. Collective.

    Args:
        key: The entry that holds the class if the samples are dicts.

    Raises:
        DataError: On every rank, if a sample cannot be read or has no class.
    """
    logger.info(f"reading {dataset.name} once for the classes of data.balance")
    low, high = (rank * len(dataset) // context.size for rank in (context.rank, context.rank + 1))
    with context.fail_together("reading the labels"):
        local = np.array([_read_class(dataset, index, key) for index in range(low, high)], np.int64)
    classes = np.concatenate(context.allgather_object(local, np.ndarray))
    return np.unique(classes, return_inverse=True)[1]


def _read_class(dataset: CustomDataset, index: int, key: str | None) -> int:
    (sample,) = dataset.read([index])
    label: Any = sample[1] if is_pair(sample) else None
    if isinstance(sample, Mapping):
        label = sample.get(key)
    with suppress(TypeError, ValueError, RuntimeError, OverflowError):
        value = label.item() if hasattr(label, "item") else label
        if value == int(value):
            return int(value)
    raise DataError(
        f"data.balance needs one integer class for each sample, but sample {index} of "
        f"{dataset.name} has none",
        setting="data.balance",
        remedy="return (x, class), or return a dict and set data.label to the key of the class",
    )
