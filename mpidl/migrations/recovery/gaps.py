"""Guesses from a new file whether a forecast spans its long steps, for models up to 0.9.0.

Later models store `InputSpec.spans_long_steps`. This rule is frozen: add no case.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.durations import DAY
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.places import WindowPlaces
from mpidl.data.sources.source import Source


def guess_gaps(source: Source, windows: WindowPlaces, times: NDArray[Any]) -> Indices:
    """Return the steps that follow a gap, unless gaps are usual, as nights are."""
    if windows.skips is not None:
        breaks = np.union1d(windows.stops, windows.skips)
        usual = np.delete(np.diff(times), breaks[breaks < len(times)] - 1)
        is_spanned = _has_usual_gaps(source, times, windows.skips, windows.interval)
        if not is_spanned and (usual < 1.5 * windows.interval).all():
            return windows.skips
    return np.empty(0, np.int64)


def _has_usual_gaps(source: Source, times: NDArray[Any], skips: Indices, interval: float) -> bool:
    """Return whether windows span gaps that recur, or begin at a time of day without any step."""
    if source.plan and source.plan.skips_gaps:
        return False
    gaps = np.diff(times)[skips - 1]
    if len(gaps) > 1 and np.isclose(gaps, np.median(gaps), rtol=0.2).mean() > 0.5:
        return True
    is_dated = bool(source.places and source.places.calendar)
    return is_dated and not np.isin((times[skips - 1] + interval) % DAY, times % DAY).all()
