"""Reads a stored dataset in the order of another dataset's or a model's coordinates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from mpidl.base.log import logger
from mpidl.data.schema.axes import channels_of
from mpidl.data.schema.field import (
    WHOLE,
    Arrays,
    Field,
    LevelMoments,
    Statistics,
    list_step_shapes,
)
from mpidl.data.schema.fixed_axes import list_blocked_axes, list_fixed_axes
from mpidl.data.schema.grid import FieldGrid, GridAlignment, StoredGrids
from mpidl.data.schema.grid_comparison import (
    GridComparison,
    compare_grids,
    compare_steps,
    match_axes,
)
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import stand_ins
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sentinels import pool_findings
from mpidl.data.storage.described.origins_file import find_grids
from mpidl.data.storage.reader import Reader

SETTING = "data.by_position = true"
Alignments = Mapping[str, GridAlignment]


def align_reader(
    reader: Reader,
    expected: StoredGrids | None,
    there: str,
    option: str = SETTING,
    *,
    is_fine_tuning: bool = False,
) -> Reader:
    """Return the reader or an aligned view of it, and log the warnings on rank 0.

    Args:
        there: The owner of the expected grids, for messages.
        option: What the user sets to keep the stored positions.
        is_fine_tuning: The channel axis stays in its place, and coordinates may have other values.

    Raises:
        DataError: The dataset cannot be aligned. Only rank 0 may see that.
    """
    if expected is None:
        return reader
    manifest = reader.manifest
    is_root = reader.context is None or reader.context.is_root
    if not (manifest.grids or is_root):
        return reader
    actual = find_grids(Path(reader.place), manifest)
    if not (manifest.grids or actual.coordinates):
        return reader
    if is_fine_tuning:
        pairs = ((n, grid, actual.fields.get(n, grid)) for n, grid in expected.fields.items())
        expected = expected.with_fields({n: _with_channels_of(*grids) for n, *grids in pairs})
    alignments, findings = _compare_dataset(manifest, actual, expected)
    where = str(reader.folder) if reader.copy is None else reader.place
    if is_fine_tuning and not expected.by_position:
        findings.check_order(where, there, option)
    elif not expected.by_position:
        findings.check(where, there, option, has_one_region=expected.has_one_region)
    if is_root:
        for text in findings.warnings(where, there, option):
            logger.notice(text)
    return AlignedReader(reader, alignments) if alignments else reader


def align_manifest(manifest: Manifest, expected: StoredGrids | None) -> Manifest:
    """Return the manifest that the result of `align_reader` has."""
    if not (manifest.grids and expected):
        return manifest
    return _with_alignments(manifest, _compare_dataset(manifest, manifest.grids, expected)[0])


def _with_channels_of(expected: FieldGrid, actual: FieldGrid) -> FieldGrid:
    order = list(range(len(expected.axes)))
    for axis, other in match_axes(actual, expected).items():
        if actual.axes[axis].meaning == "channel":
            order.remove(other)
            order.insert(axis, other)
    return expected.arranged(order)


def _compare_dataset(
    manifest: Manifest, actual: StoredGrids, expected: StoredGrids, blocked: Sequence[str] = ()
) -> tuple[Alignments, GridComparison]:
    findings = GridComparison(different=compare_steps(actual, expected))
    # A dataset whose manifest has no grids keeps its samples.
    aligns = bool(manifest.grids) and not any(
        manifest.fields[n].ragged for n in actual.fields if n in manifest.fields
    )
    fixed = [*blocked, *list_fixed_axes(manifest.fields, actual.fields, expected.aligned_axes)]
    alignments = {}
    for name in manifest.fields:
        if name in actual.fields and name in expected.fields:
            result = compare_grids(
                actual.fields[name], expected.fields[name], aligns=aligns, fixed=fixed
            )
            findings.include(result)
            if result.alignment:
                alignments[name] = result.alignment
    shapes = list_step_shapes(manifest.fields)
    for name, alignment in alignments.items():
        grid = actual.fields[name].arranged(alignment.order)
        if more := list_blocked_axes(grid, alignment, shapes, actual.fields):
            return _compare_dataset(manifest, actual, expected, [*blocked, *more])
    return alignments, findings


def _with_alignments(manifest: Manifest, alignments: Alignments) -> Manifest:
    assert manifest.grids
    fields = dict(manifest.fields)
    grids = dict(manifest.grids.fields)
    for name, alignment in alignments.items():
        fields[name] = _align_field(fields[name], alignment)
        grids[name] = grids[name].aligned(alignment)
    return replace(manifest, fields=fields, grids=manifest.grids.with_fields(grids))


def _align_field(stored: Field, alignment: GridAlignment) -> Field:
    """Return a field whose shape, axis names and statistics follow its values."""
    field = pool_findings(stored, [stored], by_column=False)
    field = replace(field, shape=alignment.permute(stored.shape))
    if stored.axis_names:
        field = replace(field, axis_names=alignment.permute(stored.axis_names))
    if (known := stored.statistics) is None:
        return field
    means = known.channel_means or (known.mean,)
    by_last = np.array([np.ones(len(means)), means, known.channel_stds or (known.std,)])
    by_last = alignment.apply(by_last.reshape(3, *[1] * (len(alignment.order) - 1), -1))
    choices = [by_last]
    if stored.by_level:
        choices.append(alignment.apply(stored.by_level.values))
        field = replace(field, by_level=LevelMoments.of(choices[-1]))
    elif stored.axis_names and stored.axis_names[-1] == "channel":
        field = replace(field, by_level=LevelMoments.of(by_last))
    statistics = Statistics.with_checksum(known.mean, known.std)
    for moments in choices:
        if moments[0].size == moments.shape[-1] == channels_of(field.shape):
            means, stds = map(tuple, moments[1:].reshape(2, -1).tolist())
            statistics = Statistics.with_checksum(known.mean, known.std, means, stds)
    missing = stand_ins(field, statistics) if stored.missing else ()
    return replace(field, statistics=statistics, missing=missing)


class AlignedReader(Reader):
    """A view of an open dataset that rearranges the samples of some dense fields."""

    def __init__(self, stored: Reader, alignments: Alignments) -> None:
        vars(self).update(vars(stored))
        self._unaligned = stored
        self._alignments = alignments
        self._parts = {}
        self.manifest = _with_alignments(stored.manifest, alignments)
        self.fields = {name: self.manifest.fields[name] for name in stored.fields}
        self.table = None  # a box is cut from the whole sample, since its positions are scattered

    def read_into(
        self,
        pieces: Sequence[tuple[int, int]],
        arrays: Arrays,
        place: Indices | None = None,
        *,
        threads: int = 1,
    ) -> None:
        stored = self._unaligned.allocate(sum(stop - start for start, stop in pieces))
        self._unaligned.read_into(pieces, {name: stored[name] for name in arrays}, threads=threads)
        for name, array in arrays.items():
            values = self._alignments.get(name, GridAlignment()).apply(stored[name])
            if (part := self._parts.get(name, WHOLE)) != WHOLE:
                values = np.split(values, part.total, axis=1)[part.number]
            array[slice(None) if place is None else place] = values

    def read_ragged(
        self, pieces: Sequence[tuple[int, int]], *, threads: int = 1
    ) -> dict[str, list[Ragged]]:
        return self._unaligned.read_ragged(pieces, threads=threads)

    def reopen(self, fields: Sequence[str]) -> Reader:
        return AlignedReader(self._unaligned.reopen(fields), self._alignments)

    def select(self, names: Sequence[str]) -> None:
        self._unaligned.select(names)
        super().select(names)

    def close(self) -> None:
        self._unaligned.close()
