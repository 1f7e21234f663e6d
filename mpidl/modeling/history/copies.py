"""Estimates how many held-out samples are copies of training samples."""

from __future__ import annotations

import hashlib
from pathlib import Path

from mpidl.data.schema.ranges import spread_ranges
from mpidl.data.storage.reader import Reader
from mpidl.errors import MpidlError

MAX_BYTES = 16 << 20  # read limit per dataset for the overlap check
MAX_SAMPLES = 10_000
PIECES = 20  # contiguous ranges from which the samples are read
LEAST = 5  # minimum number of duplicates to report an overlap


def estimate_copies(training: Path, held_out: Path) -> float:
    """Estimate the fraction of the held-out samples that are also training samples.

    Compares a subsample of each dataset. Returns 0 if a dataset cannot be read. Also returns 0 if
    duplicates are about as common within the training data, which happens if features have few
    distinct values.
    """
    try:
        with Reader(training, verify=False) as first, Reader(held_out, verify=False) as second:
            trained = _hash_samples(first)
            evaluated = _hash_samples(second)
    except (MpidlError, OSError):
        return 0.0
    seen = set(trained)
    duplicates = sum(digest in seen for digest in evaluated)
    if duplicates < LEAST:
        return 0.0
    repeated = 1 - len(seen) / len(trained)
    share = duplicates / len(evaluated)
    whole = min(1.0, share * len(first) / len(trained))
    return whole if repeated < 0.5 * share and whole > 0.01 else 0.0


def _hash_samples(reader: Reader) -> list[bytes]:
    """Return a hash of each sample's features, for an evenly spaced subsample of a dataset."""
    names = [name for name, field in reader.fields.items() if field.role == "feature"]
    size = sum(reader.fields[name].sample_bytes for name in names)
    most = min(MAX_SAMPLES, MAX_BYTES // max(size, 1))
    if not names or most < LEAST or len(reader) < LEAST:
        return []
    reader.select(names)
    arrays = reader.read(spread_ranges(len(reader), most, PIECES))
    return [
        hashlib.blake2b(b"".join(value.tobytes() for value in sample)).digest()
        for sample in zip(*arrays.values(), strict=True)
    ]
