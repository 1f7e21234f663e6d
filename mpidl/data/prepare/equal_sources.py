"""Checks that all ranks have passed the same source to `write_dataset`."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping

import numpy as np

from mpidl.comm.context import Context
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ragged import Ragged
from mpidl.data.sources.source import Source
from mpidl.errors import DataError

COMPARED = 32  # samples by which `write_dataset` compares the sources of the ranks
OWN_SAMPLES = "to store the samples of every rank, use mpidl.data.ShardWriter"


def require_equal_samples(source: Source, context: Context, manifest: Manifest) -> None:
    """Raise DataError if the ranks have written parts of different sources. Collective."""
    if context.size == 1 or source.bounds:
        return
    checksum = _sample_checksum(source, manifest.fields)
    if _sample_checksum(source, manifest.fields) != checksum:
        checksum = -1  # the source draws new samples in each read
    if len(set(context.allgather_object(checksum, int)) - {-1}) > 1:
        what = "all ranks must pass the same source, but they have passed different samples"
        raise DataError(what, remedy=OWN_SAMPLES, agreed=True)


def _sample_checksum(source: Source, names: Iterable[str]) -> int:
    """Return a checksum of evenly spaced samples, or -1 if this rank cannot read them all."""
    checksum = 0
    for index in np.unique(np.linspace(0, source.samples - 1, COMPARED, dtype=int)).tolist():
        try:
            arrays = source.read(index, index + 1)
        except Exception:  # a source need only provide the rows that its rank writes
            return -1
        for name in sorted(arrays.keys() & names):
            values = arrays[name].values if isinstance(arrays[name], Ragged) else arrays[name]
            checksum = zlib.crc32(values.tobytes(), checksum)
    return checksum


def require_equal_lengths(parts: Mapping[str, Source], context: Context) -> None:
    lengths = context.allgather_object([int(part.samples) for part in parts.values()], list[int])
    for rank, local in enumerate(lengths):
        if local != lengths[0]:
            raise DataError(
                f"all ranks must pass the same source, but rank 0 has {sum(lengths[0]):,} samples "
                f"and rank {rank} has {sum(local):,}",
                remedy=OWN_SAMPLES,
                agreed=True,
            )
