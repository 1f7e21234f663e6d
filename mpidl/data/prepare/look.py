"""What data hold: values, missing values, class balance and layout, from a bounded part of them."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.reading.plan import ReadingPlan
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.moments import Moments
from mpidl.data.schema.ragged import values_of
from mpidl.errors import MpidlError, wrap

BLOCKS = 256  # parts of the data, evenly spaced, that the scanned samples come from
SCAN_BYTES = 256 << 20  # that are scanned unless all are asked for
READ_BYTES = 32 << 20  # in memory at a time
LARGEST_SAMPLE = 1 << 30  # bytes; larger ones are not read: files may claim anything
MOST_CLASSES = 20_000  # different labels that are counted
MOST_COLUMNS = 500  # of a table that are looked at one by one
Pieces = Sequence[tuple[int, int]]


@dataclass(frozen=True)
class FieldGroup:
    """Fields of equal length.

    Attributes:
        samples: Their length.
        read: Ascending ranges of samples -> the samples, (n, *shape) of each field.
        layouts: Field -> how it lies in its files, where that is known.
        slow: Field -> why reading its samples is slow.
        files: Name of a file -> samples in it.
        total: Samples in the files, where these are some of them; None: these are all.
        plan: How the files are read, where they have columns or axes.
        about: What is no field of its own -> what it is instead.
    """

    samples: int
    fields: dict[str, Field]
    read: Callable[[Pieces], Arrays]
    layouts: Mapping[str, str] = field(default_factory=dict)
    slow: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, int] = field(default_factory=dict)
    plan: ReadingPlan | None = None
    total: int | None = None
    about: Mapping[str, str] = field(default_factory=dict)

    @property
    def sample_bytes(self) -> int:
        """Bytes of one sample over all fields."""
        return max(1, sum(found.sample_bytes for found in self.fields.values()))


@dataclass
class FieldValues:
    """The values of one field.

    Attributes:
        moments: Number, mean, deviation and extent of the finite elements, all in one channel.
        infinite: Number of infinities.
        classes: Class of a label -> number of elements; None where they are too many, or no whole
            numbers.
    """

    moments: Moments = field(default_factory=lambda: Moments.empty(1))
    nan: int = 0
    infinite: int = 0
    classes: dict[int, int] | None = None

    def add(self, array: NDArray[Any]) -> None:
        """Count the elements of some samples."""
        flat = array.reshape(-1)
        if flat.dtype.kind == "f":
            finite = np.isfinite(flat)
            nan = int(np.isnan(flat).sum())
            self.nan += nan
            self.infinite += flat.size - int(finite.sum()) - nan
            flat = flat[finite]
        if flat.size:
            self._count_classes(flat)
            self.moments.add(flat)

    def _count_classes(self, flat: NDArray[Any]) -> None:
        if self.classes is None:
            return
        values, counts = np.unique(flat, return_counts=True)
        if flat.dtype.kind not in "iu" or len(values) > MOST_CLASSES:
            self.classes = None
            return
        for value, count in zip(values.tolist(), counts.tolist(), strict=True):
            self.classes[value] = self.classes.get(value, 0) + count
        if len(self.classes) > MOST_CLASSES:
            self.classes = None

    def summary(self) -> dict[str, Any]:
        """For people and for --json; numbers that JSON lacks are None."""
        found = self.moments
        held = found.smallest, found.mean, found.deviations(), found.largest
        numbers = {
            key: float(one[0]) if found.count[0] else math.nan
            for key, one in zip(("min", "mean", "std", "max"), held, strict=True)
        }
        return {
            **{key: value if math.isfinite(value) else None for key, value in numbers.items()},
            "nan": self.nan,
            "infinite": self.infinite,
        }


def choose(samples: int, wanted: int) -> list[tuple[int, int]]:
    """Ranges of about `wanted` samples in all, evenly spaced over `samples`; all if wanted is 0."""
    if not 0 < wanted < samples:
        return [(0, samples)] if samples else []
    blocks = min(wanted, BLOCKS)
    pieces = []
    for index in range(blocks):
        start, following = index * samples // blocks, (index + 1) * samples // blocks
        length = (index + 1) * wanted // blocks - index * wanted // blocks
        pieces.append((start, min(start + length, following)))
    return pieces


def affordable(part: FieldGroup, wanted: int) -> int:
    """The number of samples to scan: `wanted`, or what `SCAN_BYTES` allow; 0: all."""
    if wanted == 0 or (part.samples <= wanted and part.samples * part.sample_bytes <= SCAN_BYTES):
        return 0
    return max(1, min(wanted, part.samples, SCAN_BYTES // part.sample_bytes))


def scan(part: FieldGroup, wanted: int, note: Callable[[str], None]) -> tuple[dict[str, Any], int]:
    """Look at the samples of a part.

    Args:
        part: Fields of equal length, and how to read them.
        wanted: Samples to look at, see `affordable`.
        note: Told what could not be read.

    Returns:
        Field -> what it is and holds, for people and for --json; and the samples that were scanned.
    """
    values = {
        name: FieldValues(classes={} if found.role == "label" else None)
        for name, found in part.fields.items()
    }
    columns = {
        name: [FieldValues() for _ in found.columns[:MOST_COLUMNS]]
        for name, found in part.fields.items()
    }
    scanned = 0
    try:
        for pieces in _amounts(part, choose(part.samples, affordable(part, wanted))):
            for name, array in part.read(pieces).items():
                values[name].add(values_of(array))
                for place, column in enumerate(columns[name]):
                    column.add(array[..., place])
            scanned += sum(stop - start for start, stop in pieces)
    except (MpidlError, OSError, MemoryError, ValueError, RuntimeError, KeyError) as error:
        note(f"reading stopped after {scanned:,} samples: {wrap(error, 'reading samples')}")
    found = {
        name: _describe(known, values[name], part, name)
        | {"columns": _describe_columns(known.columns, columns[name])}
        for name, known in part.fields.items()
    }
    return found, scanned


def _amounts(part: FieldGroup, pieces: list[tuple[int, int]]) -> list[list[tuple[int, int]]]:
    """The pieces in groups that fit in memory."""
    most = max(1, READ_BYTES // part.sample_bytes)
    groups: list[list[tuple[int, int]]] = []
    room = 0
    for start, stop in pieces:
        while start < stop:
            if room == 0:
                groups.append([])
                room = most
            end = min(stop, start + room)
            groups[-1].append((start, end))
            room -= end - start
            start = end
    return groups


def _describe_columns(names: Sequence[str], values: Sequence[FieldValues]) -> dict[str, Any]:
    """Name of a column -> what it holds; the first ones."""
    return {name: column.summary() for name, column in zip(names, values, strict=False)}


def _describe(known: Field, values: FieldValues, part: FieldGroup, name: str) -> dict[str, Any]:
    found: dict[str, Any] = {
        "dtype": known.dtype,
        "shape": list(known.shape),
        "type": known.type_name if known.ragged or known.encoded else None,
        "role": part.about.get(name, known.role),
        **values.summary(),
        "layout": part.layouts.get(name),
        "slow": part.slow.get(name),
    }
    if values.classes:
        names = known.class_names or ()
        found["classes"] = {
            str(value): {"name": names[value] if 0 <= value < len(names) else None, "count": count}
            for value, count in sorted(values.classes.items())
        }
    return found
