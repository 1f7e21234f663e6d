"""Features that tell the label alone, which will not be known when predictions are made."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data import Reader
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import MpidlError

if TYPE_CHECKING:
    from mpidl.report.facts import RunFacts

SAMPLES = 2000  # that are looked at
PIECES = 20  # of them
COLUMNS = 4096  # of a feature, beyond which it is no table
KNOWN = 0.98  # the share of the label's variance that a feature explains


def find_leaks(facts: RunFacts) -> list[str]:
    """Names of features that explain nearly all of the label, the clearest first.

    Nothing where the data are no table, or cannot be read from here.
    """
    manifest, place = facts.data.get("data.train"), facts.settings.get("data.train")
    if manifest is None or not isinstance(place, str):
        return []
    try:
        return _look(manifest, Path(place))
    except (MpidlError, OSError):
        return []


def _look(manifest: Manifest, folder: Path) -> list[str]:
    labels = [name for name, one in manifest.fields.items() if one.role == "label"]
    tables = {
        name: one
        for name, one in manifest.fields.items()
        if one.role == "feature" and len(one.shape) == 1 and one.shape[0] <= COLUMNS
        if not one.ragged
    }
    if len(labels) != 1 or not tables or manifest.samples < 50:
        return []
    label = manifest.fields[labels[0]]
    if label.shape not in ((), (1,)) or label.ragged:
        return []
    reader = Reader(folder, verify=False, fields=[*tables, *labels])
    arrays = reader.read(spread(manifest.samples, SAMPLES))
    wanted = arrays[labels[0]].reshape(-1)
    found = []
    for name, one in tables.items():
        shares = explain(arrays[name], wanted, is_class=label.classes is not None)
        names = one.columns or [f"{name}[{column}]" for column in range(len(shares))]
        found += [
            (share, each) for share, each in zip(shares, names, strict=False) if share > KNOWN
        ]
    return [name for _, name in sorted(found, key=lambda one: -one[0])]


def spread(samples: int, most: int) -> list[tuple[int, int]]:
    """Up to so many samples, as pieces from all over a data set."""
    if samples <= most:
        return [(0, samples)]
    starts = np.linspace(0, samples - most // PIECES, PIECES).astype(int)
    return [(int(start), int(start) + most // PIECES) for start in starts]


def explain(x: NDArray[Any], label: NDArray[Any], *, is_class: bool) -> list[float]:
    """The share of variance that each feature and the label have in common, 0 to 1.

    Args:
        x: Features (n, columns).
        label: (n,) numbers of classes, or amounts.
        is_class: Which of the two.
    """
    x = np.asarray(x, np.float64)
    x = x - np.nanmean(x, axis=0)
    total = np.nansum(x * x, axis=0)
    if not is_class:
        y = np.asarray(label, np.float64)
        y = y - np.nanmean(y)
        common = np.nansum(x * y[:, None], axis=0) ** 2
        whole = total * np.nansum(y * y)
        return [
            float(v) for v in np.divide(common, whole, out=np.zeros(len(total)), where=whole > 0)
        ]
    between = np.zeros(x.shape[1])
    classes, places = np.unique(label, return_inverse=True)
    if len(classes) < 2 or len(classes) > len(label) // 5:
        return [0.0] * x.shape[1]
    for number in range(len(classes)):
        own = x[places == number]
        between += len(own) * np.nanmean(own, axis=0) ** 2
    return [float(v) for v in np.divide(between, total, out=np.zeros(len(total)), where=total > 0)]
