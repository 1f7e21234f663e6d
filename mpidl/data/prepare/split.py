"""Divides a source into parts such as training and test data; the same on any number of ranks."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from mpidl.data.sources.source import Source, read_values
from mpidl.errors import ConfigError, DataError
from mpidl.messages import MessageText, Option

READ_BYTES = 32 << 20  # of samples whose labels are read, in memory at a time
Numbers = NDArray[np.int64]


def parse_split(text: str, names: str) -> dict[str, float]:
    """The parts that `--split` and `--split-names` describe: name -> fraction.

    For three fractions, the default names "train,test" become "train,validation,test".

    Raises:
        ConfigError: They are no fractions that add up to 1, or not as many names.
    """
    if names == "train,test" and text.count(",") == 2:
        names = "train,validation,test"
    parts = [name.strip() for name in names.split(",")]
    try:
        fractions = [float(word) for word in text.split(",")]
    except ValueError:
        fractions = []
    # "not >" refuses NaN too
    if len(fractions) < 2 or not min(fractions) > 0 or not math.isclose(sum(fractions), 1):
        raise ConfigError(
            f"--split is {text!r}, but must be fractions above 0 that add up to 1",
            option="--split",
            remedy="as in --split 0.9,0.1",
        )
    plain = all(name and name not in (".", "..") and "/" not in name for name in parts)
    if len(set(parts)) != len(fractions) or len(parts) != len(fractions) or not plain:
        raise ConfigError(
            f"--split-names is {names!r}, but must be {len(fractions)} different names of folders",
            option="--split-names",
            remedy="as in --split 0.8,0.1,0.1 --split-names train,validation,test",
        )
    return dict(zip(parts, fractions, strict=True))


def counts(samples: int, fractions: Sequence[float], owed: list[float] | None = None) -> list[int]:
    """Whole numbers in these proportions that add up to `samples`, by the largest remainder.

    Args:
        samples: Their sum.
        fractions: Fraction of each part; they add up to 1.
        owed: What rounding took from each part before, and gave it (below 0), which counts here;
            updated. Else all of many small classes would be rounded in favor of the same part.
    """
    # Rounded: 0.29 * 100 is 28.999999999999996
    exact = [round(samples * fraction, 9) for fraction in fractions]
    found = [math.floor(share) for share in exact]
    owed = [0.0] * len(exact) if owed is None else owed
    rounded = [part for part in range(len(exact)) if exact[part] > found[part]]
    for part in rounded:
        owed[part] = round(owed[part] + exact[part] - found[part], 9)
    rounded.sort(key=lambda part: (-owed[part], part))
    for part in rounded[: samples - sum(found)]:
        found[part] += 1
        owed[part] -= 1
    return found


def divide(groups: Sequence[Numbers], fractions: dict[str, float], seed: int) -> dict[str, Numbers]:
    """Divide each group of sample numbers at random in these proportions.

    Args:
        groups: The samples of each class, or all in one group.
        fractions: Name of each part -> its fraction; they add up to 1.
        seed: Seed of the permutations.

    Returns:
        The sample numbers of each part, ascending.

    Raises:
        DataError: A part has no sample.
    """
    rng = np.random.default_rng(seed)
    owed = [0.0] * len(fractions)
    found: dict[str, list[Numbers]] = {name: [] for name in fractions}
    for group in groups:
        stops = np.cumsum(counts(len(group), list(fractions.values()), owed))
        for name, part in zip(found, np.split(rng.permutation(group), stops[:-1]), strict=True):
            found[name].append(part)
    parts = {name: np.sort(np.concatenate(pieces)) for name, pieces in found.items()}
    for name, part in parts.items():
        if not len(part):
            raise DataError(
                f"the part {name!r} is {fractions[name]:g} of {sum(map(len, groups))} samples, "
                "which is none",
                option="--split",
                remedy="choose a larger fraction in --split, or give more samples",
            )
    return parts


def divide_series(spans: NDArray[np.float64], fractions: Mapping[str, float]) -> dict[str, Numbers]:
    """The samples of each part of series, one part after the other in time.

    Args:
        spans: (n, 2), when each sample begins and ends; one that begins before the part in front
            has ended belongs to none.
        fractions: Name of the part -> its share.

    Raises:
        DataError: A part has no sample.
    """
    begins, ends = spans.T
    stops = np.cumsum(counts(len(spans), list(fractions.values())))
    borders = [-np.inf, *np.sort(ends)[np.maximum(stops, 1) - 1]]
    found = {
        name: np.flatnonzero((begins > before) & (ends <= border))
        for name, before, border in zip(fractions, borders, borders[1:], strict=False)
    }
    for name, part in found.items():
        if not len(part):
            raise DataError(
                f"the part {name!r} has no sample that shares no steps with the part before",
                option="--split",
                remedy="choose a larger fraction, or smaller --frames",
            )
    return found


def read_groups(source: Source, name: str) -> Numbers:
    """The group of each sample, (n,), by a column or field of this name; "file": by its file."""
    try:
        return np.unique(read_values(source, name), return_inverse=True)[1]
    except KeyError:
        columns = [*(source.plan.columns if source.plan else ()), *source.fields]
        raise DataError(
            f"there is no column {name!r} with one value for each sample",
            column=name,
            option="--group",
            remedy=f"choose one of {', '.join(dict.fromkeys(columns))}",
        ) from None


def divide_groups(groups: Numbers, fractions: Mapping[str, float], seed: int) -> dict[str, Numbers]:
    """The samples of each part, with all samples of a group in one of them.

    Args:
        groups: (n,), the group of each sample.
        fractions: Name of each part -> its fraction of the samples, which is kept about.
        seed: Seed of the order in which groups are given out.

    Raises:
        DataError: There are fewer groups than parts.
    """
    _, numbers, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    if len(sizes) < len(fractions):
        raise DataError(
            f"there are {len(sizes)} group(s) for {len(fractions)} parts",
            option="--group",
            remedy="name a column with more different values, or choose fewer parts",
        )
    shares = np.array(list(fractions.values()))
    part_of = np.empty(len(sizes), np.int64)
    held = np.zeros(len(shares))
    order = np.random.default_rng(seed).permutation(len(sizes))
    for place, group in enumerate(order):
        empty = np.flatnonzero(held == 0)
        # the part that lacks most; at the end each that has nothing gets a group
        rest = empty if len(order) - place <= len(empty) else np.arange(len(shares))
        part = rest[np.argmax(shares[rest] * len(groups) - held[rest])]
        part_of[group] = part
        held[part] += sizes[group]
    return {name: np.flatnonzero(part_of[numbers] == part) for part, name in enumerate(fractions)}


def read_classes(source: Source, start: int, stop: int) -> Numbers:
    """The classes of samples [start, stop), (stop - start,).

    Raises:
        DataError: The source does not have exactly one class for each sample.
    """
    labels = source.labels
    if len(labels) != 1 or np.dtype(next(iter(labels.values())).dtype).kind not in "iu":
        raise DataError(
            f"cannot be stratified: {', '.join(labels) or 'no field'} is not a single label of "
            "classes",
            option="--stratify",
            remedy=MessageText(
                "name the class label with ", Option("--label"), ", or leave out --stratify"
            ),
        )
    ((name, label),) = labels.items()
    if math.prod(label.shape) > 1:
        raise DataError(
            f"cannot be stratified: {name!r} has several labels for each sample",
            column=name,
            option="--stratify",
            remedy="leave out --stratify",
        )
    step = max(1, READ_BYTES // max(1, sum(one.sample_bytes for one in source.fields.values())))
    pieces = [
        source.read_field(name, low, min(low + step, stop)).reshape(-1)
        for low in range(start, stop, step)
    ]
    return np.concatenate([np.empty(0, np.int64), *pieces], dtype=np.int64, casting="unsafe")


def by_class(classes: Numbers) -> list[Numbers]:
    """The numbers of the samples of each class, in the order of the classes."""
    inverse = np.unique(classes, return_inverse=True)[1]
    order = np.argsort(inverse, kind="stable")
    return np.split(order, np.cumsum(np.bincount(inverse))[:-1])
