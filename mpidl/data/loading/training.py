"""The training data of a run: opens its data sets, and makes the order in which they are drawn."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.collectives.shared import has_room, map_together
from mpidl.comm import mpi, objects
from mpidl.comm.context import Context
from mpidl.data.loading.drawing import Strata, apportion
from mpidl.data.loading.sampler import LaneSampler, window_steps
from mpidl.data.schema.field import Field, Statistics
from mpidl.data.schema.moments import Moments, channels_of, statistics_of
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.native import Indices
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, DataError
from mpidl.messages import MessageText, Phrase, SettingName

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

UNEVEN = 3.0  # times: classes that differ by more are worth a thought
BLOCK = 1 << 20  # samples at a time
Range = tuple[int, int]
Counts = NDArray[np.int64]


@dataclass(frozen=True)
class ClassMembers:
    """The samples of some data sets by their class.

    Attributes:
        counts: (parts, classes) samples: a part is a data set, or all of them.
        members: (samples,) their numbers, one part after another, in each one class after another,
            ascending.
    """

    counts: Counts
    members: NDArray[Any]


def sort_by_class(
    readers: Sequence[Reader], label: str | None, context: Context | None, *, apart: bool
) -> ClassMembers:
    """Sort the samples of some data sets by class. Collective with a context.

    Args:
        label: The field with one class for each sample.
        context: The ranks; None: this process alone.
        apart: Whether each data set is sorted on its own.

    Raises:
        DataError: There is no such field, it does not hold one class a sample, or a label is none
            of the classes; on every rank.
    """
    together = partial(context.fail_together, "reading the labels") if context else nullcontext
    with together():
        classes = _classes(readers, str(label))
    stops = list(accumulate(map(len, readers)))
    total = stops[-1]
    kinds = np.min_scalar_type(classes - 1), np.min_scalar_type(max(total - 1, 1 << 31))
    with _sharing(context, total * sum(kind.itemsize for kind in kinds)) as node:
        rank, size = (node.Get_rank(), node.Get_size()) if node else (0, 1)
        labels, members = (_allocate(node, total, kind) for kind in kinds)
        with together():
            share = rank * total // size, (rank + 1) * total // size
            for first, block in _read(readers, str(label), classes, share):
                labels[first : first + len(block)] = block
        parts = list(pairwise([0, *(stops if apart else stops[-1:])]))
        with together():
            counts = np.stack([_count(labels, part, classes) for part in parts])
            if rank == 0:
                for part, own in zip(parts, counts, strict=True):
                    _place(labels, members, part, own)
    return ClassMembers(counts, members)


def count_class_samples(readers: Sequence[Reader], label: str) -> Counts:
    """The samples of each class of some data sets, (classes,).

    Raises:
        DataError: See `sort_by_class`.
    """
    classes = _classes(readers, label)
    found = np.zeros(classes, np.int64)
    for _, block in _read(readers, label, classes, (0, sum(map(len, readers)))):
        found += np.bincount(block, minlength=classes)
    return found


@contextmanager
def _sharing(context: Context | None, nbytes: int) -> Iterator[MPITypes.Intracomm | None]:
    """The ranks of this node, where they can share so much memory; else None. Collective."""
    if context is None or not nbytes:
        yield None
        return
    node: Any = context.comm.Split_type(mpi.load().COMM_TYPE_SHARED, context.rank)
    try:
        room = node.Get_size() > 1 and objects.smallest(node, int(has_room(nbytes)))
        yield node if room else None
    finally:
        node.Free()


def _allocate(node: MPITypes.Intracomm | None, count: int, kind: np.dtype[Any]) -> NDArray[Any]:
    """(count,) numbers, the same memory for all ranks of the node. Collective."""
    if node is None:
        return np.empty(count, kind)
    return map_together(node, count * kind.itemsize)[0].view(kind)


def _blocks(low: int, high: int) -> Iterator[Range]:
    for first in range(low, high, BLOCK):
        yield first, min(first + BLOCK, high)


def _count(labels: NDArray[Any], part: Range, classes: int) -> Counts:
    """The samples of each class in a part."""
    found = np.zeros(classes, np.int64)
    for low, high in _blocks(*part):
        found += np.bincount(labels[low:high], minlength=classes)
    return found


def _place(labels: NDArray[Any], members: NDArray[Any], part: Range, counts: Counts) -> None:
    """Put the samples of a part in their places: a counting sort, whose memory is a block's."""
    following = part[0] + np.cumsum(counts) - counts  # the next place of each class
    for low, high in _blocks(*part):
        order = np.argsort(labels[low:high], kind="stable")
        own = np.bincount(labels[low:high], minlength=len(counts))
        before = np.cumsum(own) - own  # samples of smaller classes in this block
        members[np.repeat(following - before, own) + np.arange(high - low)] = low + order
        following += own


