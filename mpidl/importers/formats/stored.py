"""Opens datasets of mpidl as a source, so that they can be joined, split or cut into windows.

A manifest has the roles, axes and units of the fields, so nothing is guessed or converted.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
from msgspec import UNSET, structs

from mpidl.data.schema.description import FieldSlice, SampleBlocks
from mpidl.data.schema.field import Field, FieldMetadata, is_cut
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.schema.manifest import holds_dataset
from mpidl.data.schema.plan import OPEN, Role, SeriesPlan
from mpidl.data.sources.channels import channels_last
from mpidl.data.sources.layout.cf_times import calendar_of, to_seconds
from mpidl.data.sources.layout.places import SourcePlaces
from mpidl.data.sources.source import NO_ROLES, Channels, Roles, Source, name_files
from mpidl.data.storage.reader import Reader
from mpidl.data.storage.shard_file import ShardFile
from mpidl.data.storage.verification import ChecksumPolicy
from mpidl.errors import DataError
from mpidl.importers.common.aligning import align_and_pick
from mpidl.importers.common.labels import real_labels, without_missing
from mpidl.importers.common.series.windows import find_past_fields, with_past_fields
from mpidl.importers.formats.joined import JoinedDatasets, require_equal_datasets
from mpidl.importers.formats.roles import (
    check_plan_applies,
    check_roles,
    note_absent_drops,
    user_roles,
    with_named_roles,
    with_user_plan,
)
from mpidl.storage import site_security


class _IndexedReader(Reader):
    """Leaves the checksums to `mpidl index`, which only warns of a mismatch."""

    def _check_shards(
        self, stored: bytes, verify: bool, verification: ChecksumPolicy | None
    ) -> None:
        """Check nothing."""

    def _open_shard(self, index: int) -> ShardFile:
        """Let HDF5 locate the arrays if it can, because an edit outdates the shard's index."""
        shard = structs.replace(self.manifest.shards[index], index=UNSET)
        with suppress(DataError), ExitStack() as on_error:
            file = ShardFile(self.path(index), shard, self._view.stored, self._cache.memory)
            on_error.callback(file.close)
            file.prepare(self._view.stored)
            on_error.pop_all()
            return file
        return super()._open_shard(index)


def _open_readers(paths: Sequence[Path], *, by_position: bool, in_place: bool) -> list[Reader]:
    readers: dict[Path, Reader] = {}
    # Each rank opens all folders, so their blocks are verified only when they are read.
    verification = ChecksumPolicy(min_bytes=0) if len(paths) > 1 else None
    kind = _IndexedReader if in_place and not site_security().require_signatures else Reader
    for folder in paths:
        if not holds_dataset(folder):
            what = f"is no dataset, unlike {next(filter(holds_dataset, paths))}"
            remedy = "leave it out; if its job has ended before the first commit, run that again"
            raise DataError(what, file=folder, remedy=remedy)
        if (resolved := folder.resolve()) in readers:
            what = f"is the same dataset as {readers[resolved].folder}"
            raise DataError(what, file=folder, remedy="name each folder once")
        reader = readers[resolved] = kind(folder, verification=verification)
        fields = reader.fields.values()
        if reader.manifest.in_place or any(field.ragged or is_cut(field) for field in fields):
            what = "a dataset with windows, ragged fields or files in place cannot be a source"
            raise DataError(what, file=folder, remedy="name the original files instead")
        if len(readers) > 1:
            require_equal_datasets(next(iter(readers.values())), reader, by_position=by_position)
    return list(readers.values())


def _with_series_by_folder(source: Source) -> Source:
    """Return the source with a plan under which no window spans two datasets."""
    plan = source.plan or OPEN
    series = plan.series or SeriesPlan()
    by = tuple(dict.fromkeys(("file", *series.by)))
    return replace(source, plan=structs.replace(plan, series=structs.replace(series, by=by)))


