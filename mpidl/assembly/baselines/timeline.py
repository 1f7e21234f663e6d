"""The times and groups of held-out samples, and the baselines that need the times.

A sample is a window of consecutive source rows. `SampleOrigins` records where each one comes from.
For example, with hourly rows, windows of three rows and a label two rows ahead:

    sample   window       first row   label's row   label's time   time index   past class
    0        rows 10-12   10          14            14:00          0            unknown
    1        rows 11-13   11          15            15:00          1            unknown
    2        rows 12-14   12          16            16:00          2            sample 0's label

Samples with equal times, for example from several stations, share a time index. The past class is
the class in a window's last row, which the persistence baseline predicts.
"""

from __future__ import annotations

from contextlib import closing

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.baselines.groups import read_sample_groups
from mpidl.base.durations import DAY, HOUR
from mpidl.base.log import logger
from mpidl.data.schema.field import is_cut
from mpidl.data.schema.origins import GREGORIAN, SampleOrigins
from mpidl.data.storage.described.origins_file import find_origins
from mpidl.data.storage.reader import Reader
from mpidl.task import Task
from mpidl.task.classification import Classification
from mpidl.task.rollout import Rollout

Integers = NDArray[np.int64]
Floats = NDArray[np.float64]
MAX_SAMPLES = 1 << 21  # a larger held-out set gets no timeline
YEAR_DAYS = {"360_day": 360, "noleap": 365, "365_day": 365, "all_leap": 366, "366_day": 366}
# The seasons that are tried: the days of their cycle, and its number of phases
SEASONS = {
    "hour": (1, 24),
    "weekday": (7, 7),
    "hour of the week": (7, 168),
    "month": (360, 12),
    "week": (360, 52),
    "hour and month": (360, 288),
}


class SampleTimeline(msgspec.Struct, frozen=True):
    """What the held-out samples do not show by themselves. Arrays are (samples,).

    Attributes:
        time_indices: The index of each sample's time among the distinct times.
        seconds: The time of each label since 1970, if the samples have dates.
        past_classes: The class at the last row of each window, or -1 if it is not known.
        groups: The group of each sample, numbered from 0, if the split has kept groups together.
    """

    time_indices: np.ndarray | None = None
    seconds: np.ndarray | None = None
    calendar: str = ""
    past_classes: np.ndarray | None = None
    groups: np.ndarray | None = None


NO_TIMELINE = SampleTimeline()


def count_steps_ahead(task: Task) -> int:
    """Return the horizon of forecasts from windows that may overlap; 0 for other samples."""
    windows = [field for field in task.spec.features if is_cut(field)]
    if windows and isinstance(task, Rollout):
        return task.ahead
    return max((int((field.reference or {}).get("ahead", 0)) for field in windows), default=0)


def read_label_times(origins: SampleOrigins, samples: Integers) -> Floats | None:
    """Return the time of each sample's label, or of its last row if it has no label."""
    if origins.times is None:
        return None
    # A sample with a label has one time. A window without a label has a time for each of its rows.
    times_per_sample = origins.times.length // origins.numbers.length
    last = (samples + 1) * times_per_sample - 1
    return np.asarray(origins.times.take(last), np.float64)


def read_timeline(task: Task, reader: Reader, *, use_groups: bool) -> SampleTimeline:
    """Return the timeline of a stored dataset. Not collective."""
    timeline = _read_times(task, reader)
    if not use_groups or (groups := read_sample_groups(reader)) is None:
        return timeline
    narrow = groups.astype(np.min_scalar_type(groups.max()))  # every rank gets a copy
    return msgspec.structs.replace(timeline, groups=narrow)


