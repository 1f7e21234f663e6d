"""Collects the file, group, row, ids and time of a source's samples."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import UNSET, UnsetType
from numpy.typing import NDArray

from mpidl.base.files.outages import ignoring_all_but_outages
from mpidl.base.log import logger
from mpidl.data.schema.axes import MAP_AXES
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.origins import GREGORIAN, SampleCoordinate, SampleOrigins
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import LIMIT, IntSequence, PackedColumn, pack_column, to_utf8
from mpidl.data.sources.layout.dates import EPOCH, read_clock
from mpidl.data.sources.layout.places import (
    MovingCoordinate,
    SourcePlaces,
    WindowPlaces,
    is_id_name,
)
from mpidl.data.sources.layout.skipped_steps import SKIP, select_missing_rows
from mpidl.data.sources.source import Source, read_column, read_values
from mpidl.errors import MpidlError
from mpidl.migrations.recovery.gaps import guess_gaps

MAX_ID_LENGTH = 256  # characters; a longer string is text
MAX_SECONDS = 9e12  # since 1970; beyond this, datetime64 in microseconds overflows
KEY = "key"  # the id that `Source.keys` holds


def with_places(source: Source, paths: Sequence[Path], specified: ReadingPlan) -> Source:
    """Complete the places that an importer gives. Without any, rows count over all files."""
    joined = SampleBlocks.of(paths if len(paths) == 1 else [""], [source.samples])
    places = source.places or SourcePlaces(joined)
    if not any(places.blocks.paths):
        rows = places.blocks.rows.values
        blocks = SampleBlocks.of(paths, rows) if len(rows) == len(paths) else joined
        places = replace(places, blocks=blocks)
    if places.column is not None or source.bounds:
        return replace(source, places=places)
    ids = [
        name
        for name, field in source.fields.items()
        if field.role == "other" and (not field.shape or field.encoded == "text")
        if is_id_name(name)
    ]
    ids += [name for name, array in specified.arrays.items() if array.kind == "id"]
    column = lru_cache(4)(partial(_read_as_written, source))
    ids = [*places.ids, *ids, *[KEY] * bool(source.keys)]
    return replace(source, places=replace(places, column=column, ids=tuple(ids)))


def _read_as_written(source: Source, name: str) -> NDArray[Any]:
    if name == KEY and source.keys:
        return np.array(source.keys, object)
    return read_values(replace(source, values=None) if name in source.fields else source, name)


def describe_origins(
    source: Source, spans_long_steps: bool | UnsetType = UNSET
) -> SampleOrigins | None:
    """Return the origins of the samples, or None if they do not come from files.

    Args:
        spans_long_steps: For a prediction, this attribute of the model's `InputSpec`.
    """
    places = source.places
    if places is None or not source.samples:
        return None
    numbers = source.numbers
    times = None
    initial = None
    forecast = None
    calendar = places.calendar
    if (coordinate := read_clock(source)) is not None:
        times, calendar = coordinate
    if (windows := places.windows) is not None and numbers is not None:
        lasts = windows.positions(numbers)
        numbers = windows.numbers[lasts - windows.frames + 1]
        if windows.times is not None:
            missing = gaps = _find_gaps(source, windows, windows.times, spans_long_steps)
            if len(gaps) and not (source.plan or OPEN).skips_gaps:
                missing = select_missing_rows(
                    windows.times, windows.stops, gaps, is_dated=bool(calendar)
                )
            times = _window_times(windows, windows.times, lasts, missing)
            if windows.ahead and len(missing) < len(gaps):
                forecast = _pack_times(_window_times(windows, windows.times, lasts, gaps))
            if windows.ahead:
                initial = _pack_times(windows.times[lasts])
    elif times is not None and numbers is not None:
        times = times[numbers]
    elif times is None and calendar and source.plan and source.plan.series:
        times = read_column(source, next(iter(source.plan.series.order), ""))
    return SampleOrigins(
        places.blocks,
        IntSequence.of(range(source.samples) if numbers is None else numbers),
        places.has_rows,
        _read_ids(places, source.numbers),
        None if times is None else _pack_times(times.ravel()),
        calendar,
        _name_map_axes(source),
        initial_times=initial,
        forecast_times=forecast,
        grouped_by=places.grouped_by,
        groups=None if places.groups is None else IntSequence.of(places.groups[source.numbers]),
        sample_coordinates=_read_coordinates(places, source.numbers),
    )


def list_moving_coordinates(source: Source) -> tuple[MovingCoordinate, ...]:
    """Return the moving coordinates by sample. A forecast has none, since its grid is unknown."""
    places = source.places
    if places is None or places.windows or (source.plan or OPEN).picks:
        return ()
    return places.moving if source.numbers is None else ()


def _read_coordinates(places: SourcePlaces, numbers: Indices | None) -> dict[str, SampleCoordinate]:
    """Return the readable coordinates of the samples, with dates as seconds since 1970."""
    coordinates = {}
    for name in places.coordinates:
        with suppress(KeyError), ignoring_all_but_outages(MpidlError):
            coordinates[name] = _read_sample_coordinate(places, name, numbers)
    return coordinates


def _read_sample_coordinate(
    places: SourcePlaces, name: str, numbers: Indices | None
) -> SampleCoordinate:
    """Return one coordinate; raise `KeyError` if a file lacks it, or if it cannot be written."""
    assert places.column is not None and places.times is not None
    attributes: dict[Any, str] = dict(places.coordinates[name])
    if places.column(name).dtype.kind in "biuf":
        values, calendar = places.times(name)
        attributes |= {"units": EPOCH, "calendar": calendar} if calendar else {}
        if calendar and not (is_date := abs(values) < MAX_SECONDS).all():  # NaT, or a fill value
            if calendar not in GREGORIAN:  # cftime has no missing dates
                raise KeyError(name)
            values = np.where(is_date, values, np.nan)
    else:
        values = places.column(name)
        if not all(map(_is_short_string, values.tolist())):
            raise KeyError(name)
        # Readers reject a whole NetCDF file if one of its strings is not UTF-8.
        values = np.char.decode(to_utf8(values.tolist()), "utf-8", "backslashreplace")
    values = values if numbers is None else values[places.rows_of(numbers)]
    return SampleCoordinate(pack_column(values), attributes)


def _read_ids(places: SourcePlaces, numbers: Indices | None) -> dict[str, PackedColumn]:
    ids = {}
    for name in dict.fromkeys(places.ids) if places.column else ():
        assert places.column is not None
        try:
            values = places.column(name)
        except KeyError:
            continue  # new files need not have the ids of the training data
        except MpidlError as error:
            logger.notice(f"predictions will lack the id {name!r}: {error.what}")
            continue
        values = values if numbers is None else values[places.rows_of(numbers)]
        if values.dtype.kind in "biuf" or all(map(_is_short_string, values.tolist())):
            ids[name] = pack_column(values)
    return ids


def _is_short_string(value: object) -> bool:
    return isinstance(value, str | bytes) and len(value) <= MAX_ID_LENGTH


def _find_gaps(
    source: Source, windows: WindowPlaces, times: NDArray[Any], spans_long_steps: bool | UnsetType
) -> Indices:
    """Return the steps that follow a long step which a forecast does not span."""
    if source.labels or windows.skips is None:
        return np.empty(0, np.int64)
    if spans_long_steps is UNSET:
        return guess_gaps(source, windows, times)
    if not spans_long_steps:
        return np.flatnonzero(np.diff(times) > SKIP * windows.interval) + 1
    plan = source.plan or OPEN
    if plan.skips_gaps or (plan.series and plan.series.gaps in ("skip", "insert")):
        return windows.skips  # the training windows have spanned only days off, which are no skips
    return np.empty(0, np.int64)


def _window_times(
    windows: WindowPlaces, times: NDArray[Any], lasts: Indices, gaps: Indices
) -> NDArray[Any]:
    """Return the time of each label, or of each step if there are no labels."""
    if windows.ahead is None:
        return np.asarray(times[lasts[:, None] + np.arange(1 - windows.frames, 1)])
    stops = np.union1d(windows.stops, gaps)  # a row after a gap does not date a forecast
    ends = stops[stops.searchsorted(lasts, "right")] - 1
    known = np.minimum(lasts + windows.ahead, ends)
    beyond = lasts + windows.ahead - known  # a forecast past the end of its steps
    return np.asarray(times[known] + beyond * windows.interval if beyond.any() else times[known])


def _pack_times(times: NDArray[Any]) -> PackedColumn:
    is_whole = ((times == np.rint(times)) & (np.abs(times) < LIMIT)).all()
    return pack_column(times.astype(np.int64) if is_whole else times)


def _name_map_axes(source: Source) -> dict[str, tuple[tuple[str, int], ...]]:
    """Return y and x as the dimensions of the maps whose files name none, labels first."""
    dimensions = {}
    for name, field in sorted(source.fields.items(), key=lambda item: item[1].role != "label"):
        names = [axis if axis in MAP_AXES else "" for axis in field.axis_names or ()]
        if any(names) and not (field.ragged or any(source.grid(name).names)):
            dimensions[name] = tuple(zip(names, field.shape, strict=True))
    return dimensions
