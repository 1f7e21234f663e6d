"""Converts tables, dates, durations and exact numbers to values that can be saved, and back."""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy as np

from mpidl.base.usercode.inspection import is_a, loaded

Conversion = tuple[type, Callable[[Any], Any], Callable[[Any], Any]]  # a class, split and join


def is_pandas_table(value: Any) -> bool:
    """Return whether a value is a DataFrame, a Series or an Index of pandas."""
    return is_a(value, tuple(loaded("pandas", name) for name in ("DataFrame", "Series", "Index")))


def list_conversions() -> dict[str, Conversion]:
    """Return the conversions by their stored names. A class comes before its base classes."""
    conversions: dict[str, Conversion] = {}
    if pandas := sys.modules.get("pandas"):
        conversions = {
            "DataFrame": (pandas.DataFrame, _split_frame, _join_frame),
            "Series": (pandas.Series, _split_series, _join_series),
            "Index": (pandas.Index, _split_index, _join_index),
            "Timestamp": (pandas.Timestamp, str, pandas.Timestamp),
            "Timedelta": (pandas.Timedelta, str, pandas.Timedelta),
            "NaT": (type(pandas.NaT), str, lambda _: pandas.NaT),
            "NA": (type(pandas.NA), str, lambda _: pandas.NA),
        }
    tick = timedelta.resolution
    return conversions | {
        "datetime": (datetime, str, datetime.fromisoformat),
        "date": (date, str, date.fromisoformat),
        "time": (time, str, time.fromisoformat),
        "timedelta": (timedelta, lambda value: value // tick, lambda ticks: ticks * tick),
        "Decimal": (Decimal, str, Decimal),
        "Fraction": (Fraction, str, Fraction),
        "objects": (np.ndarray, lambda array: (list(array.flat), array.shape), _join_objects),
    }


def _join_objects(parts: Any) -> Any:
    return np.fromiter(parts[0], object).reshape(parts[1])


def _split_column(column: Any) -> tuple[Any, ...]:
    if column.dtype.name == "category":
        values = column.array
        return "category", values.codes.copy(), values.categories, values.ordered
    is_numpy = is_a(column.dtype, np.dtype)
    return str(column.dtype), column.to_numpy(None if is_numpy else object, copy=True)


def _join_column(parts: Any) -> Any:
    pandas = sys.modules["pandas"]
    dtype, *values = parts
    if dtype == "category":
        return pandas.Series(pandas.Categorical.from_codes(*values))
    return pandas.Series(values[0], dtype=dtype)


def _split_index(index: Any) -> tuple[Any, ...]:
    if is_a(index, loaded("pandas", "RangeIndex")):
        return range(index.start, index.stop, index.step), list(index.names)
    levels = [_split_column(index.get_level_values(level)) for level in range(index.nlevels)]
    return levels, list(index.names)


def _join_index(parts: Any) -> Any:
    pandas = sys.modules["pandas"]
    levels, names = parts
    if type(levels) is range:
        return pandas.RangeIndex(levels, name=names[0])
    columns = list(map(_join_column, levels))
    if len(columns) > 1:
        return pandas.MultiIndex.from_arrays(columns, names=names)
    return pandas.Index(columns[0], dtype=columns[0].dtype, name=names[0])


def _split_series(series: Any) -> tuple[Any, ...]:
    return _split_column(series), _split_index(series.index), series.name


def _join_series(parts: Any) -> Any:
    series = _join_column(parts[0]).set_axis(_join_index(parts[1]))
    series.name = parts[2]
    return series


def _split_frame(frame: Any) -> tuple[Any, ...]:
    columns = [_split_column(column) for _, column in frame.items()]
    return columns, _split_index(frame.index), _split_index(frame.columns)


def _join_frame(parts: Any) -> Any:
    columns, index = dict(enumerate(map(_join_column, parts[0]))), _join_index(parts[1])
    frame = sys.modules["pandas"].DataFrame(columns, index=range(len(index)))
    return frame.set_axis(index).set_axis(_join_index(parts[2]), axis=1)
