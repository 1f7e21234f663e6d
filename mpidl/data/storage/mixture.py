"""Concatenates several datasets behind the interface of one `Reader`."""

from __future__ import annotations

from bisect import bisect_right
from collections import ChainMap
from collections.abc import Mapping, Sequence
from itertools import accumulate, combinations
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from mpidl.data.schema.field import Arrays, Field, Gaps, Part, Statistics, refuse_other
from mpidl.data.schema.manifest import NAME, Manifest, new_manifest
from mpidl.data.schema.missing import stand_ins
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sentinels import pool_findings
from mpidl.data.storage.arrays.results import with_ragged
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError


class Mixture:
    """The concatenation of several datasets, with the interface of a `Reader`.

    As thread-safe as a `Reader`: reading changes no state of the mixture itself.

    Args:
        readers: At least one open reader. Closing the mixture closes them.

    Attributes:
        manifest: The combined manifest, with pooled statistics and all shards.

    Raises:
        DataError: The fields of the datasets do not match.
    """

    def __init__(self, readers: Sequence[Reader]) -> None:
        self.readers = tuple(readers)
        self.starts = [0, *accumulate(len(reader) for reader in readers)]
        folders = [str(reader.folder) for reader in readers]
        self.manifest = pool(folders, [reader.manifest for reader in readers])
        for reader in readers:
            if reader.fields.keys() - self.manifest.fields.keys():
                reader.select([name for name in reader.fields if name in self.manifest.fields])
        self.fields: dict[str, Field] = {
            name: self.manifest.fields[name] for name in readers[0].fields
        }
        self.driver = next((r.driver for r in readers if r.uses_mpi), readers[0].driver)

    def __len__(self) -> int:
        return self.starts[-1]

    @property
    def uses_mpi(self) -> bool:
        return any(reader.uses_mpi for reader in self.readers)

    @property
    def verifies_on_read(self) -> bool:
        return any(reader.verifies_on_read for reader in self.readers)

    @property
    def is_cpu_bound(self) -> bool:
        return any(reader.is_cpu_bound for reader in self.readers)

    def verify_together(self, samples: Sequence[int]) -> None:
        for reader, start in zip(self.readers, self.starts, strict=False):
            reader.verify_together([sample - start for sample in samples if sample >= start])

    def select(self, names: Sequence[str]) -> None:
        for reader in self.readers:
            reader.select(names)
        self.fields = {name: field for name, field in self.fields.items() if name in names}

    def divide(self, names: Sequence[str], part: Part) -> None:
        for reader in self.readers:
            reader.divide(names, part)
        self.fields |= {name: self.readers[0].fields[name] for name in names}

    def locate(self, sample: int) -> tuple[str, int]:
        index = min(bisect_right(self.starts, sample) - 1, len(self.readers) - 1)
        return self.readers[index].locate(sample - self.starts[index])

    def read(
        self,
        pieces: Sequence[tuple[int, int]],
        memory: Arrays | None = None,
        place: Indices | None = None,
        *,
        threads: int = 1,
    ) -> Arrays:
        """Read like `Reader.read`. Collective with the driver "mpio-collective"."""
        arrays = self.readers[0].allocate(sum(stop - start for start, stop in pieces), memory)
        ragged: dict[str, list[Ragged]] = {}
        row = 0
        for reader, start in zip(self.readers, self.starts, strict=False):
            local = [
                (max(low - start, 0), min(high - start, len(reader)))
                for low, high in pieces
                if low < start + len(reader) and high > start
            ]
            count = sum(high - low for low, high in local)
            rows = slice(row, row + count)
            if place is None:
                targets = {name: array[rows] for name, array in arrays.items()}
                reader.read_into(local, targets, threads=threads)
            else:
                reader.read_into(local, arrays, place[rows], threads=threads)
            for name, parts in reader.read_ragged(local, threads=threads).items():
                ragged.setdefault(name, []).extend(parts)
            row += count
        return with_ragged(self.fields, arrays, ragged, place)

    def check_unchanged(self) -> None:
        for reader in self.readers:
            reader.check_unchanged()

    def close(self) -> None:
        """Close all readers. Collective if any of them uses mpio."""
        for reader in self.readers:
            reader.close()

    def __enter__(self) -> Mixture:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        for reader in self.readers:
            reader.__exit__(kind, error, trace)


def pool(folders: Sequence[str], manifests: Sequence[Manifest]) -> Manifest:
    """Return the combined manifest of several datasets, with statistics over all their samples.

    Raises:
        DataError: The fields of the datasets do not match.
    """
    omitted = _list_unshared_columns(manifests)
    fields = [{n: f for n, f in m.fields.items() if n not in omitted} for m in manifests]
    places = zip(folders, fields, strict=True)
    for (first, ours), (second, theirs) in combinations(places, 2):  # all pairs: units are optional
        _check_agree(ours, theirs, first, second)
    pooled = new_manifest(
        "shards",
        {name: _pooled(name, manifests) for name in fields[0]},
        tuple(shard for manifest in manifests for shard in manifest.shards),
        next((manifest.plan for manifest in manifests if manifest.plan is not None), None),
    )
    # Shards of windowed series count time steps, so the total cannot come from the shards
    return msgspec.structs.replace(
        pooled, samples=sum(m.samples for m in manifests), grids=manifests[0].grids
    )


