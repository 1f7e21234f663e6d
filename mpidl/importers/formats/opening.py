"""Opens raw files as a `Source`: runs their importer, and applies the options of all formats."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from msgspec import structs

from mpidl.comm.context import Context, together
from mpidl.data.schema.field import Reference
from mpidl.data.schema.manifest import holds_dataset
from mpidl.data.schema.plan import OPEN, READ_UNDECODED, ReadingPlan
from mpidl.data.sources.channels import channels_last
from mpidl.data.sources.layout.cf_times import counts_360_day_months
from mpidl.data.sources.layout.origins import with_places
from mpidl.data.sources.selection import keeping_first
from mpidl.data.sources.source import (
    Importer,
    ReadRequest,
    Roles,
    Source,
    name_files,
)
from mpidl.errors import DataError
from mpidl.importers.common.aligning import (
    align_and_pick,
    find_moved_blocked_axes,
    find_moved_fixed_axes,
    report_joined,
)
from mpidl.importers.common.encrypted import refuse_sealed
from mpidl.importers.common.labels import real_labels
from mpidl.importers.common.series.windows import find_past_fields, with_past_fields
from mpidl.importers.formats.checks import check_source
from mpidl.importers.formats.choice import (
    are_tables,
    choose_importer,
    choose_table_importers,
    claimed_format,
    holds_named_arrays,
    list_formats,
    list_options,
)
from mpidl.importers.formats.label_files import open_with_labels
from mpidl.importers.formats.merging import group_files, merge_sources
from mpidl.importers.formats.mixed_folders import list_folder_files
from mpidl.importers.formats.roles import (
    apply_roles,
    check_plan_applies,
    check_roles,
    find_field,
    user_roles,
    with_field_names,
    with_user_plan,
)
from mpidl.importers.formats.stored import open_stored_dataset
from mpidl.importers.opener.file import FileResults, find_results
from mpidl.importers.tables.importer import TableImporter, open_apart, open_paired
from mpidl.importers.tables.source import TableFile
from mpidl.options import Section
from mpidl.storage import current_operation

_ROLE_KEYS = {field.name for field in fields(Roles)}
_REQUEST_KEYS = {"format", "channels", "aligned_axes", "context"}


def open_source(
    paths: Sequence[Path], label: str | Sequence[str] | None = None, **arguments: Any
) -> Source:
    """Call `open_request` with the result of `parse_request`."""
    return open_request(parse_request(paths, label, **arguments))


def parse_request(
    paths: Sequence[Path],
    label: str | Sequence[str] | None = None,
    *,
    features: Sequence[str] = (),
    known: Mapping[str, Reference] | None = None,
    plan: ReadingPlan = OPEN,
    real_labels: bool = False,
    **arguments: Any,
) -> ReadRequest:
    """Sort the flat options of a command or of a stored plan into a request.

    Args:
        label: Names of the label fields or columns; inferred by default.
        real_labels: See `ReadingPlan.labels`.
        arguments: Further attributes of `Roles` and of `ReadRequest`, and the format's `Options`.
    """
    labels = (label,) if isinstance(label, str) else tuple(label or ())
    if real_labels:
        plan = plan.with_words(ReadingPlan(labels="number"))
    flags = {key: arguments.pop(key) for key in arguments.keys() & _ROLE_KEYS}
    common = {key: arguments.pop(key) for key in arguments.keys() & _REQUEST_KEYS}
    roles = Roles(tuple(features), labels, known=known or {}, plan=plan, **flags)
    return ReadRequest(paths, roles, options=arguments, **common)


def open_request(request: ReadRequest) -> Source:
    """Open raw files or a folder as a `Source`. Collective if the request has a context.

    Raises:
        DataError: A file is malformed, lacks a named field, or has an ambiguous channel order.
        ConfigError: The format is unknown, or an option is invalid.
    """
    roles = request.roles
    if roles.label_files:
        with together(request.context, "pairing the files"):
            files = [*request.paths, *roles.label_files]
            is_table = not roles.in_place and are_tables(files, request.format)
        if not is_table:
            return open_with_labels(_open_side, request)
    source = _open_inputs(request)
    # Only the opened fields show along which axes the files must not be aligned.
    fixed = find_moved_fixed_axes(source, request.aligned_axes) + find_moved_blocked_axes(source)
    if fixed:
        return _open_inputs(request.with_roles(fixed_axes=(*roles.fixed_axes, *fixed)))
    return source


def _open_side(request: ReadRequest, others: Sequence[Path]) -> Source:
    """Open inputs or labels, without the options that only the other files' format has."""
    first = request.paths[0]
    with together(request.context, "pairing the files"):
        foreign = list_options(others[0]) - list_options(first)
        options = {key: value for key, value in request.options.items() if key not in foreign}
        request = replace(request, options=options)
        if are_tables(request.paths):
            format = request.format if request.format in list_formats(first) else None
            request = replace(request, format=format, channels=None)
    return open_request(request)