def _read_times(task: Task, reader: Reader) -> SampleTimeline:
    ahead = count_steps_ahead(task)
    if ahead and len(reader) > MAX_SAMPLES:
        logger.info(
            f"the times of over {MAX_SAMPLES:,} held-out samples are not read, so the verdict "
            "lacks the seasonal mean and the past class, and takes them for one series"
        )
        return NO_TIMELINE
    origins = find_origins(reader) if ahead else None
    if origins is None:
        return NO_TIMELINE
    samples = np.arange(len(reader))
    first_rows = origins.numbers.take(samples)
    times = read_label_times(origins, samples)
    if times is not None and not np.isfinite(times).all():
        times = None
    time_indices = np.unique(first_rows if times is None else times, return_inverse=True)[1]
    past_classes = None
    if isinstance(task, Classification):
        past_classes = _find_past_classes(task, reader, first_rows, ahead)
    seconds = times if origins.calendar else None
    return SampleTimeline(time_indices, seconds, origins.calendar, past_classes)


def _find_past_classes(
    task: Classification, reader: Reader, first_rows: Integers, ahead: int
) -> Integers | None:
    """Return the class in each window's last row, or -1 if it is unknown; None if all are."""
    with closing(reader.reopen([field.name for field in task.spec.target.fields])) as labels:
        classes = task._metric_targets(labels.read([(0, len(labels))])).reshape(-1)
    # The window that starts `ahead` rows earlier has this window's last row as its label.
    order = np.argsort(first_rows)
    earlier = order[np.searchsorted(first_rows, first_rows - ahead, sorter=order)]
    is_known = first_rows[earlier] == first_rows - ahead
    return np.where(is_known, classes[earlier], -1) if is_known.any() else None


def find_phases(season: str, seconds: Floats, calendar: str) -> Integers:
    """Return the phase of each time in a key of `SEASONS`, such as 0 to 11 for "month"."""
    hours = (seconds // HOUR).astype(np.int64)
    years = seconds / (DAY * YEAR_DAYS.get(calendar, 365.2425))
    months = np.floor(12 * years).astype(np.int64)
    if calendar in GREGORIAN:
        months = seconds.astype(np.int64).astype("M8[s]").astype("M8[M]").astype(np.int64)
    counts: dict[str, Integers] = {
        "hour": hours,
        "weekday": hours // 24,
        "hour of the week": hours,
        "month": months,
        "week": np.floor(52 * years).astype(np.int64),
        "hour and month": 24 * months + hours % 24,
    }
    return counts[season] % SEASONS[season][1]


class SeasonalMeans(msgspec.Struct, frozen=True):
    """A climatology: `means` (phases, values) has the mean target in each phase of `season`."""

    season: str
    means: np.ndarray

    def predict(self, seconds: Floats, calendar: str) -> Floats:
        """Return (n, values) for n times."""
        return np.asarray(self.means[find_phases(self.season, seconds, calendar)], np.float64)


def fit_season(seconds: Floats, calendar: str, targets: Floats) -> SeasonalMeans | None:
    """Return the season with the least leave-one-out error, of those that the samples cover.

    Args:
        targets: (n, values), with NaN for missing values.
    """
    is_known = ~np.isnan(targets)
    overall = np.nansum(targets, axis=0) / np.maximum(is_known.sum(axis=0), 1)
    centered = np.where(is_known, targets - overall, 0.0)
    variation = np.square(centered).sum(axis=0) + np.finfo(float).tiny
    best = None
    least = np.inf
    for season, (days, length) in SEASONS.items():
        phases = find_phases(season, seconds, calendar)
        if np.ptp(seconds) < days * DAY or len(seconds) < 2 * length or not np.ptp(phases):
            continue
        means = np.zeros((length, targets.shape[1]))
        error = 0.0
        for phase in np.unique(phases):
            values = centered[phases == phase]
            known = is_known[phases == phase]
            total = values.sum(axis=0)
            count = known.sum(axis=0)
            means[phase] = total / np.maximum(count, 1)
            of_others = (total - values) / np.maximum(count - 1, 1)
            error += (np.square(values - of_others).sum(axis=0, where=known) / variation).sum()
        if error < least:
            least = error
            best = SeasonalMeans(season, means + overall)
    return best
