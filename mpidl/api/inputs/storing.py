"""Stores the samples of `fit` as a dataset on disk, for resumed runs and other commands.

The folder is named after a hash of the samples, so identical samples are stored only once. The
ranks may all pass the same samples, or each pass a different partition.
"""

from __future__ import annotations

import hashlib
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, Literal

import numpy as np

from mpidl.api.inputs.labels import LABEL, Coding
from mpidl.api.inputs.samples import Known, Pair, SampleOptions, read_samples
from mpidl.assembly.datasets import DatasetObject
from mpidl.comm.context import Context
from mpidl.data.prepare.writer import WriteOptions, write_parts
from mpidl.data.schema.field import Arrays, FieldMetadata, check_field_units, to_storable
from mpidl.data.schema.manifest import NAME, Manifest
from mpidl.data.schema.plan import PRECISION
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.selection import subset
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.importers.planning.split import by_class, divide
from mpidl.storage import choose_protection, current_operation
from mpidl.task import TASKS

Partitioned = Literal["no", "yes", "maybe"]
PIECE = 32 << 20  # bytes that are read at a time


def hash_samples(source: Source) -> str:
    """Return the SHA-256 of all samples, including field names and dtypes."""
    first, known = source.read(0, min(1, source.samples)), source.metadata.items()
    step = max(1, PIECE // max(1, sum(array.nbytes for array in first.values())))
    kinds = [(name, array.dtype.str, array.shape[1:]) for name, array in first.items()]
    columns = {name: metadata["columns"] for name, metadata in known if metadata.get("columns")}
    references = {
        name: metadata["reference"] for name, metadata in known if metadata.get("reference")
    }
    described = source.class_names, columns, references  # must not change: it names folders
    digest = hashlib.sha256(repr((kinds, source.samples, *described)).encode())
    if source.plan and source.plan.from_xarray:
        digest.update(repr([source.grid(name) for name in first]).encode())
    for start in range(0, source.samples, step):
        for array in source.read(start, min(start + step, source.samples)).values():
            digest.update(np.ascontiguousarray(to_storable(array)).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


def compare_samples(
    local: str, samples: int, mode: Partitioned, context: Context
) -> tuple[str, bool]:
    """Determine whether the ranks have identical samples or distinct partitions. Collective.

    Args:
        local: Hash of this rank's samples.
        mode: Whether partitions are expected.

    Returns:
        A hash of all samples, and whether they are partitioned.

    Raises:
        DataError: Two partitions are identical, or the samples differ unexpectedly.
    """
    gathered = context.allgather_object((local, samples), tuple[str, int])
    digests = {rank: digest for rank, (digest, count) in enumerate(gathered) if count}
    if not digests:
        raise DataError(
            "there are no samples", where="x", remedy="give at least one sample", agreed=True
        )
    if context.size == 1:
        return local, False
    identical = len(set(digests.values())) == 1 and len(digests) == context.size
    if identical and mode != "yes":
        return local, False
    if mode == "no" and len(digests) > 1:
        raise _different_samples(digests, gathered)
    first: dict[str, int] = {}
    for rank, digest in digests.items():
        if digest in first:
            raise DataError(
                f"ranks {first[digest]} and {rank} have the same samples, which would count twice",
                where="x",
                remedy="give each rank its own part, as x[rank::size]; or give all ranks all "
                "samples, without partitioned=True",
                agreed=True,
            )
        first[digest] = rank
    return hashlib.sha256("".join(digests.values()).encode()).hexdigest(), True


def _different_samples(digests: dict[int, str], gathered: Sequence[tuple[str, int]]) -> DataError:
    first = min(digests)
    other = next(rank for rank, digest in digests.items() if digest != digests[first])
    return DataError(
        f"ranks {first} and {other} have different samples ({gathered[first][1]:,} and "
        f"{gathered[other][1]:,})",
        where="x",
        remedy="if each rank has its own part of the data, add partitioned=True; otherwise "
        "make the samples identical on all ranks: use the same files and the same seed",
        agreed=True,
    )


def join_parts(source: Source, context: Context) -> Source:
    """Present the samples of all ranks as one `Source`. Collective.

    No samples are sent: each rank can read only its own index range, and sample 0.

    Raises:
        DataError: The ranks have different columns.
    """
    counts = context.allgather_object(source.samples, int)
    columns = context.allgather_object(
        {name: field.columns for name, field in source.fields.items()}, dict[str, tuple[str, ...]]
    )
    bounds = (0, *accumulate(counts))
    start = bounds[context.rank]
    full = [rank for rank, count in enumerate(counts) if count]
    holder = full[0]
    _check_columns(columns, full)
    first, metadata = context.bcast_object(
        (
            {name: to_storable(array) for name, array in source.read(0, 1).items()},
            dict(source.metadata),
        ),
        tuple[dict[str, np.ndarray], dict[str, FieldMetadata]],
        root=holder,
    )

    def read(low: int, high: int) -> Arrays:
        if high <= 1 and context.rank != holder:  # every rank can read sample 0, for its shape
            return {name: array[low:high] for name, array in first.items()}
        return source.read(low - start, high - start)

    return replace(
        source,
        samples=bounds[-1],
        read=read,
        numbers=None,
        bounds=bounds,
        metadata=metadata,
    )


def _check_columns(columns: Sequence[dict[str, tuple[str, ...]]], full: Sequence[int]) -> None:
    for rank in full[1:]:
        for name, names in columns[full[0]].items():
            if columns[rank].get(name) != names:
                differ = sorted({*names} ^ {*columns[rank].get(name, ())}) or names
                raise DataError(
                    f"ranks {full[0]} and {rank} differ in the columns {', '.join(differ[:5])}",
                    where="x",
                    remedy="give all ranks the same columns in the same order; give string "
                    "columns a pandas categorical dtype that lists all categories",
                    agreed=True,
                )


SHARDS = 4  # minimum number of shards, so that several ranks can verify and read in parallel
TRAIN, VALIDATION, TEST = "train", "validation", "test"
UNLABELLED = [name for name in TASKS if not TASKS[name].needs_label]


@dataclass(frozen=True)
class SampleStorage:
    """Where and how samples are stored.

    Attributes:
        folder: Parent folder of the datasets.
        amend: Function that modifies each manifest before it is written.
        purpose: Extra text in the folder's hash, to distinguish variants of the same samples.
        weights: The checkpoint from which the run starts, whose training samples are not scored.
        resumed: The section [data] of the run to resume, which has made that choice already.
        is_trusted: The value of `data.trust_held_out`.
    """

    folder: Path
    amend: Callable[[Manifest], Manifest] = lambda manifest: manifest
    purpose: str = ""
    weights: Path | None = None
    resumed: Mapping[str, Any] | None = None
    is_trusted: bool = False


@dataclass(frozen=True)
class SampleFolders:
    """The stored datasets of a run.

    Attributes:
        train: Folder of the training data.
        test: Folder of the test data, if there are any.
        notes: Messages for the user about assumptions that were made.
        task: The task, if it cannot be inferred from the stored labels; else "".
        validation: Folder of the validation set, if there is one.
        rows: The indices of the training samples in x; None if the ranks have different parts.
        coding: How the labels were stored.
        source: The dataset object that training reads instead of the stored copy, if any.
    """

    train: Path
    test: Path | None
    notes: tuple[str, ...] = ()
    task: str = ""
    validation: Path | None = None
    rows: Indices | None = None
    coding: Coding | None = None
    source: DatasetObject | None = None


@dataclass(frozen=True)
class GivenSamples:
    """The training and held-out samples that were passed on this rank.

    Attributes:
        test: Test samples, or the fraction of the samples to hold out for testing.
        partitioned: Whether each rank has its own part.
        validation: Validation samples, or the fraction of the samples to hold out for validation.
    """

    train: Pair
    test: Pair | float
    partitioned: Partitioned
    validation: Pair | float = 0.0


def store_samples(
    given: GivenSamples, wish: SampleOptions, storage: SampleStorage, context: Context
) -> SampleFolders:
    """Store the samples, unless identical samples are already stored. Collective.

    Raises:
        DataError: The samples are unsuitable for training, or inconsistent between ranks.
    """
    read = wish.reader or read_samples
    source, coding = read(given.train, wish, context)
    digest, apart = _compare(source, given.partitioned, context)
    _check_label(source, wish, context)
    notes = [*source.notes, coding.note] if coding.note else [*source.notes]
    if wish.task == "language_model" and given.train.y is not None:
        notes.append("y is not used: a language model predicts each token of x from those before")
    held_out = {VALIDATION: given.validation, TEST: given.test}
    shares = {split: share for split, share in held_out.items() if isinstance(share, float | int)}
    shares = {split: share for split, share in shares.items() if share}
    local, rows = _hold_out(source, coding, shares, context, apart=apart)
    parts = {split: join_parts(part, context) if apart else part for split, part in local.items()}
    for split in shares:
        if split not in parts:
            notes.append(f"too few samples for a {split} part: all are trained on")
    tables = [f for f in source.fields.values() if f.columns and f.role != "label"]
    precision = {PRECISION: "float64"} if tables and tables[0].dtype == "float64" else {}
    known: Known = {name: precision for f in tables[:1] for name in f.columns}
    uses_axes = bool(source.plan and source.plan.from_xarray)
    label_names = next((label.columns for label in source.labels.values()), ())
    like_training = replace(
        wish, coding=coding, known=known or None, uses_axes=uses_axes, label_names=label_names
    )
    for split, samples in held_out.items():
        if isinstance(samples, Pair):
            other, _ = read(samples, like_training, context)
            with context.fail_together(f"checking the {split} samples"):
                _check_width(source, other, split)
                check_field_units(other.fields, source.fields, split, "x")
            digest += _compare(other, given.partitioned, context)[0]
            parts[split] = join_parts(other, context) if apart else other
    test, validation = ("" if isinstance(s, Pair) else s for s in (given.test, given.validation))
    about = digest, test, wish.missing, storage.purpose, *([validation] if given.validation else [])
    name = hashlib.sha256(repr(about).encode()).hexdigest()[:12]
    folder = _write(parts, name, storage, context, notes)
    folders: dict[str, Path | None] = {split: folder / split for split in parts}
    for split in filter(local.__contains__, shares):
        folders[split] = _drop_seen(folder / split, local[split], storage, context, notes, apart)
    described = tuple(notes), coding.task, folders.get(VALIDATION), rows, coding
    return SampleFolders(folder / TRAIN, folders.get(TEST), *described)


def _drop_seen(
    stored: Path,
    local: Source,
    storage: SampleStorage,
    context: Context,
    notes: list[str],
    apart: bool,
) -> Path | None:
    """Return a held-out dataset without the samples that the model has seen. Collective."""
    if storage.weights is None:
        return stored
    chosen = storage.resumed or {}
    if Path(str(chosen.get(TRAIN))).parent.name == stored.parent.name:
        paths = [Path(chosen.get(split) or "") for split in (VALIDATION, TEST)]  # roles may differ
        if not (used := [path for path in paths if path.name == stored.name]):
            return None
        kept = storage.folder / used[0].parent.name / stored.name
        if context.on_root(kept.is_dir, "comparing the splits", bool):
            return kept
    from mpidl.assembly.history.splits import find_seen

    compare = partial(
        find_seen, storage.weights, stored, is_trusted=storage.is_trusted or bool(chosen)
    )
    seen = context.on_root(compare, "comparing the splits", np.ndarray)
    if not seen.any():
        return stored
    notes.append(
        f"{seen.sum():,} of {len(seen):,} held-out samples are not scored, since the model was "
        "trained on them"
    )
    if seen.all():
        return None
    start = sum(context.allgather_object(local.samples, int)[: context.rank]) if apart else 0
    unseen = subset(local, np.flatnonzero(~seen[start : start + local.samples]))
    parts = {stored.name: join_parts(unseen, context) if apart else unseen}
    name = (
        f"{stored.parent.name}-{hashlib.sha256(stored.name.encode() + seen.data).hexdigest()[:6]}"
    )
    return _write(parts, name, storage, context, []) / stored.name


def _check_width(train: Source, held_out: Source, split: str) -> None:
    """Reject held-out feature vectors whose length differs from the training vectors' length."""
    if not (train.samples and held_out.samples):
        return
    for name, field in train.fields.items():
        other = held_out.fields.get(name)
        if other is not None and len(field.shape) == 1 and other.shape != field.shape:
            raise DataError(
                f"{name!r} must have the shape of the training samples, {field.shape}, but has "
                f"shape {other.shape}",
                where=split,
                column=name,
                remedy="give samples with the same columns as x",
            )


def _check_label(source: Source, wish: SampleOptions, context: Context) -> None:
    """Reject unlabeled samples if the task needs labels. Collective."""
    with context.fail_together("looking for labels"):
        needed = source.samples and not wish.tokens and wish.task not in UNLABELLED
        if needed and wish.needs_labels and not source.labels:
            others = " or ".join(f'task="{name}"' for name in UNLABELLED)
            raise DataError(
                "there are no labels",
                where="y",
                remedy=f"give y: a label for each sample, or the name of the column that has "
                f"them; {others} needs none",
            )


def _compare(source: Source, mode: Partitioned, context: Context) -> tuple[str, bool]:
    with context.fail_together("comparing the samples of the ranks"):
        digest = hash_samples(source) if source.samples else ""
    return compare_samples(digest, source.samples, mode, context)


def _hold_out(
    source: Source, coding: Coding, shares: dict[str, float], context: Context, *, apart: bool
) -> tuple[dict[str, Source], Indices | None]:
    """Split off the validation and test sets, stratified by class. Empty sets are omitted.

    If the ranks have different samples (`apart`), each rank splits its local samples.

    Returns:
        This rank's samples of each split, and `SampleFolders.rows`.
    """
    if not shares:
        rows = None if apart else np.arange(source.samples)
        return {TRAIN: source}, rows
    with context.fail_together("dividing the samples"):
        # Ignore the run's seed, so that runs are comparable and share the stored samples.
        numbers = _divide(source, coding, shares, seed=context.rank if apart else 0)
        parts = {name: subset(source, indices) for name, indices in numbers.items()}
    if not apart:
        return {name: part for name, part in parts.items() if part.samples}, numbers[TRAIN]
    sizes = {name: sum(context.allgather_object(parts[name].samples, int)) for name in parts}
    return {name: part for name, part in parts.items() if name == TRAIN or sizes[name]}, None


def _divide(
    source: Source, coding: Coding, shares: dict[str, float], seed: int
) -> dict[str, Indices]:
    """Return the sample indices of each split; those of a held-out split may be empty."""
    everything = np.arange(source.samples)
    unsplit = {TRAIN: everything} | dict.fromkeys(shares, everything[:0])
    sizes = {split: round(share * source.samples) for split, share in shares.items()}
    if not 0 < sum(sizes.values()) < source.samples:
        return unsplit
    shares = {split: share for split, share in shares.items() if sizes[split]}
    fractions = {TRAIN: 1 - sum(shares.values()), **shares}
    groups = [everything]
    if not coding.real and source.label is not None:
        name = LABEL if LABEL in source.fields else source.label
        labels = source.read_field(name, 0, source.samples)
        groups = by_class(labels) if labels.ndim == 1 else groups
    try:
        return unsplit | divide(groups, fractions, seed)
    except DataError:  # many classes of few samples
        return unsplit | divide([everything], fractions, seed)


def _write(
    parts: dict[str, Source], name: str, storage: SampleStorage, context: Context, notes: list[str]
) -> Path:
    """Write the splits unless they exist, and return their parent folder. Collective."""
    protection = choose_protection(context=context, stored=True)
    if protection:  # a content hash in the name would leak information about the samples
        name = context.on_root(lambda: secrets.token_hex(6), "naming the dataset", str)
    folder = storage.folder / name

    def is_there() -> bool:
        return all((folder / part / NAME).is_file() for part in parts)

    def sign() -> None:
        for part in parts:
            current_operation().sign(folder / part)

    if context.on_root(is_there, f"looking into {storage.folder}", bool):
        return folder
    smallest = min(part.samples for part in parts.values())
    shards = min(max(SHARDS, context.size), smallest)
    options = WriteOptions(shards, seal_for=protection, amend=storage.amend)
    try:
        write_parts(parts, folder, options, context, lambda count: None, note=notes.append)
    except DataError:
        if not context.on_root(is_there, f"looking into {storage.folder}", bool):
            raise  # else another process has stored the same samples meanwhile
    context.on_root(sign, f"signing {folder}")
    notes.append(f"the samples are stored in {os.path.relpath(folder)}, for this run and others")
    return folder
