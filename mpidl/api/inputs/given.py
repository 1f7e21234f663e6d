"""Turns the data arguments of `fit` into dataset folders, storing the samples if needed."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from numbers import Number
from pathlib import Path
from typing import Any

from mpidl.api.inputs.arrays import is_frame
from mpidl.api.inputs.labeled import is_xarray_dataset
from mpidl.api.inputs.samples import (
    Pair,
    SampleOptions,
    encode_samples,
    is_streamed,
    take_column,
    write_down,
)
from mpidl.api.inputs.storing import GivenSamples, SampleFolders, SampleStorage, store_samples
from mpidl.api.settings import WHERE
from mpidl.assembly.datasets import DatasetObject
from mpidl.comm.context import Context
from mpidl.config.suggest.collect import choose_held_out, find_splits
from mpidl.data.custom.dataset import CustomDataset, is_map_style
from mpidl.data.custom.names import name_object
from mpidl.data.schema.manifest import NAME
from mpidl.errors import ConfigError
from mpidl.storage import current_operation

SHARE = 0.2  # default fraction of the samples that is held out for validation


@dataclass(frozen=True)
class GivenData:
    """The data arguments of `fit`."""

    x: Any
    y: Any
    test: Any
    partitioned: bool | None
    validation: Any = "auto"
    legacy_seeds: bool = False


def place(
    request: GivenData, wish: SampleOptions, storage: SampleStorage, context: Context
) -> SampleFolders:
    """Return the dataset folders for the arguments, storing the samples if necessary. Collective.

    Args:
        wish: How to encode samples that must be stored.

    Raises:
        MpidlError: The data does not exist or is not suitable for training.
    """
    with context.fail_together("looking at x, y and test"):
        folders = find_folders(request)
        given = None if folders else _given(request, context.rank if request.partitioned else 0)
    used = context.allgather_object(folders is not None, bool)
    if len(set(used)) > 1:
        raise ConfigError(
            "some ranks passed a folder, but others passed samples",
            where="x",
            remedy="pass the same kind of x on all ranks",
            agreed=True,
        )
    if folders is not None:
        _compare_folders(folders, context)
        return folders
    assert given is not None
    stored = store_samples(given, wish, storage, context)
    if isinstance(request.x, str | Path):  # the policy has allowed reading these samples
        for folder in filter(None, (stored.train, stored.validation, stored.test)):
            # The last parts stay unresolved, so that a link to another dataset gains nothing.
            copy = storage.folder.resolve() / folder.relative_to(storage.folder)
            current_operation().stored_copies.add(copy)
    stored = _keep_source(request.x, stored, wish, context)
    if is_default_split(request.test) and is_default_split(request.validation):
        # The folder stays named "test": stored runs resume on the same stored samples.
        return replace(stored, validation=stored.test, test=None)
    return stored


def _compare_folders(folders: SampleFolders, context: Context) -> None:
    """Check that the ranks have the same datasets, since a run reads rank 0's. Collective."""
    digest = hashlib.sha256()
    with context.fail_together("comparing the datasets of the ranks"):
        for folder in (folders.train, folders.validation, folders.test):
            if folder is not None and (folder / NAME).is_file():
                digest.update((folder / NAME).read_bytes())
    ranks = context.allgather_object((digest.hexdigest(), str(folders.train)), tuple[str, str])
    other = next((rank for rank, local in enumerate(ranks) if local[0] != ranks[0][0]), None)
    if other is None:
        return
    what = f"ranks 0 and {other} have passed different datasets ({ranks[0][1]}, {ranks[other][1]})"
    remedy = (
        "write the samples of all ranks into one folder with mpidl.data.ShardWriter, or pass "
        "arrays with partitioned=True; for a separate model on each rank, pass comm=MPI.COMM_SELF"
    )
    raise ConfigError(what, where="x", remedy=remedy, agreed=True)


def _keep_source(
    x: Any, stored: SampleFolders, wish: SampleOptions, context: Context
) -> SampleFolders:
    """Make training read the dataset object, so that random transforms vary by epoch."""
    is_dataset = is_streamed(x) and is_map_style(x) and type(x).__name__ != "TensorDataset"
    everywhere = context.allgather_object(is_dataset, bool)
    if not any(everywhere):
        return stored
    if stored.rows is None or stored.coding is None or not all(everywhere):
        note = (
            "the ranks have different datasets, so each sample is read once and its random "
            "transforms repeat in each epoch; to avoid that, give every rank the whole dataset"
        )
        return replace(stored, notes=(*stored.notes, note))
    dataset = CustomDataset(x, name_object(x), "data.train").subset(stored.rows, "data.train")
    source = DatasetObject(dataset, partial(encode_samples, wish, stored.coding))
    note = "x is read anew in each epoch; store=False would also avoid the stored copy"
    return replace(stored, source=source, notes=(*stored.notes, note))


def is_default_split(argument: Any) -> bool:
    """Return whether `validation` or `test` is left to its default."""
    return isinstance(argument, str) and argument == "auto"


def is_disabled_split(argument: Any) -> bool:
    """Return whether `validation` or `test` is switched off."""
    return argument is None or argument is False


