"""Finds out whether the samples of a stored dataset are too sorted for a shuffle of blocks."""

from __future__ import annotations

from collections import ChainMap
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.data.loading.sampler import LaneSampler
from mpidl.data.loading.training import read_label_range
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader

PROBED_LANES = 64  # one block of each is measured
PROBED_SAMPLES = 32  # of a block
MIN_PAIRS = 48  # with fewer pairs, a random order could look sorted
SORTED = 0.5  # clustering above which the samples count as sorted


def find_sorting_label(reader: Reader | Mixture, sampler: LaneSampler, context: Context) -> str:
    """Return the label in which the batches would be poorly mixed, or "". Collective.

    That can happen in two cases. A window of a large dataset holds one block for each lane, so its
    batches all have the same labels. And the samples of a class that fits into one block never
    meet. Each rank reads only labels of the blocks that it trains on first.
    """
    names = [name for name, field in reader.fields.items() if field.role == "label"]
    names = [name for name in names if not reader.fields[name].shape]
    if not (names and reader.manifest.shards and sampler.layouts):
        return ""
    label, field = names[0], reader.fields[names[0]]
    block = sampler.window or sampler.layouts[0].block_length
    if sampler.window is None and 2 * block * (field.classes or 0) < len(reader):
        return ""
    readers = reader.readers if isinstance(reader, Mixture) else (reader,)
    lanes = np.arange(sampler.lanes.start, min(sampler.lanes.stop, PROBED_LANES))
    local = {}
    with context.fail_together("reading the labels"):
        if len(lanes):
            samples, starts, order = sampler.draw_lanes(0, lanes).window(0, sampler.depth)
            for first in np.minimum.reduceat(samples[order], starts[:-1]).tolist():
                span = first, min(first + block, len(reader))
                labels = np.concatenate([b for _, b in read_label_range(readers, label, span)])
                local[first] = labels[:: -(-len(labels) // PROBED_SAMPLES)].astype(np.float64)
    # Keyed by position, because model-parallel ranks read the same blocks
    blocks = ChainMap(*context.allgather_object(local, dict[int, np.ndarray]))
    clustering = measure_clustering([*blocks.values()], is_categorical=field.classes is not None)
    return label if clustering > SORTED else ""


def measure_clustering(blocks: list[NDArray[np.float64]], *, is_categorical: bool) -> float:
    """Return the intraclass correlation of labels: 0 in a random order, 1 if blocks have one label.

    Continuous labels are compared by their quartile. The result is 0 if there are too few labels.
    """
    labels: NDArray[Any] = np.concatenate(blocks)
    if not is_categorical:
        labels = np.searchsorted(np.sort(labels)[np.arange(1, 4) * len(labels) // 4], labels) * 1.0
    block = np.repeat(np.arange(len(blocks)), [len(each) for each in blocks])
    is_equal, is_together = labels[:, None] == labels, block[:, None] == block
    within = is_equal[np.triu(is_together, 1)]
    between = is_equal[~is_together]
    if len(within) < MIN_PAIRS or between.all():
        return 0.0
    return float((within.mean() - between.mean()) / (1 - between.mean()))
