"""Flattens and hashes the samples of a custom dataset, in order to compare them."""

from __future__ import annotations

import dataclasses
import hashlib
import math
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.usercode.inspection import attributes_of

SampleHash = tuple[str, str]  # two samples are equal if they agree in either hash
TOLERANCE = 1e-4  # relative change of floating-point data that may be due to rounding
PROJECTED_VALUES = 1 << 20  # about as many evenly spaced values of a larger array are used
COMPARED_SAMPLES = 16
END_SAMPLES = 4  # of these, at each end of a dataset
_FOLDER = re.compile(r"\A[^\n]*/(?=[^\s/]+\Z)")


def sample_leaves(
    value: Any, path: str, dropped: Collection[str], skipped: set[str] | None = None
) -> Iterator[tuple[str, Any]]:
    """Yield the values of a nested sample with their field names, such as "targets.energy".

    Args:
        skipped: Receives the names in `dropped` that the sample has.
    """
    members = sample_members(value, is_sample=not path)
    if members is None:
        yield path or "x", value
        return
    for key, member in members.items():
        name = f"{path}.{key}" if path else str(key)
        name = name.replace("/", ".")
        if name in dropped:
            if skipped is not None:
                skipped.add(name)
        elif member is not None:
            yield from sample_leaves(member, name, dropped, skipped)


def sample_members(value: Any, *, is_sample: bool) -> Mapping[Any, Any] | None:
    """Return the members of a dict, tuple or dataclass by name; None for an array or scalar."""
    if isinstance(value, Mapping):
        return value
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    for method in ("_asdict", "to_dict"):  # named tuples; graphs of PyTorch Geometric
        if callable(getattr(value, method, None)) and not hasattr(value, "__array__"):
            return dict(getattr(value, method)())
    is_record = is_sample and isinstance(value, list) and not all(map(np.isscalar, value))
    if not is_record and not isinstance(value, tuple):
        return None
    if is_sample and len(value) <= 2:
        return dict(zip("xy", value, strict=False))
    return {f"x{index}" if is_sample else index: member for index, member in enumerate(value)}


def _arrays(
    sample: Any, path: str = "", scalars: tuple[type, ...] = ()
) -> Iterator[tuple[str, NDArray[Any]]]:
    """Yield the numbers and strings of a sample. Of other objects, arrays and `scalars` count."""
    for name, value in sample_leaves(sample, path, ()):
        array = np.array(None)
        with suppress(Exception):  # ragged lists, sparse tensors, and whatever user objects raise
            if hasattr(value, "detach"):
                value = value.detach().cpu()
                value = value.float() if value.is_floating_point() else value
            array = np.asarray(os.fspath(value) if isinstance(value, os.PathLike) else value)
        if isinstance(value, list) and array.dtype.kind in "OU":
            yield from _arrays(tuple(value), name, scalars)
        elif array.dtype.kind != "O":
            yield name, array
        else:
            members = attributes_of(value).items()
            arrays = {k: m for k, m in members if hasattr(m, "__array__") or isinstance(m, scalars)}
            yield from _arrays(arrays, name, scalars)


def digest_batch(batch: Any) -> bytes:
    """Return a digest of the exact numbers and strings in a batch."""
    digest = hashlib.sha256()
    for name, array in sorted(_arrays(batch, "", (str, bytes, int, float)), key=lambda a: a[0]):
        digest.update(ascii((name, array.shape, array.dtype.str)).encode() + array.tobytes())
    return digest.digest()


def _hash(*parts: bytes) -> str:
    return hashlib.blake2b(b"\0".join(parts), digest_size=8).hexdigest()


