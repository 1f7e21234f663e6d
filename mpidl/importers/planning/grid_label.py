"""Recognizes an HDF5 array y that is named like a label, but is a coordinate."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.data.sources.hdf5_attributes import DAMAGED
from mpidl.data.sources.source import Source
from mpidl.data.storage.hdf5 import is_hard_link, is_hdf5, open_file, trusted_dataset
from mpidl.errors import DataError, MpidlError

MAX_GRID_POINTS = 1 << 22


def reject_grid_label(source: Source, path: Path) -> None:
    """Raise `DataError` if the label may be a coordinate of a third field."""
    names = {"y", "Y"} & source.labels.keys()
    for name in names if names and len(source.fields) > 2 and is_hdf5(path) else ():
        stored = source.metadata.get(name, {}).get("slice")
        is_grid = False
        with suppress(MpidlError), open_file(path) as file:  # y may be in a group of each sample
            is_grid = is_grid_y(trusted_dataset(file, stored.path if stored else name, path))
        if is_grid:
            what = f"{name!r} may be the label, or the coordinate of a grid"
            remedy = "name the fields with --feature and --label"
            raise DataError(what, file=path, column=name, remedy=remedy)


def is_grid_y(dataset: Any) -> bool:
    """Return whether arrays x and y of a group both change monotonically along one axis only."""
    name, group = dataset.name.rpartition("/")[2], dataset.parent
    partner = {"y": "x", "Y": "X"}.get(name)
    if partner is None or not is_hard_link(group, partner):
        return False
    for key in (name, partner):
        try:
            array = trusted_dataset(group, key, Path(dataset.file.filename))
            if array.dtype.kind != "f" or array.ndim > 3 or not 2 < array.size <= MAX_GRID_POINTS:
                return False
            values = array[()]
        except (MpidlError, *DAMAGED):  # the listing reports it
            return False
        steps = [np.diff(values, axis=axis) for axis in range(values.ndim)]
        changing = [step for step in steps if step.any()]
        if len(changing) != 1 or not ((changing[0] > 0).all() or (changing[0] < 0).all()):
            return False
    return True
