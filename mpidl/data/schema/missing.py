"""Detects, counts and imputes missing values: NaN, infinities and sentinel values."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.base.messages import MessageText, Option
from mpidl.data.schema.axes import is_plane
from mpidl.data.schema.field import Field, Gaps, Statistics
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.packing import MASKING_ATTRIBUTES, Fill, Marks, find_fill
from mpidl.data.schema.plan_options import write_option
from mpidl.errors import DataError

# Sentinel values that programs commonly write for missing data without declaring them
MARKS = (
    *(-9.0, -99.0, -999.0, -9999.0, -99999.0, -999999.0, -99.9, -999.9, -9999.9, -999.25),
    *(-200.0, -777.0, -888.0, -7777.0, -8888.0),
    *(-32768.0, -2147483648.0, -1e20, -1e30, 1e20, 1e30, 9.969209968386869e36),
    *(99.0, 999.0, 9999.0, 99999.0, 999999.0, 99.9, 999.9),
)
_SINGLE = np.array(MARKS, np.float32)
_EITHER = {*MARKS, *_SINGLE.tolist(), 9.96921e36}
CHECKED_AT_ONCE = 1 << 18  # elements, whose mask stays in the processor's cache


def may_be_mark(low: float, high: float) -> bool:
    """Return whether the minimum or maximum of some numbers is a common sentinel value."""
    return low in _EITHER or high in _EITHER


def are_marks(numbers: NDArray[np.number]) -> NDArray[np.bool_]:
    """Return a mask of the elements that equal a common sentinel value, compared in float32."""
    with np.errstate(over="ignore"):
        single = numbers.astype(np.float32)
    if single.size <= len(_SINGLE):  # `isin` would sort, which is much slower
        return np.asarray((single[..., None] == _SINGLE).any(axis=-1))
    return np.isin(single, _SINGLE)


def find_mark(
    marks: Iterable[float], low: float, high: float, levels: Collection[float] = ()
) -> tuple[float, bool] | None:
    """Return the first sentinel far outside the data range, and whether it may not pass as data.

    Args:
        marks: Sentinel values that occur in the data.
        low: Minimum of all other values.
        high: Maximum of all other values.
        levels: All other values, if there are only a few.
    """
    if low > high:
        return None
    span = high - low
    for mark in marks:
        if _continues_sweep(mark, low, high, levels):
            continue
        if mark < min(0, low) and (low >= 0 or low - mark > span):
            return mark, True
        if mark - high > span:
            # Measurements reach 99 more often than 999, so it must be further away.
            return mark, mark >= 999 or mark - high > 3 * span > 0
    return None


def _continues_sweep(mark: float, low: float, high: float, levels: Collection[float]) -> bool:
    """Return whether a value is at most two steps beyond the others on a logarithmic scale."""
    if abs(mark) > 1e19 and max(low / mark, high / mark) > 0.0099:  # as among densities
        return True
    ratios = sorted(mark / level for level in levels if level * mark > 0)
    return len(ratios) > 2 and ratios[0] <= (ratios[-1] / ratios[0]) ** (2 / (len(ratios) - 1))


@dataclass
class MissingValues:
    """Running counts of the missing values of a field.

    Attributes:
        nan: Number of NaN elements.
        infinite: Number of infinite elements.
        fill: Number of elements that equal a fill value.
        samples: Number of samples with any missing value.
        good: Number of samples without missing values.
        refused: Number of samples with NaN or infinities.
        filled: Number of samples with fill values.
        first: Index of the first sample with NaN or infinities, or -1.
    """

    nan: int = 0
    infinite: int = 0
    fill: int = 0
    samples: int = 0
    good: int = 0
    refused: int = 0
    filled: int = 0
    first: int = -1

    @np.errstate(over="ignore", invalid="ignore")  # the sum of finite values may overflow
    def add(
        self, array: NDArray[Any], fill: Fill | None, numbers: NDArray[np.int64]
    ) -> NDArray[Any]:
        """Count missing values in the samples `numbers` (ascending); return complete samples."""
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
        """Return the combined counts."""
        total = MissingValues(*(getattr(self, key) + getattr(other, key) for key in vars(self)))
        firsts = [counts.first for counts in (self, other) if counts.first >= 0]
        total.first = min(firsts, default=-1)
        return total

    def gaps(self, manifest: Manifest) -> Gaps | None:
        """Return the summary that the manifest stores."""
        if self.first < 0:
            return Gaps(0, self.filled) if self.filled else None
        index, row = manifest.locate(self.first)
        return Gaps(self.refused, self.filled, manifest.shards[index].file, row)

    def describe(self, name: str, fill: Fill | None) -> str:
        """Return a note on the counts and on how training treats the missing values."""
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
            else "training treats them as data"
        )
        ending = "" if self.good else "; all samples are affected, so there are no statistics"
        remedy = MessageText("index them with ", Option("--missing", "mean"))
        return MessageText(
            f"{name!r} has {counts} in {self.samples:,} samples, which are not in "
            f"its statistics: {refused}; ",
            advise_on_infinity(name, "inf") if self.infinite else remedy,
            f", or exclude these samples{ending}",
        )


def advise_on_infinity(name: str, value: str) -> str:
    """Return the remedy for an infinite value, which only `mpidl shard` can take for missing."""
    option = write_option("--missing-value", name, value)
    return f"if {value} means a missing value, shard the data with {option} --missing mean"


def are_all_finite(array: np.ndarray, *, allows_nan: bool = False) -> bool:
    """Return whether an array has no infinity and, unless that is allowed, no NaN."""
    if array.dtype.kind != "f":
        return True
    blocks = [array]
    if array.size > CHECKED_AT_ONCE and array.flags.c_contiguous:
        blocks = np.split(array.reshape(-1), range(CHECKED_AT_ONCE, array.size, CHECKED_AT_ONCE))
    if allows_nan:
        return not any(np.isinf(block).any() for block in blocks)
    return all(np.isfinite(block).all() for block in blocks)


def fill_masked(value: object) -> object:
    """Return a program's values with NaN for each masked one; `value` itself if none is masked.

    `numpy.asarray` would drop the masks, also those in nested lists and behind lazy arrays.
    """
    if isinstance(value, list | tuple):
        return [fill_masked(item) for item in value] if _may_hide_masks(value) else value
    array = _compute_lazy(value)
    if not (isinstance(array, np.ma.MaskedArray) and np.ma.is_masked(array)):
        return array
    values, mask = np.asarray(array), np.ma.getmaskarray(array)
    if values.dtype.kind in "mM":
        return np.where(mask, np.array("NaT", values.dtype), values)
    filled = values.astype(np.result_type(values.dtype, np.float32))
    filled[mask] = np.nan
    return filled


def _compute_lazy(value: object) -> object:
    """Return the values of a dask array or a netCDF4 variable, with their mask."""
    kind = type(value).__module__.partition(".")[0]
    if kind == "dask" and callable(compute := getattr(value, "compute", None)):
        return compute()
    if kind == "xarray" and getattr(value, "chunks", None) and hasattr(value, "dims"):
        return _compute_lazy(getattr(value, "data", value))
    if kind != "netCDF4":
        return value
    # netCDF4 also masks a default fill value, which for bytes is a value such as a white pixel.
    array = np.asanyarray(value)
    is_declared = any(hasattr(value, name) for name in MASKING_ATTRIBUTES)
    return array if is_declared or array.itemsize > 1 else np.asarray(array)


def _may_hide_masks(items: Sequence[object]) -> bool:
    """Look only at the types on each level, which is as fast as converting the lists."""
    while kinds := set(map(type, items)):
        for kind in kinds:
            is_lazy = kind.__module__.partition(".")[0] in ("dask", "xarray", "netCDF4")
            if is_lazy or issubclass(kind, np.ma.MaskedArray):
                return True
        if not any(issubclass(kind, list | tuple) for kind in kinds):
            break
        items = list(chain.from_iterable(i for i in items if isinstance(i, list | tuple)))
    return False


def find_missing(array: NDArray[Any], fill: Fill | None) -> NDArray[np.bool_]:
    """Return a mask of the elements that are NaN or a fill value."""
    is_missing = find_fill(array, fill)
    if array.dtype.kind == "f":
        is_missing |= np.isnan(array)
    return is_missing


UNLABELED = "/unlabeled"  # the key under which a batch marks the samples that have no target


def mask_name(field: str) -> str:
    """Return the key under which a batch has the mask of a field's imputed values."""
    return f"{field}/missing"  # no field has a slash in its name


