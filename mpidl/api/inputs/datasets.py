"""Handles data arguments of `fit` that are not copied: datasets, their names, or a length."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.api.inputs.arrays import is_frame
from mpidl.api.inputs.given import (
    SHARE,
    GivenData,
    find_folders,
    is_default_split,
    is_disabled_split,
)
from mpidl.api.settings import WHERE
from mpidl.assembly.datasets import DatasetObject
from mpidl.data.custom.dataset import CustomDataset
from mpidl.data.custom.names import name_object, names_dataset
from mpidl.errors import ConfigError, DataError
from mpidl.importers.planning.split import divide


@dataclass
class LazyData:
    """The datasets of a run that `fit` does not store.

    Attributes:
        settings: The entries of the section [data].
        objects: The caller's Python objects, keyed by the setting that each one replaces.
        samples: The length of the training dataset, if it is an object or a number; else 0.
    """

    settings: dict[str, Any] = field(default_factory=dict)
    objects: dict[str, Any] = field(default_factory=dict)
    samples: int = 0

    def add(self, split: str, dataset: CustomDataset) -> None:
        """Add a dataset object."""
        self.settings[split] = f"{dataset.name[:-1]}: {split}>"  # equal names mean one dataset
        self.objects[f"data.{split}"] = DatasetObject(dataset)


class _Rows:
    """A map-style dataset over a dict of columns, with one sample per row."""

    def __init__(self, columns: Mapping[str, Any], name: str) -> None:
        self._columns = {key: _by_position(column, name) for key, column in columns.items()}
        lengths = {key: len(column) for key, column in self._columns.items()}
        if len(set(lengths.values())) != 1:
            what = f"the fields must have the same number of samples, but have {lengths}"
            raise DataError(what, where=name, remedy="make them equal")

    def __len__(self) -> int:
        return len(next(iter(self._columns.values())))

    def __getitem__(self, index: int) -> Any:
        return {key: column[index] for key, column in self._columns.items()}


class _Pairs(_Rows):
    def __getitem__(self, index: int) -> Any:
        return tuple(super().__getitem__(index).values())


def _by_position(samples: Any, name: str) -> Any:
    """Wrap a dict, DataFrame or Series so that `result[i]` is the sample at position i."""
    if isinstance(samples, Mapping) or is_frame(samples):
        return _Rows({key: samples[key] for key in samples}, name)
    return samples.to_numpy() if hasattr(samples, "iloc") else samples


def open_object(x: Any, y: Any, split: str) -> CustomDataset:
    """Wrap a map-style dataset, a dict of columns, or the pair (x, y) as a `CustomDataset`."""
    if isinstance(y, str | int) and is_frame(x):
        x, y = x.drop(columns=y), x[y]
    samples = _by_position(x, split) if y is None else _Pairs({"x": x, "y": y}, split)
    return CustomDataset(samples, name_object(x), f"data.{split}")


def place_lazily(request: GivenData) -> LazyData:
    """Convert the data arguments of `fit` to [data] settings and dataset objects.

    No samples are copied. Every rank calls this function.

    Raises:
        MpidlError: An argument is not a map-style dataset, or a validation or test fraction cannot
            be split from the training data.
    """
    if request.partitioned:
        raise ConfigError(
            "partitioned=True cannot be used with a dataset that is read lazily",
            where=WHERE,
            remedy="give every rank the whole dataset",
        )
    data, x = LazyData(), request.x
    if (folders := find_folders(request)) is not None:
        places = {split: getattr(folders, split) for split in ("train", "validation", "test")}
        data.settings = {split: str(place) for split, place in places.items() if place}
        return data
    shares = _read_shares(request)
    if isinstance(x, str | Path | int | np.integer):
        _add_named(data, x, request, shares)
    else:
        _add_splits(data, open_object(x, request.y, "train"), shares)
    for split, argument in (("validation", request.validation), ("test", request.test)):
        if split in shares or is_default_split(argument) or is_disabled_split(argument):
            continue
        if isinstance(argument, str | Path | int | np.integer):
            data.settings[split] = str(argument)
        else:
            is_pair = isinstance(argument, tuple) and len(argument) == 2
            samples, labels = argument if is_pair else (argument, None)
            data.add(split, open_object(samples, labels, split))
    return data


def _read_shares(request: GivenData) -> dict[str, float]:
    """Return the fractions of x to hold out for validation and test, by split name.

    A positive integer is a number of samples, not a fraction, and is omitted.
    """
    arguments = {"validation": request.validation, "test": request.test}
    if all(map(is_default_split, arguments.values())):
        return {"validation": SHARE}
    shares = {
        split: float(argument)
        for split, argument in arguments.items()
        if isinstance(argument, float) or (isinstance(argument, int) and argument < 1)
    }
    if not (min(shares.values(), default=0) >= 0 and sum(shares.values()) < 1):
        what = f"the held-out fractions must be positive and add up to less than 1, got {shares}"
        raise ConfigError(what, where=WHERE, remedy="hold out smaller fractions")
    return shares


def _add_named(data: LazyData, x: Any, request: GivenData, shares: dict[str, float]) -> None:
    """Set `data.train` from an `x` that is a dataset name ("data.py:NAME") or a sample count."""
    is_length = not isinstance(x, str | os.PathLike)
    if not (is_length or names_dataset(str(x))):
        if not Path(x).exists():
            raise ConfigError(
                f"x names a file or folder that does not exist: {x}",
                where=WHERE,
                remedy="check the path, or name a dataset as in 'FILE.py:NAME'",
            )
        raise ConfigError(
            f"x must be a folder made by 'mpidl shard' or a name like 'FILE.py:NAME'; got {x}",
            where=WHERE,
            remedy="store raw files with 'mpidl shard' first",
        )
    is_split = any(shares.values()) and not (
        is_default_split(request.validation) and is_default_split(request.test)
    )
    if is_split or request.y is not None:
        raise ConfigError(
            f"with x={x!r}, do not pass y or a validation or test fraction: such a dataset "
            "supplies its own labels, and mpidl cannot split it",
            where=WHERE,
            remedy='name the held-out data too, as validation="data.py:NAME"',
        )
    data.settings["train"] = str(x)
    data.samples = int(x) if is_length else 0


def _add_splits(data: LazyData, dataset: CustomDataset, shares: dict[str, float]) -> None:
    """Split a dataset into training and held-out sets with a fixed seed, and add them to `data`."""
    shares = {split: share for split, share in shares.items() if round(share * len(dataset))}
    parts = {"train": dataset}
    if shares:
        fractions = {"train": 1 - sum(shares.values()), **shares}
        splits = divide([np.arange(len(dataset))], fractions, 0)
        parts = {split: dataset.subset(rows, f"data.{split}") for split, rows in splits.items()}
    for split, part in parts.items():
        data.add(split, part)
    data.samples = len(parts["train"])