def hash_sample(sample: Any) -> SampleHash:
    """Hash a sample, ignoring rounding errors and the folders of file names.

    Rounding depends on the processor and the number of threads. The floating-point arrays are
    therefore projected onto one number, which is quantized on two staggered grids: a small error
    can cross a boundary of only one of them.
    """
    parts, projection = [], 0.0
    for index, (_, array) in enumerate(sorted(_arrays(sample), key=lambda leaf: leaf[0])):
        parts.append(repr(array.shape).encode())
        if array.dtype.kind in "fc":
            projection += _project(array) / math.sqrt(index + 1)
        elif array.dtype.kind == "U" and not array.ndim:
            parts.append(_FOLDER.sub("", str(array)).encode(errors="replace"))
        else:
            parts.append(array.tobytes())
    exact, cell = _hash(*parts), projection / TOLERANCE
    return _hash(f"{exact} {cell // 1}".encode()), _hash(f"{exact} {(cell + 0.5) // 1}".encode())


def _project(array: NDArray[Any]) -> float:
    """Return a number that depends on the direction and the order of magnitude of an array."""
    values = array.flat[:: array.size // PROJECTED_VALUES | 1]
    values = np.concatenate([values.real, values.imag]) if array.dtype.kind == "c" else values
    values = np.nan_to_num(values.astype(np.float64), posinf=0.0, neginf=0.0)
    if not (scale := np.abs(values).max(initial=0.0)):
        return 0.0
    values /= scale
    weights = np.random.RandomState(0).uniform(-1, 1, values.size)
    return float(values @ weights / np.linalg.norm(values) + math.log(scale) + math.e)


def count_differences(first: Sequence[SampleHash], second: Sequence[SampleHash]) -> int:
    """Return at how many positions two lists of hashes belong to different samples."""
    return sum(a[0] != b[0] and a[1] != b[1] for a, b in zip(first, second, strict=False))


def spread_indices(length: int) -> list[int]:
    """Return the indices of the samples to compare: some at each end, and others between them."""
    ends = [*range(END_SAMPLES), *range(length - END_SAMPLES, length)]
    # Multiples of the golden ratio do not resonate with a period of the data.
    inner = (int(n * 0.618034 % 1 * length) for n in range(1, COMPARED_SAMPLES - len(ends) + 1))
    indices = range(length) if length <= COMPARED_SAMPLES else {*ends, *inner}
    return sorted(indices)


class LeafHash(NamedTuple):
    """The exact hash of one array of a sample.

    Attributes:
        head: The hash of the first element of a floating-point array, else `digest`.
        is_varied: The array has so many different values that it hardly recurs by chance.
    """

    digest: str
    head: str
    size: int
    is_varied: bool


Contents = list[dict[str, LeafHash]]  # of the samples at `spread_indices`


def hash_leaves(sample: Any) -> dict[str, LeafHash]:
    """Hash each array of a sample, except single integers and strings, which may be counters."""
    return {
        name: LeafHash(
            _hash(array.tobytes()),
            _hash((array.flat[:1] if array.dtype.kind == "f" else array).tobytes()),
            array.size,
            len(np.unique(array.flat[:: array.size // 1024 | 1])) >= END_SAMPLES,
        )
        for name, array in _arrays(sample)
        if array.size > 1 or array.dtype.kind == "f"
    }


def _begin_alike(first: Sequence[Any], second: Sequence[Any]) -> bool:
    start = first[:END_SAMPLES]
    return len(set(start)) == END_SAMPLES and start == second[:END_SAMPLES]


def count_common_streams(first: Contents, second: Contents) -> int:
    """Count the arrays with which two datasets begin alike, as draws from one seed would."""
    return sum(
        _begin_alike(*([s[name].head for s in side if name in s] for side in (first, second)))
        for name in first[0]
    )


def count_shared(first: Contents, second: Contents) -> int:
    """Count the samples that two datasets share; 0 if the matches could be chance.

    The samples are compared by their largest array that differs between the samples of `first`.
    """
    for name in sorted(first[0], key=lambda name: -first[0][name].size):
        ours, theirs = ([s[name] for s in side if name in s] for side in (first, second))
        if len(set(ours)) > max(1, len(first) * 3 // 4):
            shared = set(ours) & set(theirs)
            is_certain = _begin_alike(ours, theirs) or sum(leaf.is_varied for leaf in shared) > 1
            return len(shared) if is_certain else 0
    return 0
