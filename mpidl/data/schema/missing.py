"""Elements that are no values (NaN, infinities, fill values): counted, and refused in training."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Field, Gaps, Statistics
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.packing import Fill, Marks, find_fill
from mpidl.data.schema.reference import is_cut
from mpidl.errors import DataError
from mpidl.log import logger
from mpidl.messages import MessageText, Option

MARKS = (
    *(-9.0, -99.0, -999.0, -9999.0, -99999.0, -999999.0, -99.9, -999.9, -9999.9, -999.25),
    *(-200.0, -777.0, -888.0, -7777.0, -8888.0),
    *(-32768.0, -2147483648.0, -1e20, -1e30, 1e20, 1e30, 9.969209968386869e36),
    *(99.0, 999.0, 9999.0, 99999.0, 999999.0, 99.9, 999.9),
)
_SINGLE = np.array(MARKS, np.float32)


def are_marks(numbers: NDArray[np.number]) -> NDArray[np.bool_]:
    """Which numbers are one of `MARKS`."""
    with np.errstate(over="ignore"):
        return np.isin(numbers.astype(np.float32), _SINGLE)


def find_mark(marks: Iterable[float], low: float, high: float) -> tuple[float, bool] | None:
    """The mark that is far from all other numbers, and whether it hardly is a value.

    Args:
        marks: Those that were seen.
        low: The smallest of all other numbers.
        high: The largest of them.
    """
    if low > high:
        return None
    span = high - low
    for mark in marks:
        if mark < min(0, low) and (low >= 0 or low - mark > span):
            return mark, True
        if mark - high > span:
            return mark, mark >= 1e20
    return None


MAP = 16  # columns from which a field of two axes is taken for a map or image, not for a series


@dataclass
class MissingValues:
    """Elements of a field that are no values.

    Attributes:
        infinite: Infinities.
        fill: Numbers that stand for missing values in the file.
        samples: Number of samples that hold any of these.
        good: Samples that hold none.
        refused: Samples that hold NaN or infinities.
        filled: Samples that hold such numbers.
        first: The number of the first sample that is refused; -1: there is none.
    """

    nan: int = 0
    infinite: int = 0
    fill: int = 0
    samples: int = 0
    good: int = 0
    refused: int = 0
    filled: int = 0
    first: int = -1

    def add(
        self, array: NDArray[Any], fill: Fill | None, numbers: NDArray[np.int64]
    ) -> NDArray[Any]:
        """Count those of some samples, whose numbers ascend; the samples that have none."""
        rows = array.reshape(len(array), -1)
        bad = np.zeros(len(rows), dtype=bool)
        if rows.dtype.kind == "f" and not np.isfinite(rows.sum(dtype=np.float64)):
            nan, infinite = np.isnan(rows), np.isinf(rows)
            self.nan += int(nan.sum())
            self.infinite += int(infinite.sum())
            bad |= (nan | infinite).any(axis=1)
            self.refused += int(bad.sum())
            if self.first < 0 and bad.any():
                self.first = int(numbers[bad.argmax()])
        filled = find_fill(rows, fill)
        if filled.any():
            self.fill += int(filled.sum())
            self.filled += int(filled.any(axis=1).sum())
            bad |= filled.any(axis=1)
        self.samples += int(bad.sum())
        self.good += len(rows) - int(bad.sum())
        return array[~bad] if bad.any() else array

    def merged(self, other: MissingValues) -> MissingValues:
        """Of both together."""
        found = MissingValues(*(getattr(self, key) + getattr(other, key) for key in vars(self)))
        firsts = [one.first for one in (self, other) if one.first >= 0]
        found.first = min(firsts, default=-1)
        return found

    def gaps(self, manifest: Manifest) -> Gaps | None:
        """What the manifest of the data set keeps of them."""
        if self.first < 0:
            return Gaps(0, self.filled) if self.filled else None
        index, row = manifest.locate(self.first)
        return Gaps(self.refused, self.filled, manifest.shards[index].file, row)

    def describe(self, name: str, fill: Fill | None) -> str:
        """What training makes of them, for people."""
        shown = str(fill) if isinstance(fill, Marks) else f"{fill or 0:g}"
        kinds = {
            "NaN": self.nan,
            "infinities": self.infinite,
            f"fill values ({shown})": self.fill,
        }
        counts = ", ".join(f"{count:,} {kind}" for kind, count in kinds.items() if count)
        refused = (
            "mpidl train refuses them"
            if self.nan or self.infinite
            else "training takes them for values"
        )
        ending = "" if self.good else "; no sample is without, so that there are no statistics"
        return MessageText(
            f"{name!r} has {counts} in {self.samples:,} samples, which are not in "
            f"its statistics: {refused}; index them with ",
            Option("--missing", "mean"),
            f", or leave these samples out{ending}",
        )


def replace_missing(
    array: NDArray[Any], numbers: Sequence[float], fill: Fill | None = None
) -> None:
    """Put numbers for missing values, NaN and fill values, in place.

    Args:
        array: (n, *shape).
        numbers: One for all, or one for each channel (the last axis).
        fill: Numbers that stand for missing values besides NaN, see `find_fill`.
    """
    bad = find_fill(array, fill)
    if array.dtype.kind == "f":
        bad |= np.isnan(array)
    if bad.any():
        exact = np.array(numbers)
        whole = exact if array.dtype.kind == "f" else np.rint(exact)
        np.copyto(array, whole.astype(array.dtype), where=bad)


def stand_ins(field: Field, statistics: Statistics) -> tuple[float, ...]:
    """What stands for missing values: the mean of each channel, or of a whole map or image.

    Args:
        field: Its shape says which.
        statistics: Its mean, and that of each channel where it has them.
    """
    plane = len(field.shape) == 2 and field.shape[1] >= MAP and not is_cut(field)
    return (statistics.mean,) if plane else statistics.channel_means or (statistics.mean,)


def with_nan(array: NDArray[Any], fill: Fill | None) -> NDArray[Any]:
    """The array with NaN for fill values."""
    bad = find_fill(array, fill)
    return np.where(bad, np.nan, array) if bad.any() else array


def refuse_gaps(manifest: Manifest, names: Sequence[str], where: str) -> None:
    """Refuse fields with NaN or infinities, which would end a run when it comes to them.

    Args:
        manifest: The manifest of the data set.
        names: Names of the fields that are used; the data set may lack some.

    Raises:
        DataError: There are some; the message names the file and the first sample.
    """
    for name in names:
        field = manifest.fields.get(name)
        gaps = None if field is None or field.instead else field.gaps
        if gaps is not None and gaps.samples:
            raise DataError(
                f"{gaps.samples:,} sample(s) of {name!r} hold NaN or infinities, the first is "
                f"sample {gaps.row} of this file",
                file=gaps.file,
                column=name,
                remedy=MessageText(
                    "index the files again, with ",
                    Option("--missing", "mean"),
                    " where values are missing; or leave the samples out: mpidl index --rows",
                ),
            )
        if gaps is not None and gaps.filled:
            logger.info(
                f"{where}: {gaps.filled:,} samples of {name!r} hold fill values, which the model "
                "takes for values"
            )