def _open_inputs(request: ReadRequest) -> Source:
    """Choose and run the importer, and apply the roles and the plan to its source. Collective."""
    paths = request.paths
    roles = request.roles
    plan = roles.plan
    channels = request.channels
    context = request.context
    results = find_results(paths[0])
    where = name_files(paths)
    if not (request.format or request.options or results) and holds_dataset(paths[0]):
        with together(context, f"opening {where}"):
            return open_stored_dataset(paths, roles, channels)
    with together(context, f"opening {where}"):
        paths = paths if results else _find_files(request)
        request = replace(request, paths=paths)
        importer, options = choose_importer(paths, claimed_format(request), request.options)
        if not importer.HEEDS_ROLES:  # table importers read roles from the column plans
            marked = [name for name in user_roles(plan, "label") if name not in roles.labels]
            roles = replace(roles, labels=(*roles.labels, *marked))
        check_roles(roles, where)
        if not importer.DECRYPTS:
            refuse_sealed(paths, "files of its format can be read only in plaintext")
        roles, past = (roles, ()) if importer.HEEDS_ROLES else find_past_fields(roles)
    source = _import(importer, replace(request, roles=roles), options)
    with together(context, f"opening {where}"):
        source = keeping_first(source) if roles.in_place else source
        roles = with_field_names(roles, source)
        source = source if importer.HEEDS_ROLES else apply_roles(source, roles, where)
        source = real_labels(source, roles.plan, where)
        source = replace(source, missing=roles.missing)
        source = channels_last(
            source, channels, where, roles.plan, roles.training, in_place=roles.in_place
        )
        source = with_places(
            source if importer.HEEDS_ROLES else with_user_plan(source, plan), paths, plan
        )
        source = report_joined(_note_undecoded(_with_same_units(source, plan), plan))
        check_source(source, paths, roles, context)
        is_new = not (roles.known or plan.files)
        source = align_and_pick(source, plan, where, by_position=roles.by_position, is_new=is_new)
        copied = [source.aliases.get(name) or find_field(name, source.fields) for name in past]
        source = _with_opener(with_past_fields(source, copied), results)
        return source if roles.known else check_plan_applies(source, roles, where)


def _find_files(request: ReadRequest) -> Sequence[Path]:
    """Return the files that the paths stand for."""
    from mpidl.importers.records.record import expand_folders  # imports pyarrow

    current_operation().authorize_data(*filter(Path.exists, request.paths))
    paths = expand_folders(request.paths)
    if "sample_per" in request.options:  # that reader lists folders itself
        return paths
    roles = request.roles
    names = *roles.features, *roles.labels, *roles.known
    wanted = "hdf5" if roles.in_place else request.format
    return [file for path in paths for file in list_folder_files(path, names, wanted)]


def _import(importer: type[Importer], request: ReadRequest, options: Section) -> Source:
    """Run the importer, or the importer of each table's format. Collective."""
    paths = request.paths
    roles = request.roles
    context = request.context
    files = [*paths, *roles.label_files]
    may_mix = not (request.format or request.options.get("text") or request.options.get("template"))
    several = choose_table_importers(files, importer, options) if may_mix else []
    if roles.label_files and issubclass(importer, TableImporter):
        return open_paired(several or [(importer, options)] * len(files), paths, roles, context)
    if several:
        return open_apart(several, paths, roles, context)
    return _open_or_merge(importer, paths, roles, options, context)


def _open_or_merge(
    importer: type[Importer],
    paths: Sequence[Path],
    roles: Roles,
    options: Section,
    context: Context | None,
) -> Source:
    """Concatenate the files, or merge them if they hold different variables. Collective."""
    activity = f"opening {name_files(paths)}"
    try:
        with together(None if importer.COLLECTIVE else context, activity):
            return _open_files(importer, paths, roles, options, context)
    except DataError as error:
        has_rows = getattr(options, "sample_per", None) in (None, "row")
        is_shared = context is None or context.size == 1 or error.agreed
        results = find_results(paths[0])
        has_arrays = holds_named_arrays(paths[0], importer)
        if len(paths) == 1 or not (has_rows and is_shared and has_arrays):
            raise
        with together(context, activity):
            try:
                source = _merge_files(importer, paths, roles, options)
            except DataError as reason:
                if results is None:
                    raise
                what = f"{error.what}; nor can the files be merged: {reason.file} {reason.what}"
                raise error.replace(what=what) from None
            if source is None:
                if results is None and error.column in roles.labels:
                    remedy = "; if only some files have the labels, give these to --label-files"
                    raise error.replace(remedy=error.remedy + remedy) from None
                raise
            return source


