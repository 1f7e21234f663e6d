"""What stored numbers stand for: missing values and packing, in one place for all readers.

The rules are those of the CF conventions (2.5.1 and 8.1) and of the NetCDF library:

| attribute | meaning |
| --- | --- |
| `_FillValue`, `missing_value` | these numbers are no values; the latter may be several |
| `valid_min`, `valid_max`, `valid_range` | numbers outside are no values |
| none of these | what the NetCDF library fills new cells with is no value |
| `scale_factor`, `add_offset` | value = number * scale_factor + add_offset |
| `_Unsigned` | whole numbers without a sign, stored as those with one; or the other way round |

All but the last two speak of numbers as they are stored, before they are unpacked.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import DTypeLike, NDArray

from mpidl.errors import ConfigError

ATTRIBUTES = (
    "_FillValue",
    "missing_value",
    "valid_min",
    "valid_max",
    "valid_range",
    "scale_factor",
    "add_offset",
    "_Unsigned",
)
# What the NetCDF library writes into cells that nobody has written; bytes have no such number
UNWRITTEN: dict[str, float | int] = {
    "i2": -32767,
    "u2": 65535,
    "i4": -2147483647,
    "u4": 4294967295,
    "i8": -9223372036854775806,
    "u8": 18446744073709551614,
    "f4": 9.969209968386869e36,
    "f8": 9.969209968386869e36,
}
Number = int | float


class Marks(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Numbers that stand for no value, besides NaN.

    Attributes:
        low: So do smaller ones than this.
        high: So do larger ones than this.
    """

    values: Annotated[tuple[Number, ...], Meta(max_length=1000)] = ()
    low: Number | None = None
    high: Number | None = None

    def find(self, array: NDArray[Any]) -> NDArray[np.bool_]:
        """Which elements they are."""
        found = np.zeros(array.shape, np.bool_)
        for value in self.values:
            if (here := _as_type(value, array.dtype)) is not None:
                found |= array == here
        if self.low is not None:
            found |= array < _limit(self.low, array.dtype)
        if self.high is not None:
            found |= array > _limit(self.high, array.dtype)
        return found

    def __str__(self) -> str:
        words = [f"{value:g}" for value in self.values]
        words += [f"below {self.low:g}"] if self.low is not None else []
        words += [f"above {self.high:g}"] if self.high is not None else []
        return ", ".join(words)


NO_MARKS = Marks()
Fill = int | float | Marks  # a number alone, or all of `Marks`


def find_fill(array: NDArray[Any], fill: Fill | None) -> NDArray[np.bool_]:
    """Which elements stand for no value, besides NaN."""
    if fill is None:
        return np.zeros(array.shape, np.bool_)
    return (fill if isinstance(fill, Marks) else Marks((fill,))).find(array)


def note_ignored_marks(name: str, marks: Marks) -> str:
    """Return the note for missing-value attributes that are not applied for an older model."""
    return (
        f"{name!r} declares missing values ({marks}), but the model has no reading plan: they are "
        "treated as in the release that trained it, which took some of them for numbers"
    )