def open_stored_dataset(paths: Sequence[Path], roles: Roles, channels: Channels | None) -> Source:
    """Return the samples of datasets, with the roles and selections that the user has given."""
    reader, *others = _open_readers(paths, by_position=roles.by_position, in_place=roles.in_place)
    folder = paths[0]
    where = name_files(paths)
    roles = replace(roles, labels=(*roles.labels, *user_roles(roles.plan, "label")))
    check_roles(roles, where)
    for name in {*roles.features, *roles.labels} - reader.fields.keys():
        what = f"has no field {name!r}, only {', '.join(reader.fields)}"
        raise DataError(what, file=folder, column=name, remedy="name one of these")
    source = with_named_roles(describe_stored(reader, roles, others), Roles(plan=roles.plan), where)
    source = with_user_plan(real_labels(source, roles.plan, where), roles.plan)
    source = source.with_notes(note_absent_drops(roles, reader.fields.__contains__))
    if others and roles.plan.series:
        source = _with_series_by_folder(source)
    if not roles.in_place:
        source = without_missing(source, roles.plan)
    elif roles.plan.missing or any(array.missing for array in roles.plan.arrays.values()):
        what = "cannot apply to a dataset that stays in place"
        raise DataError(what, option="--missing-value", remedy="use 'mpidl shard'")
    named = [name for name, array in roles.plan.arrays.items() if array.axes and not array.why]
    if channels or roles.plan.axes or named:
        source = _with_new_axes(source, roles, channels, where)
    source = align_and_pick(
        source, roles.plan, where, by_position=roles.by_position, is_new=not roles.known
    )
    source = with_past_fields(source, find_past_fields(roles)[1])
    return source if roles.known else check_plan_applies(source, roles, where)


def _with_new_axes(source: Source, roles: Roles, channels: Channels | None, where: str) -> Source:
    """Apply --axes or --channels-first, which replace the stored meanings of all axes."""
    metadata = {name: known.copy() for name, known in source.metadata.items()}
    for known in metadata.values():
        known.pop("axis_names", None)
    plan = source.plan or OPEN
    arrays = {name: structs.replace(array, axes=()) for name, array in plan.arrays.items()}
    source = replace(source, metadata=metadata, plan=structs.replace(plan, arrays=arrays))
    return channels_last(source, channels, where, roles.plan, in_place=roles.in_place)


def describe_stored(
    reader: Reader, roles: Roles = NO_ROLES, others: Sequence[Reader] = ()
) -> Source:
    """Return a source over the dense fields of a dataset in shards, followed by `others`."""
    manifest = reader.manifest
    fields = manifest.fields
    readers = [reader, *others]
    joined = JoinedDatasets(readers)
    paths = [part.path(index) for part in readers for index in range(len(part.manifest.shards))]
    sizes = [shard.samples for part in readers for shard in part.manifest.shards]
    blocks = SampleBlocks.of(paths, sizes)
    metadata = {}
    for name, field in fields.items():
        metadata[name] = known = _list_metadata(field, _choose_role(name, field, roles))
        known["slice"] = FieldSlice(manifest.shards[0].dataset(name), field.dtype)
        known["blocks"] = blocks
        if grid := (manifest.grids or NO_GRIDS).fields.get(name):
            known["grid"] = grid

    def read_field(name: str, start: int, stop: int) -> np.ndarray:
        return np.asarray(joined.read(start, stop, [name])[name])

    @cache
    def read_column(name: str) -> np.ndarray:
        if fields[name].shape not in ((), (1,)):
            raise KeyError(name)
        return read_field(name, 0, joined.samples).ravel()

    ids = [name for name, field in fields.items() if field.role == "other" and not field.shape]
    dates = [name for name in ids if calendar_of({"units": fields[name].units or ""})][:1]
    series = None
    clock = dates or [name for name in ids if name == "time"]
    if dates or (clock and roles.plan.series):
        series = SeriesPlan(order=tuple(clock), why=f"{clock[0]} is the time of each sample")
        ids.remove(clock[0])
    # One block per dataset, since the borders between shards say nothing about the samples.
    whole = SampleBlocks.of([part.folder for part in readers], list(map(len, readers)))
    return Source(
        joined.samples,
        joined.read,
        metadata,
        missing=roles.missing
        or any(f.instead for part in readers for f in part.manifest.fields.values()),
        column=read_field,
        values=lambda name: to_seconds(read_column(name), fields[name].units or "", ""),
        plan=structs.replace(manifest.plan or OPEN, series=series),
        places=SourcePlaces(
            whole, column=read_column, ids=tuple(ids), calendar="standard" if dates else ""
        ),
    )


def _choose_role(name: str, field: Field, roles: Roles) -> Role:
    """Return the stored role, unless the user names this field or the fields of that role."""
    if name in roles.labels:
        return "label"
    if name in roles.features:
        return "feature"
    named = roles.labels if field.role == "label" else roles.features
    return "other" if named else field.role


def _list_metadata(field: Field, role: Role) -> FieldMetadata:
    known = FieldMetadata(
        role=role,
        units=field.units,
        reference=field.reference or {},
        columns=field.columns,
        fill=field.fill,
        axis_names=field.axis_names or (),
    )
    if role == field.role == "feature":
        known["classes"] = field.classes  # of tokens
    if role == field.role:
        known["class_names"] = field.class_names
    if field.encoded:
        known["encoded"] = field.encoded
    return known