def _classes(readers: Sequence[Reader], label: str) -> int:
    """The number of classes.

    Raises:
        DataError: The field is missing, or does not hold one class for each sample.
    """
    found = 0
    for reader in readers:
        field = reader.manifest.fields.get(label)
        if field is None or field.classes is None or field.shape:
            raise DataError(
                f"data.balance needs a field with one class a sample, {label!r} is not one",
                where=str(reader.folder),
                setting="data.balance",
                file=reader.folder,
                column=label,
                remedy='set data.label to such a field, or data.balance = "none"',
            )
        found = max(found, field.classes)
    return found


def _read(
    readers: Sequence[Reader], label: str, classes: int, share: Range
) -> Iterator[tuple[int, NDArray[Any]]]:
    """The labels of the samples in `share`, checked: the number of the first, and a block."""
    start = 0
    for reader in readers:
        low, high = max(share[0] - start, 0), min(share[1] - start, len(reader))
        if low < high:
            with Reader(reader.folder, driver="posix", verify=False, fields=[label]) as own:
                for piece in _blocks(low, high):
                    values = own.read([piece])[label]
                    _refuse_others(own, label, values, piece[0], classes)
                    yield start + piece[0], values
        start += len(reader)


def _refuse_others(
    reader: Reader, label: str, values: NDArray[Any], first: int, classes: int
) -> None:
    bad = (values < 0) | (values >= classes)
    if bad.any():
        row = int(np.argmax(bad))
        file, number = reader.locate(first + row)
        raise DataError(
            f"sample {number} has {label!r} = {values[row]}, but labels must lie in [0, {classes})",
            file=file,
            column=label,
            remedy=MessageText(
                "correct the source data and ", Phrase("shard_again", "shard it again")
            ),
        )


Balance = Literal["none", "classes", "sqrt"]
# Samples of an epoch, as times of those there are, and at all: more are a slip
MOST_TIMES, MANY = 1000, 1 << 27
INDEX_BYTES = 64  # that the sampler needs for a sample; a custom dataset has no other known size
READ_BYTES = 64 << 20  # of labels, in memory at a time


def open_training(
    folders: Sequence[str], *, context: Context, driver: str, verify: bool
) -> Reader | Mixture:
    """Open one or several data sets for training. Collective.

    Raises:
        DataError: One cannot be used, or they do not agree; on every rank.
    """
    readers = [Reader(folder, context=context, driver=driver, verify=verify) for folder in folders]
    for reader in readers:
        if names := [name for name, one in reader.manifest.fields.items() if _is_unknown(one)]:
            complete_labels(reader, names, context)
    if len(readers) == 1:
        return readers[0]
    with context.fail_together("mixing the data sets"):
        return Mixture(readers)


def _is_unknown(field: Field) -> bool:
    """Whether this is a label of real numbers without statistics."""
    return field.role == "label" and field.statistics is None and field.dtype.startswith("float")


