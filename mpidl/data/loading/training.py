"""Opens the training datasets and builds their sampler, with weights and class balancing."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.base.messages import MessageText, SettingName
from mpidl.comm import launcher
from mpidl.comm.context import Context, together
from mpidl.data.loading.drawing import Strata, apportion
from mpidl.data.loading.sampler import (
    READ_BYTES,
    WINDOW_BYTES,
    WINDOWS_HELD,
    LaneSampler,
    grown_steps,
    window_steps,
)
from mpidl.data.loading.validate import CORRECT_SOURCE
from mpidl.data.schema.axes import channels_of
from mpidl.data.schema.column_units import check_units, list_units
from mpidl.data.schema.field import Field, Statistics, has_overflowed
from mpidl.data.schema.moments import Moments, statistics_of
from mpidl.data.schema.ranges import Indices, overlaps
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.data.storage.verification import ChecksumPolicy
from mpidl.errors import ConfigError, DataError

if TYPE_CHECKING:
    from mpidl.data.custom.dataset import CustomDataset
    from mpidl.data.loading.members import DistributedMembers

UNEVEN = 3.0  # ratio of class sizes above which class imbalance is reported
BLOCK = 1 << 20  # samples at a time
Range = tuple[int, int]
Counts = NDArray[np.int64]


@dataclass(frozen=True)
class ClassMembers:
    """Sample indices grouped by class.

    Attributes:
        counts: Sample counts of shape (datasets, classes) if each dataset is grouped separately,
            otherwise of shape (1, classes).
        members: Sample indices, sorted by row of `counts`, then class, then index. None during the
            checks on a login node, which need only the counts.
    """

    counts: Counts
    members: NDArray[Any] | DistributedMembers | None


def sort_by_class(
    readers: Sequence[Reader], label: str | None, context: Context | None, *, apart: bool
) -> ClassMembers:
    """Group the samples of datasets by class. Collective if `context` is given.

    Each rank reads an equal share of the labels, and stores an equal share of the result.

    Args:
        label: Name of a field with one class per sample.
        apart: Group each dataset separately.

    Raises:
        DataError: On every rank, if the field is unsuitable or a label is out of range.
    """
    with together(context, "reading the labels"):
        classes = _count_classes(readers, str(label))
    stops = list(accumulate(map(len, readers)))
    total = stops[-1]
    if context is not None and not context.is_connected:
        groups = [[reader] for reader in readers] if apart else [readers]
        counted = [count_class_samples(group, str(label), classes) for group in groups]
        return ClassMembers(np.stack(counted), None)
    rank, size = (context.rank, context.size) if context else (0, 1)
    low, high = rank * total // size, (rank + 1) * total // size
    with together(context, "reading the labels"):
        labels = np.empty(high - low, np.min_scalar_type(classes - 1))
        members = np.empty(high - low, np.min_scalar_type(max(total - 1, 1 << 31)))
        for first, block in read_label_range(readers, str(label), (low, high), classes):
            labels[first - low :][: len(block)] = block
        borders = np.clip([0, *(stops if apart else stops[-1:])], low, high) - low
        parts = list(pairwise(borders.tolist()))
        counts = np.stack([_count(labels, part, classes) for part in parts])
        for part, part_counts in zip(parts, counts, strict=True):
            _sort_range(labels, members, part, part_counts)
        members += low
    if context is None or size == 1:
        return ClassMembers(counts, members)
    from mpidl.data.loading.members import DistributedMembers

    distributed = DistributedMembers(context, members, counts.reshape(-1))
    return ClassMembers(distributed.counts.reshape(counts.shape), distributed)


def count_class_samples(readers: Sequence[Reader], label: str, classes: int = 0) -> Counts:
    """Count the samples of each class in all datasets; return at least `classes` counts."""
    classes = max(classes, _count_classes(readers, label))
    counts = np.zeros(classes, np.int64)
    for _, block in read_label_range(readers, label, (0, sum(map(len, readers))), classes):
        counts += np.bincount(block, minlength=classes)
    return counts


def _blocks(low: int, high: int) -> Iterator[Range]:
    for first in range(low, high, BLOCK):
        yield first, min(first + BLOCK, high)


def _count(labels: NDArray[Any], part: Range, classes: int) -> Counts:
    counts = np.zeros(classes, np.int64)
    for low, high in _blocks(*part):
        counts += np.bincount(labels[low:high], minlength=classes)
    return counts


def _sort_range(labels: NDArray[Any], members: NDArray[Any], part: Range, counts: Counts) -> None:
    """Write the indices of the sample range `part` into `members`, sorted by class."""
    following = part[0] + np.cumsum(counts) - counts  # the next place of each class
    for low, high in _blocks(*part):
        order = np.argsort(labels[low:high], kind="stable")
        in_block = np.bincount(labels[low:high], minlength=len(counts))
        before = np.cumsum(in_block) - in_block  # samples of smaller classes in this block
        members[np.repeat(following - before, in_block) + np.arange(high - low)] = low + order
        following += in_block


def _count_classes(readers: Sequence[Reader], label: str) -> int:
    """Return the number of classes, after checking that `label` has one class per sample."""
    classes = 0
    for reader in readers:
        field = reader.manifest.fields.get(label)
        if field is None or field.classes is None or field.shape:
            raise DataError(
                f"data.balance needs a field with one class per sample, but {label!r} is not such "
                "a field",
                where=str(reader.folder),
                setting="data.balance",
                file=reader.folder,
                column=label,
                remedy='set data.label to such a field, or data.balance = "none"',
            )
        classes = max(classes, field.classes)
    return classes


def read_label_range(
    readers: Sequence[Reader], label: str, share: Range, classes: int = 0
) -> Iterator[tuple[int, NDArray[Any]]]:
    """Read and validate the labels of the (start, stop) sample range `share`, in chunks.

    Args:
        classes: The number of classes; 0 skips the validation.

    Yields:
        The index of a chunk's first sample, and the chunk's labels.
    """
    starts = [0, *accumulate(map(len, readers))]
    for index, low, high in overlaps(starts, *share):
        with readers[index].reopen([label]) as reader:
            for first, last in _blocks(low, high):
                values = reader.read([(first, last)])[label]
                if classes and (bad := (values < 0) | (values >= classes)).any():
                    row = int(np.argmax(bad))
                    file, number = reader.locate(first + row)
                    raise DataError(
                        f"sample {number} has {label!r} = {values[row]}, but labels must lie in "
                        f"[0, {classes})",
                        file=file,
                        column=label,
                        remedy=CORRECT_SOURCE,
                    )
                yield starts[index] + first, values


Balance = Literal["none", "classes", "sqrt"]
# An epoch above both this multiple of the dataset size and this absolute size must be a mistake
MAX_TIMES, MANY = 1000, 1 << 27
INDEX_BYTES = 64  # sampler memory per sample; used for custom datasets, whose size is unknown
LABEL_BYTES = 64 << 20  # in memory at a time


def open_training(
    folders: Sequence[str],
    *,
    context: Context,
    driver: str,
    verify: bool,
    verification: ChecksumPolicy | None = None,
    signed: bool = False,
    align: Callable[[list[Reader]], list[Reader]] = list,
) -> Reader | Mixture:
    """Open one or several datasets for training. Collective.

    Args:
        signed: Whether signatures are required; see `Reader`.
        align: Gives the datasets one order of coordinates, before they are mixed.

    Raises:
        DataError: On every rank, if a dataset is unusable or the datasets do not match.
    """
    readers = [
        Reader(
            folder,
            comm=context,
            driver=driver,
            verify=verify,
            verification=verification,
            signed=signed,
        )
        for folder in folders
    ]
    for reader in readers:
        if names := [name for name, field in reader.fields.items() if _lacks_statistics(field)]:
            complete_labels(reader, names, context)
    readers = align(readers)
    if len(readers) == 1:
        return readers[0]
    with context.fail_together("mixing the datasets"):
        units: dict[str, str] = {}
        for reader in readers:
            stated = list_units(reader.manifest.plan)
            check_units(stated, units, str(reader.folder), "an earlier dataset")
            units = stated | units
        return Mixture(readers)


def _lacks_statistics(field: Field) -> bool:
    """Return whether the field is a continuous label without statistics."""
    is_real = field.role == "label" and field.dtype.startswith("float")
    return is_real and field.statistics is None and not (field.ragged or has_overflowed(field))


@dataclass(frozen=True)
class Draw:
    """How the samples of an epoch are drawn: dataset weights, class balancing and epoch length.

    Attributes:
        weights: Sampling weight of each dataset; None weights them by size.
        balance: "classes" draws all classes equally often; "sqrt" in proportion to the square root
            of their size.
        epoch_samples: Number of samples per epoch; None for the dataset size.
        label: Name of the field with the classes.
    """

    weights: tuple[float, ...] | None = None
    balance: Balance = "none"
    epoch_samples: int | None = None
    label: str | None = None

    def strata(self, reader: Reader | Mixture, context: Context | None = None) -> Strata:
        """Return the datasets or classes to draw from. Collective if `context` is given.

        Raises:
            DataError: A dataset or a class has no sample, or `sort_by_class` raises it.
        """
        readers = reader.readers if isinstance(reader, Mixture) else (reader,)
        sizes, members = np.array([len(reader) for reader in readers]), None
        if (dataset := getattr(reader, "dataset", None)) is not None and context is not None:
            sizes, members = self._group_custom(dataset, context)
            readers *= len(sizes)
        elif self.balance != "none":
            members = sort_by_class(readers, self.label, context, apart=self.weights is not None)
        with together(context, "dividing the epochs"):
            return self._strata(readers, sizes, members)

    def _group_custom(
        self, dataset: CustomDataset, context: Context
    ) -> tuple[Indices, ClassMembers | None]:
        """Return the sizes of a custom dataset's weighted parts, and their classes. Collective."""
        from mpidl.data.loading.custom_strata import find_part_sizes, read_custom_classes

        with context.fail_together("dividing the epochs"):
            sizes = find_part_sizes(dataset, len(self.weights or [1]))
        if self.balance == "none" or not context.is_connected:
            return sizes, None
        classes = read_custom_classes(dataset, self.label, context)
        width = int(classes.max()) + 1
        groups = np.repeat(np.arange(len(sizes)), sizes) * width + classes
        counts = np.bincount(groups, minlength=len(sizes) * width).reshape(-1, width)
        return sizes, ClassMembers(counts, np.argsort(groups, kind="stable"))

    def _strata(
        self, readers: Sequence[Reader], sizes: Indices, members: ClassMembers | None
    ) -> Strata:
        """Return the sets of samples to draw from, split by dataset and by class as required."""
        samples = int(sizes.sum())
        total = self.epoch_samples or samples
        if total > max(MAX_TIMES * samples, MANY):
            raise ConfigError(
                f"data.epoch_samples is {total:,}, which is far too long an epoch for a dataset "
                f"of {samples:,} samples",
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
                raise _no_samples_error(
                    "the dataset has no sample", reader, "data.train", "remove it from data.train"
                )
        if members is None:
            return Strata(shares, sizes)
        draws = [
            self._draws(int(share), counts, reader)
            for reader, share, counts in zip(readers, shares, members.counts, strict=False)
        ]
        return Strata(np.concatenate(draws), members.counts.reshape(-1), members.members)

    def _draws(self, share: int, counts: Counts, reader: Reader) -> Indices:
        """Split `share` draws among the classes, given each class's sample count in `counts`."""
        # A custom dataset declares no classes, so its parts may have different ones.
        if share and not counts.all() and reader.manifest.shards:
            names = reader.manifest.fields[str(self.label)].class_names or ()
            missing = int(np.argmin(counts))
            known = f" ({names[missing]})" if missing < len(names) else ""
            what = f"class {missing}{known} of {self.label!r} has no sample"
            raise _no_samples_error(what, reader, "data.balance", 'set data.balance = "none"')
        power = 0.5 if self.balance == "sqrt" else 0.0
        return apportion(share, np.where(counts > 0, counts**power, not share))


def _no_samples_error(what: str, reader: Reader, setting: str, change: str) -> DataError:
    return DataError(
        f"{what}, so no training samples can be drawn from it",
        where=str(reader.folder),
        setting=setting,
        file=reader.folder,
        remedy=f"add samples, or {change}",
    )


class WindowSize(NamedTuple):
    """The settings that determine how many steps' samples are read and shuffled together.

    Attributes:
        window_bytes: Approximate memory budget, summed over all ranks.
        read_bytes: Target size of each read from a file. More than `window_bytes` may be loaded to
            reach it. 0 disables this.
    """

    window_bytes: int
    read_bytes: int = 0

    def steps(
        self, reader: Reader | Mixture, epoch_samples: int, global_batch: int, *, pairs: bool
    ) -> int | None:
        """Return how many steps' samples are loaded at once; None if the whole dataset fits."""
        size = reader.manifest.sample_bytes or INDEX_BYTES
        if window_steps(len(reader), global_batch, size, self.window_bytes) is None:
            return None
        samples = max(epoch_samples, len(reader))
        steps = window_steps(samples, global_batch, size, self.window_bytes) or 1
        if not (self.read_bytes and reader.manifest.shards):  # a custom dataset has no shards
            return steps
        return max(steps, 1 + pairs, grown_steps(len(reader), global_batch, size, self.read_bytes))


def has_grown(sampler: LaneSampler, reader: Reader | Mixture, window_bytes: int) -> bool:
    """Return whether the sampler loads more steps at once than the budget `window_bytes` allows."""
    fixed = WindowSize(window_bytes)
    return sampler.window != fixed.steps(reader, sampler.samples, sampler.global_batch, pairs=False)


def read_memory_limit(root: Path = Path("/")) -> int:
    """Return the node's memory in bytes, or the limit of this process's cgroups if it is lower."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    files = {"": ("", "memory.max"), "memory": ("memory", "memory.limit_in_bytes")}  # v2, v1
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controller, name = line.split(":", 2)
            group = Path(name.lstrip("/"))
            for folder in (group, *group.parents) if controller in files else ():
                mount, file = files[controller]
                with suppress(OSError, ValueError):  # "max" means no limit
                    limits.append(int((root / "sys/fs/cgroup" / mount / folder / file).read_text()))
    return min(limits)


def _read_kibibytes(file: str, key: str) -> int:
    return int(Path(file).read_text().partition(f"{key}:")[2].split()[0]) << 10


def free_host_memory(local_ranks: int) -> int:
    """Estimate the bytes that this node's ranks may still allocate; 0 if that is unknown."""
    try:
        used = local_ranks * _read_kibibytes("/proc/self/status", "VmRSS")
        return min(_read_kibibytes("/proc/meminfo", "MemAvailable"), read_memory_limit() - used)
    except (OSError, LookupError, ValueError):
        return 0


def choose_window(sampler: LaneSampler, reader: Reader | Mixture) -> None:
    """Give a sampler the window that the default settings of a run would give it.

    Raises:
        ConfigError: That window would need too much of the node's memory.
    """
    size = WindowSize(WINDOW_BYTES, READ_BYTES)
    steps = size.steps(reader, sampler.samples, sampler.global_batch, pairs=sampler.pairs)
    sampler._set_window(steps)
    if sampler.window and has_grown(sampler, reader, WINDOW_BYTES):
        try:
            check_window_memory(sampler, reader.manifest.sample_bytes, launcher.local_size())
        except ConfigError as error:
            remedy = "pass a smaller window= to LaneSampler, or use more nodes"
            raise ConfigError(error.what, option="window", remedy=remedy) from None


def check_window_memory(sampler: LaneSampler, sample_bytes: int, local_ranks: int) -> None:
    """Raise a `ConfigError` if the samples that a node's ranks load exceed half of its memory."""
    needed = WINDOWS_HELD * sampler.depth * len(sampler.lanes) * sample_bytes * local_ranks
    limit = read_memory_limit()
    if needed > limit // 2:
        raise ConfigError(
            f"reading the samples of {sampler.depth} steps at once needs {needed / 2**30:.1f} GiB, "
            f"more than half of the job's {limit / 2**30:.1f} GiB of memory on this node",
            setting="data.read_bytes",
            remedy="set data.read_bytes = 0 to stay within data.window_bytes, or use more nodes",
        )


def build_sampler(
    reader: Reader | Mixture,
    strata: Strata,
    *,
    global_batch: int,
    ranks: tuple[int, int],
    seed: int,
    shuffle: bool,
    window_bytes: int | WindowSize,
    pairs: bool = False,
) -> LaneSampler:
    """Return the sampler of the training data. For most arguments, see `LaneSampler`.

    Args:
        ranks: This rank and the number of participating ranks.
        window_bytes: Limits how many steps' samples are loaded at once. An integer is a memory
            budget in bytes.
    """
    samples = strata.epoch_samples
    size = WindowSize(window_bytes) if isinstance(window_bytes, int) else window_bytes
    return LaneSampler(
        samples,
        global_batch,
        *ranks,
        seed=seed,
        shuffle=shuffle,
        window=size.steps(reader, samples, global_batch, pairs=pairs),
        strata=None if strata.is_plain else strata,
        pairs=pairs,
    )


def complete_labels(reader: Reader, names: list[str], context: Context) -> None:
    """Compute the statistics of the continuous labels `names`, which a dataset lacks. Collective.

    Regression needs them to normalize its targets. Rank 0 computes the statistics, so that they do
    not depend on the number of ranks.
    """
    computed = context.on_root(
        lambda: _label_statistics(reader, names),
        f"reading the labels of {reader.folder}",
        list[Statistics],
    )
    completed = {
        name: replace(reader.manifest.fields[name], statistics=statistics)
        for name, statistics in zip(names, computed, strict=True)
    }
    reader.manifest = replace(reader.manifest, fields=reader.manifest.fields | completed)
    reader.fields |= {name: completed[name] for name in names if name in reader.fields}


def _label_statistics(reader: Reader, names: list[str]) -> list[Statistics]:
    fields = {name: reader.manifest.fields[name] for name in names}
    moments = {name: Moments.empty(channels_of(field.shape) or 1) for name, field in fields.items()}
    step = max(1, LABEL_BYTES // sum(field.sample_bytes for field in fields.values()))
    with reader.reopen(names) as labels:
        for start in range(0, len(labels), step):
            for name, array in labels.read([(start, min(start + step, len(labels)))]).items():
                moments[name].add(array)
    return [statistics_of([moments[name]], fields[name].shape) for name in names]
