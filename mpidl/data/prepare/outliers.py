"""Finds the few samples that determine the scale of a field, as those of a diverged run do.

The size of a sample is the root mean square of its deviation from the usual mean, in each named
channel. A sample is an outlier if its size exceeds the upper quartile `MAX_SIZE_RATIO` times,
and its values are larger than usual. Values over many decades, which get `data.log`, are not.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import write_value
from mpidl.base.files.outages import ignoring_all_but_outages
from mpidl.base.log import logger
from mpidl.data.schema.decades import MANY_DECADES, count_decades, is_only_round_off
from mpidl.data.schema.field import Field, has_overflowed, is_cut
from mpidl.data.schema.manifest import NAME
from mpidl.data.schema.missing import with_nan
from mpidl.data.schema.moments import Exact
from mpidl.data.schema.origins import SampleOrigins
from mpidl.data.schema.plan import OPEN, SeriesPlan
from mpidl.data.schema.plan_options import write_omission, write_option
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.places import SourcePlaces, is_run_name
from mpidl.data.storage.described.origins_file import find_origins
from mpidl.data.storage.reader import Reader
from mpidl.errors import MpidlError

MAX_SIZE_RATIO = 10
HUGE = 1e140  # the squares of smaller values cannot overflow a sum in float64
READ_BYTES = 16 << 20
SEARCH_BYTES = 2 << 30  # of a larger field, evenly spaced samples are searched
MAX_SAMPLE_BYTES = 128 << 20  # measuring a sample takes about ten times its memory
MAX_SEARCHED = 1 << 20  # samples
MAX_OMITTED_RANGES = 50  # in a remedy; a heavy tail has thousands of scattered outliers
KEPT_VALUES = 1 << 21
MIN_EVENTS = 5  # separate stretches of large samples, which make a heavy tail
SURVEYED = 256  # samples that decide whether to search


def describe_overflow(
    name: str, where: Path | str, reader: Reader | None = None, first: int = 0
) -> str:
    """Return a warning for a field that `has_overflowed`, naming samples from `first` on."""
    text = f"{name!r} of {where} has no statistics, because its largest values overflow them"
    is_searchable = reader and reader.manifest.fields[name].sample_bytes <= MAX_SAMPLE_BYTES
    with ignoring_all_but_outages(MpidlError):
        if (
            is_searchable
            and reader
            and first < len(reader)
            and (details := _search(reader, name, first, {}))
        ):
            return text + details
    if first:
        text += f" in sample {first} or a later one"
    return (
        f"{text}\n  what to do: scale the field, or omit the run that has diverged with --sel of "
        "'mpidl index'; 'mpidl init' searches for its samples"
    )


def warn_of_overflows(fields: Mapping[str, Field], where: Path | str) -> None:
    """Log a warning for each field that `has_overflowed`, without reading samples."""
    for name, field in fields.items():
        if has_overflowed(field):
            logger.warning(describe_overflow(name, where))


def list_scale_warnings(
    reader: Reader, names: Iterable[str], decades: dict[str, Exact] | None = None
) -> Iterator[str]:
    """Yield a warning for each field whose scale is lost, or is determined by a few samples.

    Args:
        decades: Carries the spread of each field from the training set to the smaller splits.
    """
    decades = {} if decades is None else decades
    copies = reader.manifest.copies  # a label and its past share all steps but the first and last
    reported = set()
    for name in sorted(names, key=copies.__contains__):
        if copies.get(name) not in reported and (text := _check_scale(reader, name, decades)):
            reported.add(name)
            yield text


def _check_scale(reader: Reader, name: str, decades: dict[str, Exact]) -> str:
    field = reader.manifest.fields[name]
    if field.sample_bytes > MAX_SAMPLE_BYTES:
        logger.notice(f"the samples of {name!r} are too large to be searched for outliers")
        return describe_overflow(name, reader.folder) if has_overflowed(field) else ""
    if has_overflowed(field):
        return describe_overflow(name, reader.folder, reader)
    if not (field.statistics and field.dtype.startswith("float")):
        return ""
    count = min(SURVEYED, max(8, READ_BYTES // field.sample_bytes))
    usual = _measure(reader, name, _spread(0, len(reader), count)).usual
    is_suspect = (_list_scales(field).ravel() > MAX_SIZE_RATIO * usual).any()
    if not (is_suspect and (details := _search(reader, name, 0, decades))):
        return ""
    what = f"a few samples determine the scale of {name!r} in {reader.folder}"
    return f"{what}, so a model cannot resolve the others{details}"


def _list_scales(field: Field) -> Exact:
    """Return the standard deviation of each named channel, in a shape that fits a sample."""
    if field.by_level:
        return np.asarray(field.by_level.values[2])
    if (known := field.statistics) is None:
        return np.ones(())
    has_channels = field.columns or (field.axis_names or ())[-1:] == ("channel",)
    return np.array(known.channel_stds if has_channels and known.channel_stds else known.std)


def _spread(start: int, stop: int, count: int) -> Indices:
    return np.linspace(start, stop - 1, min(count, stop - start)).round().astype(np.int64)


class _Measures(NamedTuple):
    """Properties of some samples, with a last axis for the channels.

    Attributes:
        sizes: The size of each sample.
        usual: The upper quartile of the sizes; infinite for a channel that is mostly constant.
        peaks: The largest magnitude in each sample.
        values: Some of the values, with NaN for missing ones.
    """

    sizes: Exact
    usual: Exact
    peaks: Exact
    values: Exact


def _measure(reader: Reader, name: str, samples: Indices) -> _Measures:
    field = reader.manifest.fields[name]
    kept = np.broadcast_shapes(_list_scales(field).shape, (1,) * len(field.shape))
    pooled = tuple(axis for axis, size in enumerate(kept, 1) if size == 1)
    step = max(1, READ_BYTES // field.sample_bytes)
    stride = 2 * (len(samples) * math.prod(field.shape) // KEPT_VALUES) + 1
    single = reader.reopen([name])
    parts = []
    for numbers in np.split(samples, range(step, len(samples), step)):
        runs = np.split(numbers, np.flatnonzero(np.diff(numbers) > 1) + 1)
        stored = single.read([(int(run[0]), int(run[-1]) + 1) for run in runs])[name]
        stored = with_nan(stored, field.fill).astype(np.float64)
        points = np.moveaxis(stored, pooled, range(1, len(pooled) + 1))
        points = points.reshape(len(stored), -1, math.prod(kept))
        values = np.ma.masked_invalid(points, copy=False)
        bounded = values.clip(-HUGE, HUGE)
        some = points.reshape(-1, math.prod(kept))[::stride].copy()
        parts.append((bounded.mean(1), bounded.var(1), abs(values).max(1), some))
    means, variances, peaks, kept_values = map(np.ma.concatenate, zip(*parts, strict=True))
    center = np.ma.median(means, axis=0)  # type: ignore[no-untyped-call]
    sizes = np.sqrt((variances + (means - center) ** 2).filled(0))
    usual = np.quantile(sizes, 0.75, axis=0, method="lower")
    return _Measures(sizes, np.where(usual > 0, usual, np.inf), peaks.filled(0), kept_values.data)


def _find_outliers(field: Field, measures: _Measures, decades: Exact) -> NDArray[np.bool_]:
    """Return a mask (samples, channels), given the decades that each channel spreads over."""
    sizes, usual, peaks, values = measures
    # On a logarithmic scale, an outlier is twice the usual range above the others.
    ratios = np.where(decades >= MANY_DECADES, 100 ** decades.clip(max=50), MAX_SIZE_RATIO)
    usual_peaks = np.quantile(peaks, 0.75, axis=0, method="lower")
    if field.units and not field.columns:  # levels of one variable, of which some are nearly 0
        usual_peaks = usual_peaks.max()
    is_outlier = ((sizes > ratios * usual) & (peaks > usual_peaks)) | (peaks >= HUGE)
    is_absent = np.array([is_only_round_off(channel) for channel in values.T])
    return np.asarray(is_outlier & ~is_absent)


def _is_heavy_tail(ratios: Exact, numbers: Indices) -> bool:
    """Return whether large samples look like rare events, such as an ignition or heavy rain.

    No gap separates their sizes from the usual sizes, and they recur or subside.

    Args:
        ratios: The size of each sample relative to the usual one.
        numbers: The position of each sample in its source.
    """
    ratios = ratios[np.argsort(numbers)]
    tail = np.sort(ratios[ratios >= 1])
    if not len(tail) or (tail[1:] > MAX_SIZE_RATIO * tail[:-1]).any():
        return False
    ends = np.flatnonzero(np.diff(1 * (ratios > MAX_SIZE_RATIO), append=0) < 0)
    return len(ends) >= MIN_EVENTS or bool((MAX_SIZE_RATIO * ratios[ends] < tail[-1]).all())


def _search(reader: Reader, name: str, first: int, decades: dict[str, Exact]) -> str:
    """Return the end of a warning, with the outliers and the remedy; "" if there are none."""
    field = reader.manifest.fields[name]
    count = min(MAX_SEARCHED, max(8, SEARCH_BYTES // field.sample_bytes))
    samples = _spread(first, len(reader), count)
    measures = _measure(reader, name, samples)
    channels = len(measures.usual)
    if len(decades.get(name, ())) != channels:
        is_grid = len(field.shape) > 1 and not field.columns
        decades[name] = np.array([count_decades(v, is_grid=is_grid) for v in measures.values.T])
    is_outlier = _find_outliers(field, measures, decades[name])
    text = ""
    remedy = "if a run has diverged, omit it with --sel of 'mpidl index'"
    if is_outlier.any():
        text, remedy = _describe_outliers(reader, name, samples, measures, is_outlier)
    elif (decades[name] >= MANY_DECADES).any() and not has_overflowed(field):
        return ""
    if len(samples) < len(reader) - first:
        text += f" (only {len(samples):,} evenly spaced samples were searched)"
    return text and f"{text}\n  what to do: {remedy}"


def _describe_outliers(
    reader: Reader, name: str, samples: Indices, measures: _Measures, is_outlier: NDArray[np.bool_]
) -> tuple[str, str]:
    """Return the finding and its remedy."""
    field = reader.manifest.fields[name]
    outliers = samples[is_outlier.any(axis=1)]
    channels = np.flatnonzero(is_outlier.any(axis=0))
    peaks = np.where(is_outlier, measures.peaks, 0).max(axis=1)
    largest = f"sample {samples[peaks.argmax()]} reaches {peaks.max():.3g}"
    names = [field.columns[channel] for channel in channels] if field.columns else [name]
    rescale = f"put the values on a logarithmic scale with data.log = {write_value(names)}"
    origins = find_origins(reader)
    numbers = samples if origins is None else origins.numbers.take(samples)
    ratios = measures.sizes / measures.usual
    if peaks.max() < HUGE and all(_is_heavy_tail(ratios[:, n], numbers) for n in channels):
        return f": it has a heavy tail of {len(outliers):,} sample(s), and {largest}", rescale
    text = f": {len(outliers):,} sample(s) from {outliers[0]} on are far too large, and {largest}"
    return text, f"if a run has diverged, {_advise_omitting(reader, outliers)}; otherwise {rescale}"


def _read_runs(reader: Reader, origins: SampleOrigins | None) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the integer columns that may identify runs, with their value for each sample."""
    columns = {name: column.values for name, column in origins.ids.items()} if origins else {}
    for name, field in reader.manifest.fields.items():
        if not field.shape and (field.role == "other" or is_run_name(name)):
            columns[name] = reader.reopen([name]).read([(0, len(reader))])[name]
    for name in sorted(columns, key=is_run_name, reverse=True):
        values = columns[name]
        if values.dtype.kind in "iuf" and (values % 1 == 0).all():
            stretches = np.count_nonzero(np.diff(values)) + 1
            is_run = is_run_name(name) or 1 < stretches == len(np.unique(values)) <= len(values) / 2
            if is_run:
                yield name, values.astype(np.int64)


