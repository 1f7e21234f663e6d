"""Finds held-out samples that are copies of training samples."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.ranges import split_ranges, spread_ranges
from mpidl.data.storage.reader import Reader, SurveyReader
from mpidl.errors import MpidlError

MAX_BYTES = 16 << 20  # read limit per dataset for the overlap check
MAX_SAMPLES = 10_000
PIECES = 20  # contiguous ranges from which the samples are read
MAX_COLUMNS = 256
MIN_DISTINCT = 30  # fewer distinct samples are categories, such as sites with their attributes
LEAST = 5  # minimum number of duplicates to report an overlap


def estimate_copies(training: Path, held_out: Path) -> float:
    """Estimate the fraction of the held-out samples that are also training samples.

    Compares a subsample of each dataset. Returns 0 if a dataset cannot be read, or if the features
    have so few distinct values that independent samples would be equal too. A copy must also have
    the same continuous labels.
    """
    try:
        with (
            SurveyReader(training, verify=False) as first,
            SurveyReader(held_out, verify=False) as second,
        ):
            common = _list_numeric(first) & _list_numeric(second)
            labels = [name for name, _ in sorted(common)]
            samples, targets = _read_samples(first, labels)
            held, held_targets = _read_samples(second, labels)
    except (MpidlError, OSError):
        return 0.0
    trained = _hash_samples(samples)
    evaluated = _hash_samples(held)
    seen = set(trained)
    duplicates = sum(digest in seen for digest in evaluated)
    if duplicates < LEAST:
        return 0.0
    repeated = 1 - len(seen) / len(trained)
    share = duplicates / len(evaluated)
    if repeated >= 0.5 * share and _may_be_equal_by_chance(samples, len(seen)):
        return 0.0
    if labels:  # equal inputs with another measured value are no copies
        seen = set(_hash_samples(samples | targets))
        duplicates = sum(digest in seen for digest in _hash_samples(held | held_targets))
        share = duplicates / len(evaluated) if duplicates >= LEAST else 0.0
    whole = min(1.0, share * len(first) / len(trained))
    if whole <= 0.01:
        return 0.0
    for name, field in first.manifest.fields.items():
        if field.role == "label" and math.prod(field.shape) > MAX_COLUMNS:
            logger.info(
                f"the search for copies of training samples ignores the large label {name!r}"
            )
    return whole


def find_copies(training: Path, held_out: Path) -> NDArray[np.bool_]:
    """Return for each held-out sample whether a training sample has its features.

    Unlike `estimate_copies`, this reads all of both datasets.
    """
    digests = list(_hash_features(held_out))
    copies = set(digests).intersection(_hash_features(training))
    return np.array([digest in copies for digest in digests], bool)


def _hash_features(folder: Path) -> Iterator[bytes]:
    with SurveyReader(folder, verify=False) as reader:
        reader.select([name for name, field in reader.fields.items() if field.role == "feature"])
        for piece in split_ranges([(0, len(reader))], max(1, _count_affordable(reader.fields))):
            yield from _hash_samples(reader.read([piece]))


def is_too_large_to_compare(fields: Mapping[str, Field]) -> bool:
    """Return whether `estimate_copies` cannot read enough samples with these fields."""
    return _count_affordable(fields) < LEAST


def _count_affordable(fields: Mapping[str, Field]) -> int:
    size = sum(field.sample_bytes for field in fields.values() if field.role == "feature")
    return min(MAX_SAMPLES, MAX_BYTES // max(size, 1))


def _list_numeric(reader: Reader) -> set[tuple[str, str]]:
    """Return the name and the type of each small continuous label."""
    return {
        (name, field.type_name)
        for name, field in reader.fields.items()
        if field.role == "label" and field.dtype.startswith("float")
        if not field.ragged and math.prod(field.shape) <= MAX_COLUMNS
    }


def _read_samples(reader: Reader, labels: list[str]) -> tuple[Arrays, Arrays]:
    """Return the features and the `labels` of an evenly spaced subsample."""
    names = [name for name, field in reader.fields.items() if field.role == "feature"]
    most = _count_affordable(reader.fields)
    if not names or most < LEAST or len(reader) < LEAST:
        return {}, {}
    reader.select([*names, *labels])
    arrays = reader.read(spread_ranges(len(reader), most, PIECES))
    return {name: arrays[name] for name in names}, {name: arrays[name] for name in labels}


def _hash_samples(arrays: Arrays) -> list[bytes]:
    return [
        hashlib.blake2b(b"".join(value.tobytes() for value in sample)).digest()
        for sample in zip(*arrays.values(), strict=True)
    ]


def _may_be_equal_by_chance(arrays: Arrays, distinct: int) -> bool:
    """Return whether the columns' values allow few more combinations than the samples have."""
    chance = 1.0  # that two samples with independent columns are equal
    for array in arrays.values():
        if isinstance(array, np.ndarray):
            for column in array.reshape(len(array), -1)[:, :MAX_COLUMNS].T:
                counts = np.unique(column, return_counts=True)[1]
                chance *= np.square(counts / len(column)).sum()
    return distinct < MIN_DISTINCT or chance * distinct > 0.01