def _list_unshared_columns(manifests: Sequence[Manifest]) -> set[str]:
    """Return the columns of `--read NAME=other` that a dataset lacks, or has in another dtype."""
    plans = [manifest.plan for manifest in manifests if manifest.plan is not None]
    kept = {name for plan in plans for name, column in plan.columns.items() if column.kept}
    unshared = set()
    for name in kept:
        dtypes = {m.fields[name].dtype if name in m.fields else None for m in manifests}
        if len(dtypes) > 1:
            unshared.add(name)
    return unshared


def _check_agree(
    ours: Mapping[str, Field], theirs: Mapping[str, Field], first: str, folder: str
) -> None:
    """Check that the fields of two datasets match; `first` and `folder` are their paths."""
    for name in {**ours, **theirs}:
        if name not in ours or name not in theirs:
            lacking, having = (folder, first) if name in ours else (first, folder)
            raise _disagree(lacking, name, f"has no field {name!r}, which {having} has")
        # Class counts may differ: a dataset without samples of the highest class counts fewer
        counted = all(_has_unnamed_classes(fields[name]) for fields in (ours, theirs))
        same = ["dtype", "axes", "row_shape" if ours[name].ragged else "shape", "role"]
        same += ["class_names"] + ["classes"] * (not counted)
        same += ["encoded"] * ("text" in (ours[name].encoded, theirs[name].encoded))
        same += ["fill"] * bool(ours[name].instead and theirs[name].instead)
        for attribute in same:
            expected, actual = getattr(ours[name], attribute), getattr(theirs[name], attribute)
            if expected != actual:
                attribute = "variable axes" if attribute == "axes" else attribute
                what = f"field {name!r} has {attribute} {actual} here, but {expected} in {first}"
                raise _disagree(folder, name, what)
        refuse_other(name, theirs[name], ours[name], str(Path(folder) / NAME), first)


def _has_unnamed_classes(field: Field) -> bool:
    """Return whether the field is a class label whose classes have indices but no names."""
    return field.role == "label" and field.classes is not None and field.class_names is None


def _disagree(folder: str, name: str, what: str) -> DataError:
    return DataError(
        what,
        file=Path(folder) / NAME,
        column=name,
        remedy="shard its files again with --like DATA, or remove it from data.train",
    )


def _pooled(name: str, manifests: Sequence[Manifest]) -> Field:
    """Return the combined `Field` that describes the field `name` in all of the datasets."""
    fields = [manifest.fields[name] for manifest in manifests]
    extents = [field.extent for field in fields if field.extent is not None]
    classes = max((field.classes for field in fields if field.classes), default=None)
    nowhere = set.intersection(
        *({*field.absent, *range(field.classes or 0, classes or 0)} for field in fields)
    )
    references = [field.reference for field in fields if field.reference is not None]
    statistics = _pooled_statistics(name, manifests)
    lacking = [field for field in fields if field.instead]
    means = stand_ins(fields[0], statistics) if lacking and statistics else ()
    samples = [manifest.samples for manifest in manifests]
    return replace(
        pool_findings(fields[0], fields),
        shape=tuple(map(max, zip(*(field.shape for field in fields), strict=True))),
        ragged=max((field.ragged for field in fields), key=lambda r: r.mean_rows if r else 0),
        encoded=fields[0].encoded if all(field.encoded for field in fields) else msgspec.UNSET,
        classes=classes,
        statistics=statistics,
        by_level=msgspec.UNSET,  # a run pools those of the readers
        missing=means if fields[0].role == "feature" else (),
        fill=lacking[0].fill if lacking else None,
        present=float(np.average([field.present for field in fields], weights=samples)),
        units=next((field.units for field in fields if field.units), None),
        reference=dict(ChainMap(*references)) if references else None,
        extent=(min(e[0] for e in extents), max(e[1] for e in extents)) if extents else None,
        absent=tuple(sorted(nowhere)),
        gaps=_pooled_gaps(fields),
    )


def _pooled_gaps(fields: Sequence[Field]) -> Gaps | None:
    all_gaps = [field.gaps for field in fields if field.gaps is not None]
    if not all_gaps:
        return None
    first = next((gaps for gaps in all_gaps if gaps.samples), all_gaps[0])
    samples, filled = (
        sum(getattr(gaps, key) for gaps in all_gaps) for key in ("samples", "filled")
    )
    return replace(first, samples=samples, filled=filled)


def _pooled_statistics(name: str, manifests: Sequence[Manifest]) -> Statistics | None:
    """Return a field's statistics over all datasets, or None if a dataset has no statistics."""
    known = [manifest.fields[name].statistics for manifest in manifests]
    statistics = [s for s in known if s is not None]
    total = sum(manifest.samples for manifest in manifests)
    if len(statistics) < len(known) or not total:
        return None
    shares = np.array([manifest.samples / total for manifest in manifests])
    # Shape (datasets, 1 + channels): overall first, then per channel. Time series from older
    # releases have no channel statistics.
    width = min(len(s.channel_means) for s in statistics)
    means = np.array([(s.mean, *s.channel_means[:width]) for s in statistics])
    stds = np.array([(s.std, *s.channel_stds[:width]) for s in statistics])
    mean = shares @ means
    std = np.sqrt(shares @ (stds**2 + (means - mean) ** 2))
    return Statistics.with_checksum(
        float(mean[0]), float(std[0]), tuple(mean[1:].tolist()), tuple(std[1:].tolist())
    )
