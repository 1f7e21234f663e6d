"""Held-out samples that are among the training samples, bit by bit."""

from __future__ import annotations

import hashlib
from pathlib import Path

from mpidl.data import Reader
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import MpidlError
from mpidl.report.advice.leaks import spread
from mpidl.report.facts import RunFacts

MOST_BYTES = 16 << 20  # that are read of each data set
MOST_SAMPLES = 10_000
LEAST = 5  # samples that must be found in both


def find_overlap(facts: RunFacts, split: str = "test") -> float:
    """Estimate the fraction of a held-out split that is also in the training data.

    Found in some samples of both. 0 where they cannot be read from here, and where samples repeat
    within the training data as often: few values make equal samples.
    """
    names = "data.train", f"data.{split}"
    pairs = [(facts.data.get(name), facts.settings.get(name)) for name in names]
    (train, place), (test, other) = pairs
    if train is None or test is None or not (isinstance(place, str) and isinstance(other, str)):
        return 0.0
    try:
        known, asked = _digests(train, Path(place)), _digests(test, Path(other))
    except (MpidlError, OSError):
        return 0.0
    seen = set(known)
    found = sum(one in seen for one in asked)
    if found < LEAST:
        return 0.0
    repeated = 1 - len(seen) / len(known)
    share = found / len(asked)
    whole = min(1.0, share * train.samples / len(known))
    return whole if repeated < 0.5 * share and whole > 0.01 else 0.0


def _digests(manifest: Manifest, folder: Path) -> list[bytes]:
    """Of the features of samples from all over a data set."""
    names = [name for name, one in manifest.fields.items() if one.role == "feature"]
    size = sum(manifest.fields[name].sample_bytes for name in names)
    most = min(MOST_SAMPLES, MOST_BYTES // max(size, 1))
    if not names or most < LEAST or manifest.samples < LEAST:
        return [b""]
    arrays = Reader(folder, verify=False, fields=names).read(spread(manifest.samples, most))
    return [
        hashlib.blake2b(b"".join(value.tobytes() for value in sample)).digest()
        for sample in zip(*arrays.values(), strict=True)
    ]