@dataclass(frozen=True)
class Packing:
    """How the numbers of one variable are stored.

    Attributes:
        stored: Their type in the file.
        meant: `stored`, or the type of the same size with or without a sign that `_Unsigned` asks
            for.
        marks: Stand for no value, among numbers of the type `meant`.
        scale: Their unit.
        offset: What 0 stands for.
        unpacked: The type of values; None: the numbers are the values.
        named: The file or the user names `marks`, and not only the NetCDF library has some.
        fill_value: The part of `marks` that the attribute `_FillValue` names.
    """

    stored: np.dtype[Any]
    meant: np.dtype[Any]
    marks: Marks = NO_MARKS
    scale: float = 1.0
    offset: float = 0.0
    unpacked: np.dtype[Any] | None = None
    named: bool = False
    fill_value: Marks = NO_MARKS

    @staticmethod
    def of(
        dtype: DTypeLike,
        attributes: Mapping[str, Any],
        *,
        unwritten: Any = None,
        missing: Iterable[str] = (),
    ) -> Packing:
        """What the attributes of a variable say.

        Args:
            dtype: Type of the numbers in the file.
            attributes: By name; those that are no numbers where they should be count for nothing.
            unwritten: What cells read as that were never written; None: the file does not say so.
            missing: Values that a user calls missing, as they are written.

        Raises:
            ConfigError: One of `missing` is no number.
        """
        stored = np.dtype(dtype).newbyteorder("=")
        if stored.kind not in "iuf":
            return Packing(stored, stored)
        meant = _meant(stored, attributes.get("_Unsigned"))
        scale, offset = (_numbers(attributes.get(key)) for key in ("scale_factor", "add_offset"))
        packing = Packing(
            stored,
            meant,
            scale=float(scale[0]) if scale.size else 1.0,
            offset=float(offset[0]) if offset.size else 0.0,
            unpacked=_unpacked(stored, scale, offset) if scale.size or offset.size else None,
        )
        fills, others = (
            [packing._stored_number(number) for number in _numbers(attributes.get(key)).tolist()]
            for key in ("_FillValue", "missing_value")
        )
        values = fills + others
        values += [packing._pack(_parse(text)) for text in missing]
        low, high = packing._limits(attributes)
        named = bool(values) or (low, high) != (None, None)
        if "_FillValue" not in attributes:
            values += packing._unwritten(unwritten)
        known = tuple(dict.fromkeys(v for v in values if not math.isnan(v)))
        fill_value = Marks(tuple(value for value in fills if not math.isnan(value)))
        return replace(packing, marks=Marks(known, low, high), named=named, fill_value=fill_value)

    @property
    def fill(self) -> Fill | None:
        """The marks as a manifest keeps them: a number alone as that number."""
        marks = self.marks
        if marks == NO_MARKS:
            return None
        alone = len(marks.values) == 1 and marks.low is None and marks.high is None
        return marks.values[0] if alone else marks

    def lacking(self, missing: Iterable[str]) -> Packing:
        """The same with values that a user calls missing, see `of`."""
        values = [self._pack(_parse(text)) for text in missing]
        if not values:
            return self
        known = tuple(dict.fromkeys((*self.marks.values, *values)))
        return replace(self, marks=msgspec.structs.replace(self.marks, values=known), named=True)

    def kept(self, packed: bool) -> Packing:
        """The same, or where numbers stay packed without what unpacks them."""
        return replace(self, unpacked=None) if packed else self

    def stays_whole(self, *, label: bool) -> bool:
        """Whether values are whole numbers as they are stored, with `marks` among them."""
        plain = self.unpacked is None and self.meant.kind != "f"
        return plain and (label or not self.named)

    def signed(self, array: NDArray[Any]) -> NDArray[Any]:
        """Stored numbers in the type that is meant."""
        return array.view(self.meant) if array.dtype != self.meant else array

    def decode(self, array: NDArray[Any], *, whole: bool = False) -> NDArray[Any]:
        """The values of stored numbers, with NaN for missing ones.

        Args:
            array: In native byte order.
            whole: Whole numbers that are not packed remain so, with their marks: as classes do.
                Where nothing names any marks they always do.
        """
        numbers = self.signed(array)
        if self.unpacked is not None:
            found = numbers.astype(self.unpacked)
            found *= self.unpacked.type(self.scale)
            found += self.unpacked.type(self.offset)
        elif self.stays_whole(label=whole):
            return numbers
        elif numbers.dtype.kind != "f":
            found = numbers.astype(np.float32 if numbers.dtype.itemsize <= 2 else np.float64)
        else:
            found = numbers
        bad = self.marks.find(numbers)
        if not bad.any():
            return found
        found = found.copy() if found is numbers else found
        found[bad] = np.nan
        return found

    def _stored_number(self, number: Number) -> Number:
        """A number of an attribute, with a sign where the variable has none."""
        if self.meant != self.stored and float(number).is_integer():
            try:
                one = np.array(int(number)).astype(self.stored, casting="unsafe")
                return int(one.view(self.meant))
            except OverflowError:
                return number
        return number

    def _unwritten(self, found: Any) -> list[Number]:
        """What unwritten cells hold: real numbers always, others where the file says so."""
        usual = UNWRITTEN.get(self.stored.str[1:])
        if usual is None:
            return []
        said = _numbers(found)
        if found is None and self.stored.kind == "f":  # nothing else is that large
            return [usual]
        if said.size and said[0] == np.array(usual, self.stored):
            return [self._stored_number(usual)]
        return []

    def _pack(self, value: Number) -> Number:
        """The stored number of a value."""
        if self.unpacked is None:
            return value
        number = (value - self.offset) / self.scale
        return round(number) if self.meant.kind in "iu" and math.isfinite(number) else number

    def _limits(self, attributes: Mapping[str, Any]) -> tuple[Number | None, Number | None]:
        """The smallest and the largest number that is a value."""
        both = _numbers(attributes.get("valid_range"))
        lows, highs = (_numbers(attributes.get(key)) for key in ("valid_min", "valid_max"))
        if both.size == 2:
            lows, highs = both[:1], both[1:]
        given = [each[0] if each.size else None for each in (lows, highs)]
        # Limits of the wider type of values speak of these, others of what is stored
        real = any(each.size and each.dtype.kind == "f" for each in (lows, highs))
        if self.unpacked is not None and self.meant.kind in "iu" and real:
            found = [None if v is None else (float(v) - self.offset) / self.scale for v in given]
            low, high = found if self.scale > 0 else reversed(found)
            return low, high
        low, high = (None if v is None else self._stored_number(v.item()) for v in given)
        return low, high