@dataclass(frozen=True)
class Draw:
    """How an epoch draws from the training data.

    Attributes:
        weights: Share of each data set; None: by its size.
        balance: "classes": each class equally often; "sqrt": by the square root of its samples.
        epoch_samples: Samples of an epoch; None: as many as there are.
        label: The field that holds the classes.
    """

    weights: tuple[float, ...] | None = None
    balance: Balance = "none"
    epoch_samples: int | None = None
    label: str | None = None

    def strata(self, reader: Reader | Mixture, context: Context | None = None) -> Strata:
        """What an epoch draws from. Collective with a context.

        Raises:
            DataError: A data set or a class has no sample, or `sort_by_class` raises it.
        """
        readers = reader.readers if isinstance(reader, Mixture) else (reader,)
        members = None
        if self.balance != "none":
            members = sort_by_class(readers, self.label, context, apart=self.weights is not None)
        with context.fail_together("dividing the epochs") if context else nullcontext():
            return self._strata(readers, members)

    def _strata(self, readers: Sequence[Reader], members: ClassMembers | None) -> Strata:
        """A stratum for each part, or for each class of each part: a data set, or all of them."""
        sizes = np.array([len(reader) for reader in readers])
        samples = int(sizes.sum())
        total = self.epoch_samples or samples
        if total > max(MOST_TIMES * samples, MANY):
            raise ConfigError(
                f"data.epoch_samples is {total:,}, and the data have {samples:,} samples",
                setting="data.epoch_samples",
                remedy=MessageText("lower it, and raise ", SettingName("train.epochs"), " instead"),
                agreed=True,
            )
        if self.weights is None:
            sizes, shares = sizes.sum(keepdims=True), np.array([total])
        else:
            shares = apportion(total, self.weights)
        for reader, size, share in zip(readers, sizes, shares, strict=False):
            if share and not size:
                raise _empty("the data set has no sample", reader, "data.train")
        if members is None:
            return Strata(shares, sizes)
        draws = [
            self._draws(int(share), counts, reader)
            for reader, share, counts in zip(readers, shares, members.counts, strict=False)
        ]
        return Strata(np.concatenate(draws), members.counts.reshape(-1), members.members)

    def _draws(self, share: int, counts: Counts, reader: Reader) -> Indices:
        """How often an epoch draws from each class of a part."""
        if share and not counts.all():
            names = reader.manifest.fields[str(self.label)].class_names or ()
            missing = int(np.argmin(counts))
            known = f" ({names[missing]})" if missing < len(names) else ""
            what = f"class {missing}{known} of {self.label!r} has no sample"
            raise _empty(what, reader, "data.balance")
        power = 0.5 if self.balance == "sqrt" else 0.0
        return apportion(share, np.maximum(counts, 1) ** power)


def _empty(what: str, reader: Reader, setting: str) -> DataError:
    return DataError(
        f"{what}: it cannot be drawn from",
        where=str(reader.folder),
        setting=setting,
        file=reader.folder,
        remedy=f"add samples, or change {setting}",
    )


def build_sampler(
    reader: Reader | Mixture,
    strata: Strata,
    *,
    global_batch: int,
    ranks: tuple[int, int],
    seed: int,
    shuffle: bool,
    window_bytes: int,
    pairs: bool = False,
) -> LaneSampler:
    """The order of the training data.

    Args:
        strata: What an epoch draws from it, see `Draw`.
        global_batch: Samples per step over all ranks.
        ranks: This rank, and how many take part.
        seed: Seed of the shuffle.
        shuffle: False: in the order of the files.
        window_bytes: What all ranks together may hold, about.
        pairs: Whether samples are mixed with partners.

    Raises:
        DataError: There is too little data.
    """
    samples, size = strata.epoch_samples, reader.manifest.sample_bytes or INDEX_BYTES
    window = None
    if window_steps(len(reader), global_batch, size, window_bytes) is not None:
        window = window_steps(max(samples, len(reader)), global_batch, size, window_bytes)
    return LaneSampler(
        samples,
        global_batch,
        *ranks,
        seed=seed,
        shuffle=shuffle,
        window=window,
        strata=None if strata.is_plain else strata,
        pairs=pairs,
    )


def complete_labels(reader: Reader, names: list[str], context: Context) -> None:
    """Compute statistics that the manifest lacks, as those of 0.1.0 do. Collective.

    They are those of labels that are real numbers: a regression is trained on normalized targets.
    Rank 0 computes them, so that they do not depend on the number of ranks.

    Args:
        reader: The open data set, whose fields are completed.
        names: Names of the label fields without statistics.
        context: The ranks that have opened it.
    """
    found = context.on_root(
        lambda: _compute(reader, names), f"reading the labels of {reader.folder}", list[Statistics]
    )
    completed = {
        name: replace(reader.manifest.fields[name], statistics=one)
        for name, one in zip(names, found, strict=True)
    }
    reader.manifest = replace(reader.manifest, fields=reader.manifest.fields | completed)
    reader.fields |= {name: completed[name] for name in names if name in reader.fields}


def _compute(reader: Reader, names: list[str]) -> list[Statistics]:
    labels = Reader(reader.folder, driver="posix", verify=False, fields=names)
    fields = labels.fields.values()
    moments = {
        name: Moments.empty(channels_of(field.shape) or 1) for name, field in labels.fields.items()
    }
    step = max(1, READ_BYTES // sum(field.sample_bytes for field in fields))
    try:
        for start in range(0, len(labels), step):
            arrays = labels.read([(start, min(start + step, len(labels)))])
            for name, array in arrays.items():
                moments[name].add(array)
    finally:
        labels.close()
    return [statistics_of([moments[name]], labels.fields[name].shape) for name in names]
