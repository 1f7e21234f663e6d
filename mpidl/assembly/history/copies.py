"""Recognizes the samples on which a model was trained, by their hashes."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.fields.survey import count_files
from mpidl.assembly.run_file import RunFile
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import split_ranges, spread_ranges
from mpidl.data.storage.reader import SurveyReader

MAX_BYTES = 256 << 20  # that are read of a dataset, unless all of it is needed
MAX_SAMPLES = 1 << 18  # whose hashes take 4 MiB
MAX_FILES = 1024  # or HDF5 groups, each of which takes a call to open
READ_BYTES = 8 << 20  # at a time
PIECES = 20  # contiguous ranges from which the samples are read
MAX_COLUMNS = 256
MAX_ROWS = 2000  # that show how many values the columns take
MIN_DISTINCT = 30  # fewer distinct samples are categories, such as sites with their attributes
LEAST = 5  # minimum number of duplicates to report an overlap
Hashes = NDArray[np.uint64]


class Fingerprints(msgspec.Struct, frozen=True):
    """The hashes of all samples of a dataset, or of an evenly spread part.

    Attributes:
        features: A hash of each sample's features.
        labeled: A hash of these and of its continuous labels, whose names are `labels`.
        samples: The size of the whole dataset.
        is_discrete: Whether the features have so few values that independent samples can be equal.
        is_inherited: Whether a run has taken them from the run of `model.weights`.
    """

    features: np.ndarray
    labeled: np.ndarray
    labels: tuple[str, ...]
    samples: int
    is_discrete: bool
    is_inherited: bool = False

    @property
    def is_complete(self) -> bool:
        return len(self.features) == self.samples

    def find(self, other: Fingerprints) -> NDArray[np.bool_]:
        """Return for each hashed sample of `other` whether it is a copy of one of these."""
        is_copy = np.isin(other.features, self.features)
        if self.is_discrete and is_copy.any():
            repeated = 1 - len(np.unique(self.features)) / len(self.features)
            is_copy &= repeated < 0.5 * is_copy.mean()
        if self.labels == other.labels:  # equal inputs with another measured value are no copies
            is_copy &= np.isin(other.labeled, self.labeled)
        return is_copy

    def estimate_copies(self, held_out: Fingerprints) -> float:
        """Return the fraction of a dataset that these samples include; 0 if it is negligible."""
        is_copy = self.find(held_out)
        if is_copy.sum() < max(1, min(LEAST, len(is_copy) // 2)):
            return 0.0
        share = min(1.0, float(is_copy.mean()) * self.samples / len(self.features))
        return share if share > 0.01 else 0.0


# By the digest of each training set. They are no part of a checkpoint, which may be given away.
HASHES = RunFile("samples.bin", dict[str, Fingerprints])


def take_fingerprints(folder: Path, *, is_whole: bool = False) -> Fingerprints:
    """Return the hashes of a dataset: of a bounded part, or with `is_whole` of all samples."""
    with SurveyReader(folder, verify=False) as reader:
        fields = dict(sorted(reader.fields.items()))
        names = [name for name, field in fields.items() if field.role == "feature"]
        labels = [name for name, field in fields.items() if _is_continuous_label(field)]
        count = len(reader) if is_whole else _count_affordable(reader.manifest)
        ranges = spread_ranges(len(reader), count, PIECES) if names else []
        step = max(1, READ_BYTES // max(1, reader.manifest.sample_bytes))
        reader.select([*names, *labels] or [*fields])
        features, labeled = [np.empty(0, np.uint64)], [np.empty(0, np.uint64)]
        chance = 0.0
        for piece in split_ranges(ranges, step):
            arrays = reader.read([piece])
            if len(features) == 1:
                chance = _estimate_chance({name: arrays[name] for name in names})
            features.append(_hash_rows(arrays[name] for name in names))
            labeled.append(_hash_rows([features[-1], *(arrays[name] for name in labels)]))
        hashes = np.concatenate(features)
        distinct = len(np.unique(hashes[: 5 * MAX_ROWS]))
        is_discrete = distinct < MIN_DISTINCT or chance * distinct > 0.01
        return Fingerprints(hashes, np.concatenate(labeled), (*labels,), len(reader), is_discrete)


def is_too_large_to_compare(manifest: Manifest) -> bool:
    """Return whether the hashed parts of two such datasets are unlikely to share a copy."""
    count = _count_affordable(manifest)
    return count < manifest.samples and count * count < 2 * LEAST * manifest.samples


def _count_affordable(manifest: Manifest) -> int:
    by_files = MAX_FILES * manifest.samples // max(1, count_files(manifest))
    return max(1, min(MAX_SAMPLES, MAX_BYTES // max(1, manifest.sample_bytes), by_files))


def _is_continuous_label(field: Field) -> bool:
    return field.role == "label" and field.dtype.startswith("float")


def _hash_rows(arrays: Iterable[NDArray[Any] | Ragged]) -> Hashes:
    """Return a multilinear hash of each sample. Floats count in float32, whatever their dtype."""
    parts = []
    for array in arrays:
        values: NDArray[Any]
        if isinstance(array, Ragged):
            digests = (hashlib.blake2b(each.tobytes(), digest_size=8).digest() for each in array)
            values = np.frombuffer(b"".join(digests), np.uint64)
        else:
            with np.errstate(over="ignore"):
                values = array.astype(np.float32) if array.dtype.kind == "f" else array
        parts.append(np.ascontiguousarray(values).reshape(len(values), -1).view(np.uint8))
    padding = np.zeros((len(parts[0]), -sum(part.shape[1] for part in parts) % 4), np.uint8)
    words = np.concatenate([*parts, padding], axis=1).view("<u4")
    return np.asarray(np.einsum("ij,j->i", words, _make_keys(words.shape[1])))


@lru_cache(2)
def _make_keys(count: int) -> Hashes:
    """Return multipliers that must never change, because runs store the hashes."""
    return np.frombuffer(hashlib.shake_128(b"mpidl").digest(8 * count), "<u8")


def _estimate_chance(arrays: Arrays) -> float:
    """Return the probability that two samples with independent columns are equal."""
    chance = 1.0
    for array in arrays.values():
        if isinstance(array, np.ndarray):
            for column in array.reshape(len(array), -1)[:MAX_ROWS, :MAX_COLUMNS].T:
                counts = np.unique(column, return_counts=True)[1]
                chance *= np.square(counts / len(column)).sum()
    return chance
