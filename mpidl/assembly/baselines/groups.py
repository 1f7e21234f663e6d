"""Reads the groups, such as patients, that `--group` has kept together in the splits."""

from __future__ import annotations

import numpy as np

from mpidl.data.admission import readers_of
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.described.origins_file import find_origins
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader


def read_sample_groups(data: Reader | Mixture, samples: Indices | None = None) -> Indices | None:
    """Return the group of some or all samples, numbered from 0; None if no two share a group.

    In a mixture, each sample of a dataset without groups is a group of its own. Not collective.
    """
    readers = readers_of(data)
    stored = [origins.groups if origins else None for origins in map(find_origins, readers)]
    if not any(stored):
        return None
    if samples is None:
        samples = np.arange(len(data))
    keys = samples.copy()
    start = 0
    for reader, groups in zip(readers, stored, strict=True):
        is_inside = (samples >= start) & (samples < start + len(reader))
        if groups and is_inside.any():
            codes = groups.take(samples[is_inside] - start)
            keys[is_inside] = start + np.unique(codes, return_inverse=True)[1]
        start += len(reader)
    distinct, numbers = np.unique(keys, return_inverse=True)
    return numbers if len(distinct) < len(np.unique(samples)) else None
