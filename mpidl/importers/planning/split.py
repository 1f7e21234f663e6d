"""Splits a source into training, validation and test sets, independently of the rank count."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from mpidl.base.messages import MessageText
from mpidl.data.schema.field import Arrays, is_one_hot
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.places import PLACE_NAMES
from mpidl.data.sources.questions import ONE_LABEL
from mpidl.data.sources.selection import HELD_BYTES, reordered, subset
from mpidl.data.sources.source import Source, read_keys
from mpidl.errors import ConfigError, DataError

READ_BYTES = 32 << 20  # bytes of samples per read of their labels
RUN_BYTES, GROUP_RUNS = 64 << 10, 1024  # a large source is shuffled in runs, then within groups


def parse_split(text: str, names: str) -> dict[str, float]:
    """Parse `--split` and `--split-names` into the fraction of each split.

    For three fractions, the default names "train,test" become "train,validation,test".

    Raises:
        ConfigError: The fractions do not sum to 1, or the names do not match them.
    """
    try:
        fractions = [float(word) for word in text.split(",")]
    except ValueError:
        fractions = []
    # "not >" refuses NaN too
    if len(fractions) < 2 or not min(fractions) > 0 or not math.isclose(sum(fractions), 1):
        raise ConfigError(
            f"--split is {text!r}, but must be fractions above 0 that add up to 1",
            option="--split",
            remedy="give one fraction per split, as in --split 0.9,0.1",
        )
    return dict(zip(parse_names(names, len(fractions)), fractions, strict=True))


def parse_names(names: str, count: int) -> list[str]:
    """Return the names of `count` splits that `--split-names` gives."""
    if names == "train,test" and count == 3:
        names = "train,validation,test"
    parts = [name.strip() for name in names.split(",")]
    plain = all(name and name not in (".", "..") and "/" not in name for name in parts)
    if len(set(parts)) != count or len(parts) != count or not plain:
        raise ConfigError(
            f"--split-names is {names!r}, but must be {count} different names of folders",
            option="--split-names",
            remedy="give one name per fraction, as in --split 0.8,0.1,0.1 --split-names "
            "train,validation,test",
        )
    return parts


def counts(samples: int, fractions: Sequence[float], owed: list[float] | None = None) -> list[int]:
    """Return the size of each split, rounding `samples` * `fractions` by largest remainder.

    Args:
        owed: Accumulated rounding error of each split from earlier calls; updated in place. Without
            it, many small classes would all be rounded in favor of the same split.
    """
    # Rounded: 0.29 * 100 is 28.999999999999996
    exact = [round(samples * fraction, 9) for fraction in fractions]
    sizes = [math.floor(share) for share in exact]
    owed = [0.0] * len(exact) if owed is None else owed
    rounded = [part for part in range(len(exact)) if exact[part] > sizes[part]]
    for part in rounded:
        owed[part] = round(owed[part] + exact[part] - sizes[part], 9)
    rounded.sort(key=lambda part: (-owed[part], part))
    for part in rounded[: samples - sum(sizes)]:
        sizes[part] += 1
        owed[part] -= 1
    return sizes


def divide(groups: Sequence[Indices], fractions: dict[str, float], seed: int) -> dict[str, Indices]:
    """Split each group of sample indices at random, and return each split's sorted indices.

    Args:
        groups: The samples of each class for a stratified split, or all samples as one group.
        fractions: Fraction of each split by name; they sum to 1.

    Raises:
        DataError: A split would be empty.
    """
    rng = np.random.default_rng(seed)
    owed = [0.0] * len(fractions)
    chunks: dict[str, list[Indices]] = {name: [] for name in fractions}
    for group in groups:
        stops = np.cumsum(counts(len(group), list(fractions.values()), owed))
        for name, part in zip(chunks, np.split(rng.permutation(group), stops[:-1]), strict=True):
            chunks[name].append(part)
    parts = {name: np.sort(np.concatenate(pieces)) for name, pieces in chunks.items()}
    for name, part in parts.items():
        if not len(part):
            raise DataError(
                f"the split {name!r} would be empty: its fraction is {fractions[name]:g} of "
                f"only {sum(map(len, groups))} samples",
                option="--split",
                remedy="choose a larger fraction in --split, or give more samples",
            )
    return parts


def shuffle_source(source: Source, seed: int) -> Source:
    """Return the samples of a source in a random order.

    A source that does not fit into memory is read in runs of consecutive samples. The runs are
    shuffled, and then the samples of each group of runs.

    Raises:
        ConfigError: The samples are windows of a time series.
    """
    if source.cut is not None:
        raise ConfigError(
            "windows of a time series share their stored steps, so they cannot be shuffled",
            option="--shuffle",
            remedy="omit --shuffle, and train with --set data.order=uniform",
        )
    rng, count = np.random.default_rng(seed), source.samples
    size = max(1, sum(array.nbytes for array in source.read(0, min(1, count)).values()))
    is_small = size * count <= HELD_BYTES
    run = 1 if is_small or source.separate else -(-RUN_BYTES // size)
    rows = (rng.permutation(-(-count // run))[:, None] * run + np.arange(run)).reshape(-1)
    rows = rows[rows < count]
    for start in range(0, count, run * GROUP_RUNS):
        rng.shuffle(rows[start : start + run * GROUP_RUNS])
    if is_small and not (source.separate or source.sizes):
        return replace(subset(source, rows), read=reordered(source, rows).read, column=None)

    def read(start: int, stop: int) -> Arrays:
        wanted, back = np.unique(rows[start:stop], return_inverse=True)
        arrays = subset(replace(source, separate=True), wanted).read(0, len(wanted))
        return {name: array[back] for name, array in arrays.items()}

    return replace(subset(source, rows), read=read, column=None)


def divide_series(spans: NDArray[np.float64], fractions: Mapping[str, float]) -> dict[str, Indices]:
    """Split windows of time series chronologically, and return each split's indices.

    Args:
        spans: Start and end time (n, 2) of each sample. A sample that overlaps the previous split
            is dropped, to prevent leakage.

    Raises:
        DataError: A split would be empty.
    """
    begins, ends = spans.T
    stops = np.cumsum(counts(len(spans), list(fractions.values())))
    borders = [-np.inf, *np.sort(ends)[np.maximum(stops, 1) - 1]]
    splits = {
        name: np.flatnonzero((begins > before) & (ends <= border))
        for name, before, border in zip(fractions, borders, borders[1:], strict=False)
    }
    for name, part in splits.items():
        if not len(part):
            raise DataError(
                f"the split {name!r} is empty: all its samples were dropped, because they "
                "overlap the previous split in time",
                option="--split",
                remedy="choose a larger fraction, or smaller --frames",
            )
    return splits


def read_groups(source: Source, name: str) -> Indices:
    """Return a group index for each sample; samples with the same value of `name` share a group.

    Args:
        name: A column or field, or one of `PLACE_NAMES`.
    """
    try:
        return np.unique(read_keys(source, name), return_inverse=True)[1]
    except KeyError:
        columns = [*(source.plan.columns if source.plan else ())]
        columns += [key for key, field in source.fields.items() if not field.shape]
        columns += [*source.places.ids, *PLACE_NAMES] if source.places else []
        raise DataError(
            f"there is no column {name!r} with one value for each sample",
            column=name,
            option="--group",
            remedy=f"choose one of {', '.join(dict.fromkeys(columns))}",
        ) from None


def divide_groups(groups: Indices, fractions: Mapping[str, float], seed: int) -> dict[str, Indices]:
    """Split the samples so that each group stays in one split; the fractions are approximate.

    Raises:
        DataError: There are fewer groups than splits.
    """
    _, numbers, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    if len(sizes) < len(fractions):
        raise DataError(
            f"each of the {len(fractions)} splits needs at least one group of samples, but there "
            f"are only {len(sizes)} group(s)",
            option="--group",
            remedy="name a column with more different values, or choose fewer splits",
        )
    shares = np.array(list(fractions.values()))
    part_of = np.empty(len(sizes), np.int64)
    assigned = np.zeros(len(shares))
    order = np.random.default_rng(seed).permutation(len(sizes))
    for place, group in enumerate(order):
        empty = np.flatnonzero(assigned == 0)
        # Fill the split that lacks most samples, but keep the last groups for empty splits
        rest = empty if len(order) - place <= len(empty) else np.arange(len(shares))
        part = rest[np.argmax(shares[rest] * len(groups) - assigned[rest])]
        part_of[group] = part
        assigned[part] += sizes[group]
    return {name: np.flatnonzero(part_of[numbers] == part) for part, name in enumerate(fractions)}


def read_classes(source: Source, start: int, stop: int) -> Indices:
    """Return the class index of each sample in [start, stop).

    Raises:
        DataError: The source does not have exactly one class for each sample.
    """
    if one_hot := [name for name, field in source.labels.items() if is_one_hot(field)]:
        source = source.with_arrays(lambda name, a, _: a.argmax(-1) if name in one_hot else a)
    labels = source.labels
    if len(labels) != 1 or np.dtype(next(iter(labels.values())).dtype).kind not in "iu":
        raise DataError(
            "the split cannot be stratified: that needs exactly one label with class indices, but "
            f"the labels are: {', '.join(labels) or 'none'}",
            option="--stratify",
            remedy=MessageText(
                "remove --stratify; or, for classes, ",
                ONE_LABEL if labels else "add --label, --label-files, or a folder for each class",
            ),
        )
    ((name, label),) = labels.items()
    if math.prod(label.shape) > 1:
        raise DataError(
            f"the split cannot be stratified: {name!r} has several labels for each sample",
            column=name,
            option="--stratify",
            remedy="remove --stratify",
        )
    step = max(1, READ_BYTES // max(1, sum(field.sample_bytes for field in source.fields.values())))
    pieces = [
        source.read_field(name, low, min(low + step, stop)).reshape(-1)
        for low in range(start, stop, step)
    ]
    return np.concatenate([np.empty(0, np.int64), *pieces], dtype=np.int64, casting="unsafe")


def by_class(classes: Indices) -> list[Indices]:
    """Return the sample indices of each class, in class order."""
    inverse = np.unique(classes, return_inverse=True)[1]
    order = np.argsort(inverse, kind="stable")
    return np.split(order, np.cumsum(np.bincount(inverse))[:-1])