def _meant(stored: np.dtype[Any], unsigned: Any) -> np.dtype[Any]:
    """The type of whole numbers that an attribute says to have no sign, or one."""
    word = unsigned.decode() if isinstance(unsigned, bytes) else str(unsigned)
    kind = {"true": "u", "false": "i"}.get(word.strip().lower())
    if kind is None or stored.kind not in "iu":
        return stored
    return np.dtype(f"{kind}{stored.itemsize}")


def _numbers(value: Any) -> NDArray[Any]:
    """The numbers of an attribute, (n,); none where it has none."""
    array = np.asarray([] if value is None else value).reshape(-1)
    if array.dtype.kind in "SU" and array.size == 1:  # written as a text by some programs
        try:
            return np.array([float(array[0])])
        except ValueError:
            return np.empty(0)
    return array if array.dtype.kind in "iuf" else np.empty(0)


def _parse(text: str) -> Number:
    try:
        return int(text)
    except ValueError:
        pass
    try:
        return float(text)
    except ValueError as error:
        raise ConfigError(
            f"{text!r} is not a number, as the values of arrays are",
            option="--missing-value",
            remedy="give a number, as in --missing-value -999; in one array, u=-999",
        ) from error


def _unpacked(
    stored: np.dtype[Any], scale: NDArray[Any], offset: NDArray[Any]
) -> np.dtype[np.floating[Any]]:
    """The type of unpacked values: that of both attributes, else what holds the numbers exactly."""
    wide = stored.itemsize > (2 if stored.kind in "iu" else 4)
    if scale.size and offset.size and scale.dtype == offset.dtype and scale.dtype.kind == "f":
        return np.dtype(np.float64 if wide or scale.dtype.itemsize > 4 else np.float32)
    return np.dtype(np.float64 if wide or offset.size else np.float32)


def _as_type(value: Number, dtype: np.dtype[Any]) -> Any:
    """A number in the type of an array; None where no element can be it."""
    if dtype.kind == "f":
        with np.errstate(over="ignore"):
            found = dtype.type(value)
        return found if math.isinf(value) or not np.isinf(found) else None
    if not math.isfinite(value) or value != int(value):
        return None
    limits = np.iinfo(dtype) if dtype.kind in "iu" else None
    if limits is not None and not limits.min <= value <= limits.max:
        return None
    return dtype.type(int(value))


def _limit(value: Number, dtype: np.dtype[Any]) -> Any:
    """A limit rounded as the elements are, so that an equal one lies within."""
    return dtype.type(value) if dtype.kind == "f" else value