def replace_missing(array: NDArray[Any], numbers: Sequence[Any], fill: Fill | None = None) -> None:
    """Replace NaN and fill values in place.

    Args:
        array: Samples of shape (n, *shape).
        numbers: The replacements, which broadcast against a sample; nested for several axes.
        fill: Sentinel values that also count as missing.
    """
    bad = find_missing(array, fill)
    if bad.any():
        exact = np.array(numbers)
        if array.dtype.kind != "f":  # it keeps its fill value instead of NaN
            bad &= ~np.isnan(exact)
            exact = np.rint(np.nan_to_num(exact))
        np.copyto(array, exact.astype(array.dtype), where=bad)


def stand_ins(field: Field, statistics: Statistics) -> tuple[float, ...]:
    """Return the values to impute: per-channel means, or the overall mean for a 2-D image."""
    if is_plane(field):
        return (statistics.mean,)
    return statistics.channel_means or (statistics.mean,)


def with_nan(array: NDArray[Any], fill: Fill | None) -> NDArray[Any]:
    """Return the array with fill values replaced by NaN."""
    if fill is None:
        return array
    bad = find_fill(array, fill)
    return np.where(bad, np.nan, array) if bad.any() else array


def refuse_gaps(manifest: Manifest, names: Sequence[str], where: str) -> None:
    """Reject fields with NaN or infinities up front, before they abort a run midway.

    Args:
        names: Fields in use; names that the dataset lacks are ignored.

    Raises:
        DataError: A field contains NaN or infinities.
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
                    " to impute missing values; or exclude the samples: mpidl index --rows",
                ),
            )
        if gaps is not None and gaps.filled:
            logger.info(
                f"{where}: {gaps.filled:,} samples of {name!r} hold fill values, which the model "
                "treats as data"
            )
