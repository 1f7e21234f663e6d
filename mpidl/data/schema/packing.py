"""Decodes packed and missing values of stored arrays, for all readers.

The rules follow the CF conventions (2.5.1 and 8.1) and the NetCDF library:

| attribute | meaning |
| --- | --- |
| `_FillValue`, `missing_value` | these values are missing; `missing_value` may list several |
| `valid_min`, `valid_max`, `valid_range` | values outside the range are missing |
| none of these | NetCDF's default fill value is missing |
| `scale_factor`, `add_offset` | value = stored * scale_factor + add_offset |
| `_Unsigned` | signed integers are to be read as unsigned, or the reverse |

The missing-value attributes apply to the stored values, before unpacking.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import DTypeLike, NDArray

from mpidl.errors import ConfigError

RANGE_ATTRIBUTES = ("valid_min", "valid_max", "valid_range")
MASKING_ATTRIBUTES = ("_FillValue", "missing_value", *RANGE_ATTRIBUTES)
ATTRIBUTES = (*MASKING_ATTRIBUTES, "scale_factor", "add_offset", "_Unsigned")
# NetCDF's default fill values, which unwritten cells contain; byte types have none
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
    """The values that count as missing, besides NaN.

    Attributes:
        values: Sentinel values.
        low: Values below this limit are missing.
        high: Values above this limit are missing.
    """

    values: Annotated[tuple[Number, ...], Meta(max_length=1000)] = ()
    low: Number | None = None
    high: Number | None = None

    def find(self, array: NDArray[Any]) -> NDArray[np.bool_]:
        """Return a mask of the missing elements."""
        mask = np.zeros(array.shape, np.bool_)
        for value in self.values:
            if (sentinel := _as_type(value, array.dtype)) is not None:
                mask |= array == sentinel
        if self.low is not None:
            mask |= array < _round_limit(self.low, array.dtype)
        if self.high is not None:
            mask |= array > _round_limit(self.high, array.dtype)
        return mask

    def __str__(self) -> str:
        words = [f"{value:g}" for value in self.values]
        words += [f"below {self.low:g}"] if self.low is not None else []
        words += [f"above {self.high:g}"] if self.high is not None else []
        return ", ".join(words)


NO_MARKS = Marks()
Fill = int | float | Marks  # a single sentinel value, or a full description


def find_fill(array: NDArray[Any], fill: Fill | None) -> NDArray[np.bool_]:
    """Return a mask of the elements that `fill` marks as missing."""
    if fill is None:
        return np.zeros(array.shape, np.bool_)
    return (fill if isinstance(fill, Marks) else Marks((fill,))).find(array)


@dataclass(frozen=True)
class Packing:
    """How a variable is encoded under the CF conventions: dtype, scale, offset and missing values.

    Attributes:
        stored: Dtype in the file.
        meant: The dtype `stored`, made signed or unsigned as the attribute `_Unsigned` specifies.
        marks: The values that count as missing, in the dtype `meant`.
        scale: The `scale_factor` attribute.
        offset: The `add_offset` attribute.
        unpacked: Dtype after unpacking; None if the variable is not packed.
        named: Whether the file or the user declares missing values, beyond NetCDF's default.
        fill_value: The part of `marks` that comes from `_FillValue`.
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
        """Return the scale, offset and missing values that a variable's attributes describe.

        Args:
            dtype: Dtype in the file.
            attributes: Attributes by name. Non-numeric values of numeric attributes are ignored.
            unwritten: Value of cells that were never written; None if the file does not specify it.
            missing: Additional missing values from the user, as strings.

        Raises:
            ConfigError: An entry of `missing` is not a number.
        """
        stored = np.dtype(dtype).newbyteorder("=")
        if stored.kind not in "iuf":
            return Packing(stored, stored)
        meant = _apply_unsigned(stored, attributes.get("_Unsigned"))
        scale, offset = (_numbers(attributes.get(key)) for key in ("scale_factor", "add_offset"))
        packing = Packing(
            stored,
            meant,
            scale=float(scale[0]) if scale.size else 1.0,
            offset=float(offset[0]) if offset.size else 0.0,
            unpacked=_unpacked_dtype(stored, scale, offset) if scale.size or offset.size else None,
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
        """Return the sentinel values for the manifest: None, a single number, or `Marks`."""
        marks = self.marks
        if marks == NO_MARKS:
            return None
        alone = len(marks.values) == 1 and marks.low is None and marks.high is None
        return marks.values[0] if alone else marks

    @property
    def is_scaled(self) -> bool:
        """Return whether the scale or the offset changes the values."""
        return (self.scale, self.offset) != (1, 0)

    @property
    def fits_float32(self) -> bool:
        """Return whether rounding the decoded values to float32 loses no stored information."""
        if self.meant.kind not in "iu" or self.meant.itemsize > 2:
            return self.decode(np.empty(0, self.stored)).dtype == np.float32
        largest = abs(self.offset) + abs(self.scale) * 2.0 ** (8 * self.meant.itemsize)
        is_resolved = max(largest, 1e-30) * 2.0**-22 <= abs(self.scale) < 1e30
        return is_resolved or self.unpacked == np.float32

    def lacking(self, missing: Iterable[str]) -> Packing:
        """Return a copy that also treats the user's values in `missing` as missing."""
        values = [self._pack(_parse(text)) for text in missing]
        if not values:
            return self
        known = tuple(dict.fromkeys((*self.marks.values, *values)))
        return replace(self, marks=msgspec.structs.replace(self.marks, values=known), named=True)

    def kept(self, packed: bool) -> Packing:
        """Return a copy that does not apply scale and offset, or `self` if `packed` is false."""
        return replace(self, unpacked=None) if packed else self

    def stays_whole(self, *, label: bool) -> bool:
        """Return whether `decode` returns the stored integers, without converting to floats."""
        plain = self.unpacked is None and self.meant.kind != "f"
        return plain and (label or not self.named)

    def signed(self, array: NDArray[Any]) -> NDArray[Any]:
        """Reinterpret stored values with the signedness that `_Unsigned` specifies."""
        return array.view(self.meant) if array.dtype != self.meant else array

    def decode(self, array: NDArray[Any], *, whole: bool = False) -> NDArray[Any]:
        """Apply scale and offset to stored values, and replace missing elements with NaN.

        Args:
            array: Stored values in native byte order.
            whole: Return integers that have no scale or offset as they are stored, instead of
                converting them to floats with NaN. Class labels need this. It is implied if the
                variable declares no missing values.
        """
        numbers = self.signed(array)
        if self.unpacked is not None:
            values = numbers.astype(self.unpacked)
            values *= self.unpacked.type(self.scale)
            values += self.unpacked.type(self.offset)
        elif self.stays_whole(label=whole):
            return numbers
        elif numbers.dtype.kind != "f":
            values = numbers.astype(np.float32 if numbers.dtype.itemsize <= 2 else np.float64)
        else:
            values = numbers
        bad = self.marks.find(numbers)
        if not bad.any():
            return values
        values = values.copy() if values is numbers else values
        values[bad] = np.nan
        return values

    def _stored_number(self, number: Number) -> Number:
        """Reinterpret an attribute's integer as signed or unsigned, as `_Unsigned` specifies."""
        if self.meant != self.stored and float(number).is_integer():
            try:
                scalar = np.array(int(number)).astype(self.stored, casting="unsafe")
                return int(scalar.view(self.meant))
            except OverflowError:
                return number
        return number

    def _unwritten(self, unwritten: Any) -> list[Number]:
        """Return a list with NetCDF's default fill value if the variable uses it, else [].

        A float variable whose fill value is unknown is assumed to use the default.
        """
        default = UNWRITTEN.get(self.stored.str[1:])
        if default is None:
            return []
        declared = _numbers(unwritten)
        if unwritten is None and self.stored.kind == "f":  # too large to be real data
            return [default]
        if declared.size and declared[0] == np.array(default, self.stored):
            return [self._stored_number(default)]
        return []

    def _pack(self, value: Number) -> Number:
        if self.unpacked is None:
            return value
        number = (value - self.offset) / self.scale
        return round(number) if self.meant.kind in "iu" and math.isfinite(number) else number

    def _limits(self, attributes: Mapping[str, Any]) -> tuple[Number | None, Number | None]:
        """Return the valid minimum and maximum, in stored units."""
        both = _numbers(attributes.get("valid_range"))
        lows, highs = (_numbers(attributes.get(key)) for key in ("valid_min", "valid_max"))
        if both.size == 2:
            lows, highs = both[:1], both[1:]
        given = [each[0] if each.size else None for each in (lows, highs)]
        # Float limits on packed integers are in unpacked units; all others are in stored units
        real = any(each.size and each.dtype.kind == "f" for each in (lows, highs))
        if self.unpacked is not None and self.meant.kind in "iu" and real:
            packed = [None if v is None else (float(v) - self.offset) / self.scale for v in given]
            low, high = packed if self.scale > 0 else reversed(packed)
            return low, high
        low, high = (None if v is None else self._stored_number(v.item()) for v in given)
        return low, high


class StoredPacking(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `Packing` of a field in one file, as a manifest stores it.

    Attributes:
        dtype: Dtype of the packed values.
        precision: Dtype in which scale and offset are applied.
    """

    dtype: Annotated[str, Meta(pattern=r"^(u?int(8|16|32|64)|float(16|32|64))\Z")]
    precision: Literal["float32", "float64"]
    scale: float
    offset: float
    marks: Marks

    @staticmethod
    def of(packing: Packing) -> StoredPacking:
        marks = packing.marks
        finite = tuple(filter(math.isfinite, marks.values))  # JSON has no infinities
        return StoredPacking(
            packing.meant.name,
            "float32" if packing.unpacked == np.float32 else "float64",
            packing.scale,
            packing.offset,
            Marks(finite, marks.low, marks.high),
        )

    def load(self) -> Packing:
        dtype = np.dtype(self.dtype)
        return Packing(dtype, dtype, self.marks, self.scale, self.offset, np.dtype(self.precision))


def _apply_unsigned(stored: np.dtype[Any], unsigned: Any) -> np.dtype[Any]:
    word = unsigned.decode() if isinstance(unsigned, bytes) else str(unsigned)
    kind = {"true": "u", "false": "i"}.get(word.strip().lower())
    if kind is None or stored.kind not in "iu":
        return stored
    return np.dtype(f"{kind}{stored.itemsize}")


def _numbers(value: Any) -> NDArray[Any]:
    """Return the numeric values of an attribute as a 1-D array, which may be empty."""
    array = np.asarray([] if value is None else value).reshape(-1)
    if array.dtype.kind in "SU" and array.size == 1:  # some programs write numbers as strings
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
            f"{text!r} is not a number: missing values of arrays must be numeric",
            option="--missing-value",
            remedy="give a number, as in --missing-value -999; in one array, u=-999",
        ) from error


def _unpacked_dtype(
    stored: np.dtype[Any], scale: NDArray[Any], offset: NDArray[Any]
) -> np.dtype[np.floating[Any]]:
    """Return the dtype of a variable after scale and offset are applied: float32 or float64.

    If scale and offset have the same float dtype, the result follows it. Otherwise the result is
    float64 only if there is an offset. Stored values that float32 cannot hold always give float64.
    """
    wide = stored.itemsize > (2 if stored.kind in "iu" else 4)
    if scale.size and offset.size and scale.dtype == offset.dtype and scale.dtype.kind == "f":
        return np.dtype(np.float64 if wide or scale.dtype.itemsize > 4 else np.float32)
    return np.dtype(np.float64 if wide or offset.size else np.float32)


def _as_type(value: Number, dtype: np.dtype[Any]) -> Any:
    """Cast a number to `dtype`, or return None if the dtype cannot represent it."""
    if dtype.kind == "f":
        with np.errstate(over="ignore"):
            cast = dtype.type(value)
        return cast if math.isinf(value) or not np.isinf(cast) else None
    if not math.isfinite(value) or value != int(value):
        return None
    limits = np.iinfo(dtype) if dtype.kind in "iu" else None
    if limits is not None and not limits.min <= value <= limits.max:
        return None
    return dtype.type(int(value))


def _round_limit(value: Number, dtype: np.dtype[Any]) -> Any:
    """Round a valid minimum or maximum to a float `dtype`, so that equal elements stay valid."""
    return dtype.type(value) if dtype.kind == "f" else value
