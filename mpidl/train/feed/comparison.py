"""The start-up comparison of custom datasets: between reads, workers, ranks, splits and jobs.

Rank 0 hashes a few samples of each dataset. Every other rank reads some of them, and compares them
with a broadcast of those hashes, so the work of a rank does not grow with the number of ranks.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import combinations

from mpidl.assembly.datasets import check_length
from mpidl.base.log import logger
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.data.custom.dataset import CustomDataset
from mpidl.data.custom.hashes import (
    COMPARED_SAMPLES,
    Contents,
    SampleHash,
    count_differences,
    count_shared,
    hash_leaves,
    spread_indices,
)
from mpidl.data.custom.reader import CustomReader
from mpidl.errors import DataError

_REMEDY = (
    "sort lists of files and sets of names, keep no state between reads, and draw random numbers "
    "from a global generator or from an attribute of the dataset, which mpidl seeds"
)


def compare_reads(reader: CustomReader, seed: int, context: Context) -> None:
    """Compare samples between reads, workers and ranks, and set `sample_hashes`. Collective.

    Args:
        seed: The seed with which the run reads the dataset.

    Raises:
        DataError: The lengths or samples differ between ranks, or a sample cannot be read.
    """
    check_length(reader.dataset, context)
    indices = spread_indices(len(reader))
    stride = min(context.size - 1, COMPARED_SAMPLES // 2, len(indices))
    local = slice(None) if context.is_root else slice(context.rank % stride, None, stride)
    with context.fail_together(f"reading {reader.dataset.name}"):
        first = reader.hash_samples(indices[local], seed, in_workers=False)
        second = reader.hash_samples(indices[local][::-2], seed, in_workers=True)
    hashes = context.bcast_object(first if context.is_root else [], list[SampleHash])
    # The highest rank that differs from rank 0, or the number of ranks if any rank's reads differ
    fault = context.rank if count_differences(hashes[local], first) else 0
    fault = context.size if count_differences(first[::-2], second) else fault
    fault = int(objects.largest(context.comm, fault)) if context.is_connected else fault
    if fault == context.size:
        logger.routed_warning(
            f"{reader.place} gives other values when a sample is read again or by a worker, so "
            f"results depend on workers, ranks and resuming\n  what to do: {_REMEDY}"
        )
    elif fault:
        what = f"{reader.place} has other samples on rank {fault} than on rank 0"
        raise DataError(what, setting=reader.dataset.setting, remedy=_REMEDY, agreed=True)
    else:
        reader.sample_hashes = hashes


def hash_contents(dataset: CustomDataset, seed: int, context: Context) -> Contents:
    """Hash the arrays of some samples, all read with the same random numbers. Collective.

    Random transforms then cannot hide that two splits hold the same sample, while samples that
    consist of random numbers alone are all equal, and identify nothing. Call `compare_reads` first,
    in case the dataset caches the first draw of each sample.
    """

    def read() -> Contents:
        with dataset.undisturbed():
            indices = spread_indices(len(dataset))
            return [hash_leaves(dataset.read_alike(index, seed=seed)) for index in indices]

    return context.on_root(read, f"reading {dataset.name}", Contents)


def describe_overlaps(contents: Mapping[str, Contents]) -> dict[str, str]:
    """Describe, by split, each held-out dataset that shares samples with an earlier split."""
    overlaps = {}
    for first, second in combinations(contents, 2):
        if count := count_shared(contents[first], contents[second]):
            overlaps[second] = (
                f"data.{second} overlaps data.{first}: {count} of {len(contents[second])} compared "
                "samples are in both, apart from random transforms"
            )
    return overlaps


def compare_with_checkpoint(
    hashes: Mapping[str, list[SampleHash]],
    stored: Mapping[str, list[SampleHash]],
    *,
    accepts_changes: bool,
) -> set[str]:
    """Return the splits whose samples differ from those that a checkpoint recorded, and warn.

    Raises:
        DataError: The training samples differ, and changes are not accepted; on all ranks.
    """
    changed = set()
    for split, samples in hashes.items():
        if count := count_differences(stored.get(split, ()), samples):
            changed.add(split)
            what = (
                f"data.{split} has changed since the checkpoint: {count} of {len(samples)} "
                "compared samples differ"
            )
            if split == "train" and not accepts_changes:
                remedy = (
                    "restore the data, and sort lists of files and sets of names; or set "
                    "checkpoint.accept_changes = true to continue with the new samples"
                )
                raise DataError(what, setting="data.train", remedy=remedy, agreed=True)
            logger.routed_warning(f"{what}, and the run continues with the new ones")
    return changed
