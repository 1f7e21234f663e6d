"""Reads a bounded and evenly spread sample of the training data, or all of them in one pass."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing

from mpidl.data.admission import readers_of
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ranges import Ranges, split_ranges, spread_ranges
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader

MAX_SAMPLES = 20_000
MAX_FILES = 256  # or HDF5 groups, each of which takes a call to open
READ_VALUES = 1 << 25  # of a read that joins several ranges
SCAN_VALUES = 1 << 21  # of a batch of `read_all`
PIECES = 64  # contiguous ranges, so that sorted data contribute all their parts


def read_survey(
    training: Reader | Mixture, names: list[str], max_values: int, min_samples: int
) -> Iterator[tuple[Reader | Mixture, Ranges, Arrays]]:
    """Yield a reader, some of its ranges, and their unchecked values. Not collective.

    Args:
        max_values: Limit for all samples together, unless that leaves fewer than `min_samples`.
    """
    # These readers have whole samples and need no MPI, whatever the run's readers do.
    readers = [reader.reopen(names) for reader in readers_of(training)]
    with closing(readers[0] if len(readers) == 1 else Mixture(readers)) as reader:
        size = sum(math.prod(field.shape) for field in reader.fields.values())
        files = sum(count_files(part.manifest) for part in readers)
        count = min(MAX_SAMPLES, max_values // size, MAX_FILES * len(reader) // files)
        ranges = spread_ranges(len(reader), max(count, min_samples), PIECES)
        pieces = list(split_ranges(ranges, max(1, max_values // size)))
        is_joined = all(part.manifest.in_place and not part._varies for part in readers)
        for group in join_pieces(pieces, READ_VALUES // size if is_joined else 0):
            for piece, arrays in cut_pieces(reader.read(group), group):
                yield reader, [piece], arrays


def read_all(
    training: Reader | Mixture, names: list[str], rank: int = 0, ranks: int = 1
) -> Iterator[Arrays]:
    """Yield the unchecked values of one rank's part of all samples, in batches. Not collective."""
    for part in readers_of(training):
        with closing(part.reopen(names)) as reader:
            size = sum(math.prod(field.shape) for field in reader.fields.values())
            share = len(reader) * rank // ranks, len(reader) * (rank + 1) // ranks
            for piece in split_ranges([share], max(1, SCAN_VALUES // size)):
                yield reader.read([piece])


def join_pieces(pieces: Ranges, max_samples: int) -> Iterator[Ranges]:
    """Group ranges for one read, which decodes a chunk once even if it spans many samples."""
    group: list[tuple[int, int]] = []
    count = 0
    for start, stop in pieces:
        if group and count + stop - start > max_samples:
            yield group
            group = []
            count = 0
        group.append((start, stop))
        count += stop - start
    if group:
        yield group


def cut_pieces(arrays: Arrays, pieces: Ranges) -> Iterator[tuple[tuple[int, int], Arrays]]:
    """Yield each range of a joined read, with its samples."""
    first = 0
    for start, stop in pieces:
        rows = slice(first, first + stop - start)
        yield (start, stop), {name: array[rows] for name, array in arrays.items()}
        first = rows.stop


def count_files(manifest: Manifest) -> int:
    """Return how many files or HDF5 groups hold the samples."""
    if manifest.table:
        return max(blocks.files.length for blocks in manifest.table.blocks)
    return sum(len(shard.groups or [""]) for shard in manifest.shards)