def find_folders(request: GivenData) -> SampleFolders | None:
    """Return the dataset folders if `x` is the path of a stored dataset, else None."""
    if not isinstance(request.x, str | Path):
        return None
    train, splits = find_splits(Path(request.x))
    if not (train / NAME).is_file():
        return None  # raw files
    if request.y is not None:
        remedy = 'omit y; data={"label": NAME} chooses among several labels'
        raise ConfigError(
            "y cannot be given with a stored dataset, which has its own labels",
            where="y",
            remedy=remedy,
        )
    if is_disabled_split(request.validation) or (
        is_disabled_split(request.test) and is_default_split(request.validation)
    ):
        splits = replace(splits, validation=None)
    if is_disabled_split(request.test):
        splits = replace(splits, test=None)
    named = _named_folder("validation", request.validation), _named_folder("test", request.test)
    held_out = splits if named == (None, None) and is_disabled_split(request.validation) else None
    held_out = held_out or choose_held_out(splits, *named)
    folders = {split: folder.absolute() for split, folder in held_out.by_split().items()}
    return SampleFolders(
        train.absolute(), folders.get("test"), validation=folders.get("validation")
    )


def _named_folder(split: str, argument: Any) -> Path | None:
    """Return the dataset that `validation` or `test` names when x is a dataset."""
    if is_default_split(argument) or is_disabled_split(argument):
        return None
    if isinstance(argument, str | Path):
        return Path(argument)
    if not isinstance(argument, Number):
        raise ConfigError(
            f"x is a stored dataset, so {split} must be a folder too, got a "
            f"{type(argument).__name__}",
            where=WHERE,
            remedy="write these samples with mpidl.data.ShardWriter, or score them after the "
            "training with run.evaluate(x, y)",
        )
    raise ConfigError(
        f"{split} is {argument!r}, but x is a stored dataset, which cannot be split again",
        where=WHERE,
        remedy=f"name a folder with {split} data, or split the dataset first: mpidl shard DATASET "
        "--split 0.8,0.2 --out FOLDER",
    )


def _given(request: GivenData, seed: int) -> GivenSamples:
    """Return the samples that this rank has; `seed` seeds the reads of datasets."""
    streamed = is_streamed(request.x)
    write = partial(write_down, seed=seed, legacy_seeds=request.legacy_seeds)
    pair = _read(Pair(request.x, request.y), write, streamed=streamed)
    if request.x is None and request.y is not None:
        raise ConfigError("y is given without x", where=WHERE, remedy="give both")
    mode: Any = {True: "yes", False: "no", None: "maybe" if streamed else "no"}
    default = SHARE if is_default_split(request.validation) else 0.0
    test = _read_held_out("test", request.test, request.y, default, write)
    validation = _read_held_out("validation", request.validation, request.y, 0.0, write)
    if isinstance(test, float) and isinstance(validation, float) and test + validation >= 1:
        what = f"validation + test must be less than 1, got {validation:g} + {test:g}"
        raise ConfigError(what, where=WHERE, remedy="hold out smaller fractions")
    return GivenSamples(pair, test, mode[request.partitioned], validation)


def _read(pair: Pair, write: Callable[..., Pair], *, streamed: bool) -> Pair:
    if not streamed:
        return take_column(pair)
    if pair.y is not None:
        remedy = "make x yield (sample, label) pairs: zip(x, y)"
        raise ConfigError("y cannot be given with an iterator", where=WHERE, remedy=remedy)
    return write(pair.x)


def _read_held_out(
    split: str, argument: Any, y: Any, default: float, write: Callable[..., Pair]
) -> Pair | float:
    """Return the samples of `validation` or `test`, or the fraction of x to hold out (0: none)."""
    if is_disabled_split(argument):
        return 0.0
    if is_default_split(argument):
        return default
    if isinstance(argument, str | Path):
        if not Path(argument).exists():
            raise _invalid_split(split, argument)
        if not (y is None or isinstance(y, str) or is_names(y)):
            raise ConfigError(
                f"{split} is a file, but y is an array, so the file's label column is unknown",
                where=WHERE,
                remedy=f'give {split}=(x, y), or name a dataset: data={{"{split}": FOLDER}}',
            )
        return Pair(argument, y)
    if isinstance(argument, tuple | list) and len(argument) == 2:
        return take_column(Pair(*argument))
    has_names = is_frame(argument) or is_xarray_dataset(argument)
    if has_names and (isinstance(y, str | int) or is_names(y)):
        return take_column(Pair(argument, y))
    if is_streamed(argument) and not isinstance(argument, int | float):
        return write(argument, split=split)
    if isinstance(argument, int | float) and 0 <= argument < 1:
        return float(argument)
    raise _invalid_split(split, argument)


def is_names(y: Any) -> bool:
    """Return whether `y` is a list of column names."""
    return isinstance(y, list) and all(isinstance(name, str) for name in y)


def _invalid_split(split: str, argument: Any) -> ConfigError:
    value = str(argument) if isinstance(argument, Path) else argument
    shown = repr(value) if isinstance(value, str | int | float) else f"a {type(value).__name__}"
    return ConfigError(
        f"{split} is {shown}, but must be a fraction or separate samples",
        where=WHERE,
        remedy=f"give a fraction of the samples, as {split}=0.2, or separate samples: {split}=(x, "
        "y)",
    )