def _merge_files(
    importer: type[Importer], paths: Sequence[Path], roles: Roles, options: Any
) -> Source | None:
    """Return the merged variables of the files, or None if they do not hold different ones."""
    from mpidl.importers.hdf5.importer import needs_slices

    is_opened = find_results(paths[0]) is not None
    if not is_opened and needs_slices(paths, (*roles.features, *roles.labels)):
        return None  # slices are looked up in all files
    listed = (getattr(options, "variables", None) or "").replace(" ", "").split(",")
    every = structs.replace(options, variables=None) if any(listed) else options
    unnamed = replace(roles, features=(), labels=())
    groups = group_files(paths, lambda path: _open_files(importer, [path], unnamed, every))
    parts = []
    for held, files in groups.items():
        features, labels, variables = (
            tuple(name for name in names if find_field(name, held))
            for names in (roles.features, roles.labels, listed)
        )
        if variables or (not any(listed) and (features or labels or not roles.features)):
            chosen = structs.replace(options, variables=",".join(variables)) if variables else every
            named = replace(roles, features=features, labels=labels)
            parts.append((files, _open_files(importer, files, named, chosen)))
        elif is_opened:
            return None  # the function has given none of the variables for these files
    return merge_sources(parts, by_position=roles.by_position) if parts else None


def _open_files(
    importer: type[Importer],
    paths: Sequence[Path],
    roles: Roles,
    options: Section,
    context: Context | None = None,
) -> Source:
    """Concatenate the samples of the files. Collective if the importer is collective."""
    if importer.COLLECTIVE:
        return importer.open(paths, roles, options, context)  # type: ignore[call-arg]
    return importer.open(paths, roles, options)


def _with_opener(source: Source, results: FileResults | None) -> Source:
    """Record the function that has read these files, in place of an earlier dataset's function."""
    opener = results.plan if results else None
    if opener == (source.plan or OPEN).opener:
        return source
    return replace(source, plan=structs.replace(source.plan or OPEN, opener=opener))


def _with_same_units(source: Source, plan: ReadingPlan) -> Source:
    """Spell the units of the fields as --same-unit specifies."""
    metadata = dict(source.metadata)
    for name, known in source.metadata.items():
        if unit := plan.same_units.get(known.get("units") or ""):
            metadata[name] = {**known, "units": unit}
    return replace(source, metadata=metadata) if plan.same_units else source


def _note_undecoded(source: Source, plan: ReadingPlan) -> Source:
    """Keep `undecoded` in the source's plan, with a warning, if it matters for these files."""
    if not plan.undecoded:
        return source
    grids = [known["joined"].first for known in source.metadata.values() if "joined" in known]
    coordinates = [coordinate for grid in grids for coordinate in grid.coordinates.values()]
    if any(counts_360_day_months(coordinate.attributes) for coordinate in coordinates):
        source = source.with_notes([READ_UNDECODED])
    has_effect = READ_UNDECODED in source.notes  # a table adds this warning itself
    return replace(source, plan=source.plan and structs.replace(source.plan, undecoded=has_effect))


def open_tables(paths: Sequence[Path], **arguments: Any) -> list[TableFile]:
    """Open each file as a table with all its columns, on this rank only; see `parse_request`.

    Raises:
        DataError: A file is unreadable or not a table.
    """
    request = parse_request(paths, **arguments)
    given = request.roles
    roles = Roles(given.features, given.labels, known=given.known, plan=given.plan)
    return [
        importer.table([path], roles, settings, None)
        for path, (importer, settings) in zip(paths, choose_importers(request), strict=True)
    ]


def choose_importers(request: ReadRequest) -> list[tuple[type[TableImporter], Section]]:
    """Return the table importer and its options for each file.

    Raises:
        DataError: A file holds no table.
    """
    paths = request.paths
    first, settings = choose_importer(paths, request.format, request.options)
    if not issubclass(first, TableImporter):
        raise DataError(
            "holds no table, so predictions cannot be joined to its rows",
            file=paths[0],
            option="--join",
            remedy="remove --join: predictions are identified by their sample index",
        )
    several = choose_table_importers(paths, first, settings) if not request.format else []
    return several or [(first, settings)] * len(paths)