def _list_window_rows(reader: Reader, origins: SampleOrigins | None, firsts: Indices) -> list[int]:
    """Return the source numbers from each window's start to its label; [] if they are unknown."""
    series = (reader.manifest.plan or OPEN).series or SeriesPlan()
    if origins is None or series.thinning:
        return []
    if (np.diff(origins.numbers.take(_spread(0, len(reader), MAX_SEARCHED))) <= 0).any():
        return []  # the source is in another order, so the rows of a window may be scattered
    windows = [field.reference or {} for field in reader.manifest.fields.values() if is_cut(field)]
    span = max(int(window["frames"]) + int(window.get("ahead", 0)) for window in windows)
    stops = np.minimum(firsts + span, np.append(firsts[1:], firsts[-1] + span))
    return [row for first, stop in zip(firsts, stops, strict=True) for row in range(first, stop)]


def _advise_omitting(reader: Reader, outliers: Indices) -> str:
    origins = find_origins(reader)
    numbers = outliers if origins is None else origins.numbers.take(outliers)
    if origins and len(origins.blocks.paths) > 1:
        folders = {origins.blocks.file(block) for block in origins.blocks.locate(numbers).blocks}
        if all(Path(folder, NAME).exists() for folder in folders):
            return f"repeat 'mpidl index' or 'mpidl shard' without {', '.join(sorted(folders))}"
    series = (reader.manifest.plan or OPEN).series or SeriesPlan()
    has_windows = any(map(is_cut, reader.manifest.fields.values()))
    omitted = _list_window_rows(reader, origins, numbers) if has_windows else numbers.tolist()
    if series.within and origins:  # --isel sample= counts trajectories
        omitted = SourcePlaces(origins.blocks).rows_of(numbers).tolist()
    option = write_omission("--isel", "sample", omitted) if omitted else ""
    for name, values in _read_runs(reader, origins):
        if has_windows and not (series.within or name in series.by or is_run_name(name)):
            return f"first separate the runs with {write_option('--read', name, 'series')}"
        option = write_omission("--sel", name, values[outliers].tolist())
        break
    if not option or option.count(",") > MAX_OMITTED_RANGES:
        return "omit it with --sel of 'mpidl index' or 'mpidl shard'"
    return f"omit it by passing {option} to 'mpidl index' or 'mpidl shard'"
