"""Reads the HDF5 datasets with one value per row that need not be fields: times, ids, groups."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.plan import ReadingPlan, SeriesPlan
from mpidl.data.sources.hdf5_attributes import read_attributes
from mpidl.data.sources.hdf5_discovery import NO_NUMBERS, ExaminedFile
from mpidl.data.sources.layout.cf_times import calendar_of, to_seconds
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.hdf5 import is_record, kind_of, open_file, trusted_dataset
from mpidl.files import reading


@dataclass(frozen=True)
class FileColumns:
    """The columns of files whose rows are concatenated. An unknown name raises `KeyError`."""

    files: Sequence[ExaminedFile]
    plan: ReadingPlan

    @property
    def names(self) -> list[str]:
        """Return the base names of the possible columns, of numbers or of strings."""
        first = self.files[0]
        strings = [path for path, reason in first.left_out.items() if reason == NO_NUMBERS]
        return [path.rpartition("/")[2] for path in (*first.columns, *strings)]

    def plan_series(self) -> SeriesPlan:
        """Return the order of the steps, if the first axis of a field has a time coordinate."""
        first = self.files[0]
        for variable in first.variables.values():
            name = next(iter(variable.dimensions), "")
            if variable.plan.axes[:1] == ("time",) and _find(first, name, first.columns):
                return SeriesPlan(order=(name,), why=f"{name} is the coordinate of time")
        return SeriesPlan()

    def read(self, name: str) -> NDArray[Any]:
        """Return an array or a member with one number or string per row, as it is stored."""
        return np.concatenate([_read_stored(file, name) for file in self.files])

    def read_numbers(self, name: str) -> NDArray[Any]:
        """Return a numeric column unpacked, with dates as seconds since 1970."""
        return self.read_times(name)[0]

    def read_times(self, name: str) -> tuple[NDArray[Any], str]:
        """Return the result of `read_numbers`, and its CF calendar if it holds dates."""
        parts = []
        for file in self.files:
            if (path := _find(file, name, file.columns)) is None:
                raise KeyError(name)
            packing = file.columns[path].packing
            with reading(file.path), open_file(file.path) as opened:
                dataset = trusted_dataset(opened, path, file.path)
                numbers = packing.decode(np.asarray(LibraryRows(dataset)[:], packing.stored))
                calendar = calendar_of(read_attributes(dataset, ("units", "calendar")))
            parts.append(to_seconds(numbers, file.columns[path].units or "", calendar, self.plan))
        return np.concatenate(parts), calendar


def _read_stored(file: ExaminedFile, name: str) -> NDArray[Any]:
    parent, _, member = name.rpartition("/")
    known = {*file.arrays, *(path for path, why in file.left_out.items() if "link" not in why)}
    whole = _find(file, name, known)
    if (path := whole or _find(file, parent, known)) is None:
        raise KeyError(name)
    with reading(file.path), open_file(file.path) as opened:
        dataset = trusted_dataset(opened, path, file.path, records=True)
        if whole:
            is_usable = kind_of(dataset.id) != "other"
        else:
            is_usable = is_record(dataset) and member in (dataset.dtype.names or ())
        is_usable = is_usable and dataset.shape in ((file.samples,), (file.samples, 1), ())
        values = np.asarray(LibraryRows(dataset)[()]) if is_usable else None
    if values is None:
        raise KeyError(name)  # `reading` would take it for damage
    values = (values if whole else values[member]).reshape(-1)
    if len(values) not in (1, file.samples):
        raise KeyError(name)
    return np.broadcast_to(values, file.samples)


def _find(file: ExaminedFile, name: str, known: Collection[str]) -> str | None:
    """Return the path of a column in the group of the fields, or in the nearest parent group."""
    groups = next(iter(file.paths.values())).split("/")
    paths = ("/".join([*groups[:depth], name.strip("/")]) for depth in reversed(range(len(groups))))
    return next((path for path in paths if path in known), None)
