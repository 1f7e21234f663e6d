"""Reads a user's map-style Python dataset as the input of `mpidl shard`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context, together
from mpidl.data.custom.dataset import CustomDataset, value_to_array
from mpidl.data.custom.hashes import sample_leaves
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.sources.axes import seems_first
from mpidl.data.sources.channels import channels_last
from mpidl.data.sources.source import Channels, Roles, Source, gather_ranks
from mpidl.errors import DataError
from mpidl.importers.common.labels import real_labels, without_missing
from mpidl.importers.common.samples import TEXT, ValueType, source_of_samples
from mpidl.importers.formats.roles import note_absent_drops, reject_unknown_names, with_named_roles


class _DatasetSamples:
    """The samples of a dataset as flat dicts of arrays; see `SampleStore`."""

    def __init__(self, dataset: CustomDataset, dropped: Collection[str], epoch: int = 0) -> None:
        self._dataset, self._dropped, self._epoch = dataset, dropped, epoch
        self.skipped: set[str] = set()  # the dropped names that occur in the first sample

    def __len__(self) -> int:
        return len(self._dataset)

    def locate(self, index: int) -> str:
        return f"sample {index} of {self._dataset.name}"

    def describe(self, index: int) -> dict[str, ValueType]:
        return {name: ValueType(dtype, array.shape) for name, dtype, array in self._fields(index)}

    def load(self, index: int, names: Collection[str]) -> dict[str, NDArray[Any]]:
        return {name: array for name, _, array in self._fields(index)}

    def _fields(self, index: int) -> Iterator[tuple[str, str, NDArray[Any]]]:
        (sample,) = self._dataset.read([index], epoch=self._epoch)
        names: set[str] = set()
        skipped = self.skipped if index == 0 else None
        for name, value in sample_leaves(sample, "", self._dropped, skipped):
            try:
                if name in names:
                    raise ValueError("another field has the same name")
                names.add(name)
                array = _to_stored(value)
            except (TypeError, ValueError, RuntimeError, OverflowError) as error:
                raise DataError(
                    f"field {name!r} of {self.locate(index)} cannot be stored: {error}",
                    column=name,
                    remedy="return tensors, arrays, numbers or strings, in dicts or tuples; or "
                    f"omit the field with --read {name}=drop",
                ) from error
            yield name, TEXT if isinstance(value, str) else array.dtype.name, array


def _to_stored(value: Any) -> NDArray[Any]:
    if isinstance(value, str):
        value = value.encode(errors="surrogateescape")
    if isinstance(value, bytes):
        return np.frombuffer(value, np.uint8)
    array = value_to_array(value)
    if array.dtype.kind not in "biuf" or array.dtype.itemsize > 8:
        kind = f"{type(value).__name__} of dtype {array.dtype}"
        raise TypeError(f"expected real numbers or a string, got {kind}")
    return array


def open_python_dataset(
    name: str,
    arguments: Mapping[str, Any],
    *,
    context: Context | None = None,
    label: Sequence[str] = (),
    features: Sequence[str] = (),
    channels: Channels | None = None,
    plan: ReadingPlan = OPEN,
    missing: bool = False,
) -> Source:
    """Open the dataset "data.py:Name" as a `Source`, keeping dtypes and axis order. Collective.

    Args:
        arguments: Keyword arguments of the dataset's class or function. For the other arguments
            see `open_source`.

    Raises:
        DataError: The dataset fails, or its samples cannot be stored.
        ConfigError: Its code cannot be run.
    """
    dropped = {field for field, array in plan.arrays.items() if array.kind == "drop"}
    with together(context, f"opening {name}"):
        dataset = CustomDataset.open(name, arguments, setting="--arg" if arguments else "")
    lengths = gather_ranks(context, len(dataset), int)
    with together(context, f"opening {name}"):
        if len(set(lengths)) > 1:
            what = f"has between {min(lengths)} and {max(lengths)} samples, depending on the rank"
            raise DataError(what, file=name, remedy="return the whole dataset on every rank")
    samples = _DatasetSamples(dataset, dropped)
    source = source_of_samples(samples, name, context)
    with together(context, f"opening {name}"):
        roles = Roles(tuple(features), tuple(label), plan=plan)
        source = without_missing(with_named_roles(source, roles, name), plan)
        source = real_labels(source, plan, name)
        notes = _note_random(dataset, dropped)
        absent = note_absent_drops(roles, samples.skipped.__contains__)
        reject_unknown_names(source.with_notes(absent), name)
        if channels or plan.axes or any(array.axes for array in plan.arrays.values()):
            source = channels_last(source, channels or "last", name, plan)
        else:
            notes += _note_layout(source)
    return replace(source, notes=(*source.notes, *notes), missing=missing)


def _note_random(dataset: CustomDataset, dropped: Collection[str]) -> list[str]:
    """Return a note if the dataset is random: its first sample differs between two epochs."""
    first, second = (_DatasetSamples(dataset, dropped, epoch).load(0, ()) for epoch in (0, 1))
    if all(array.tobytes() == second.get(n, array).tobytes() for n, array in first.items()):
        return []
    return [
        f"{dataset.name} draws random numbers, and the shards store one draw of each sample; for "
        f'new draws in each epoch, set data.train = "{dataset.name}"'
    ]


def _note_layout(source: Source) -> list[str]:
    return [
        f"{name!r} keeps its shape {field.shape}, as a training_step receives it; built-in tasks "
        "take channels last: for them add --channels-first"
        for name, field in source.fields.items()
        if len(field.shape) == 3 and not field.ragged and seems_first(field.shape)
    ]
