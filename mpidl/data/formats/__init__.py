"""The importers of raw data formats, and `open_source`, which selects and runs one."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

from mpidl.comm.context import Context, together
from mpidl.data.formats.label_files import open_with_labels
from mpidl.data.formats.merging import group_files, merge_sources
from mpidl.data.formats.mixed_folders import list_folder_files
from mpidl.data.formats.recipes import reject_recipe_format
from mpidl.data.formats.roles import (
    apply_roles,
    check_plan_applies,
    check_roles,
    find_field,
    note_absent_drops,
    user_roles,
    with_field_names,
    with_user_plan,
)
from mpidl.data.formats.stored import open_stored_dataset
from mpidl.data.opener.file import FileResults, find_results
from mpidl.data.schema.field import Reference
from mpidl.data.schema.manifest import holds_dataset
from mpidl.data.schema.plan import OPEN, READ_UNDECODED, UNTRAINED, ReadingPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.channels import Channels, channels_last
from mpidl.data.sources.grids.aligning import (
    align_and_pick,
    find_moved_blocked_axes,
    find_moved_fixed_axes,
    report_joined,
)
from mpidl.data.sources.labels import doubtful_words, real_labels
from mpidl.data.sources.layout.cf_times import counts_360_day_months
from mpidl.data.sources.layout.origins import with_places
from mpidl.data.sources.questions import or_opener, suggest_opener
from mpidl.data.sources.selection import keeping_first
from mpidl.data.sources.series_windows import find_past_fields, with_past_fields
from mpidl.data.sources.source import Importer, Roles, Source, name_files, require_existing
from mpidl.data.storage.arrays.unwritten import LostRows, LostSamples
from mpidl.data.storage.hdf5 import has_writer, is_hdf5
from mpidl.data.tables.folders import is_table_folder
from mpidl.data.tables.importer import TableImporter, open_apart, open_paired
from mpidl.data.tables.source import TableFile
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option
from mpidl.options import Place, Section
from mpidl.registry import Registry
from mpidl.storage import current_operation

# In this order: the first that accepts a path reads it, and IDX accepts files without a suffix.
IMPORTERS: Registry[type[Importer]] = Registry(
    "format",
    "--format",
    {
        "csv": "mpidl.data.formats.tabular:CsvImporter",
        "npz": "mpidl.data.formats.numpy_arrays:NpzImporter",
        "npy": "mpidl.data.formats.numpy_arrays:NpyImporter",
        "matlab": "mpidl.data.formats.matlab:MatlabImporter",
        "hdf5-table": "mpidl.data.formats.tabular:Hdf5TableImporter",
        "hdf5": "mpidl.data.formats.hdf5:Hdf5Importer",
        "parquet": "mpidl.data.formats.tabular:ParquetImporter",
        "huggingface": "mpidl.data.formats.images:HuggingFaceImporter",
        "netcdf": "mpidl.data.formats.netcdf:NetcdfImporter",
        "zarr": "mpidl.data.formats.zarr:ZarrImporter",
        "webdataset": "mpidl.data.formats.webdataset:WebDatasetImporter",
        "images": "mpidl.data.formats.images:ImagesImporter",
        "text": "mpidl.data.formats.text:TextImporter",
        "idx": "mpidl.data.formats.numpy_arrays:IdxImporter",
    },
)

MAX_PROBED = 1000  # files whose lock is tested
_FLAGS = (
    "unlabeled",
    "in_place",
    "unpack",
    "pads",
    "split_by",
    "rows",
    "by_position",
    "only_labels",
    "fixed_axes",
    "label_files",
    "skips_unmatched",
    "is_side",
    "trims",
    "keeps_bad_cells",
)
_NAMED = ("npz", "matlab", "hdf5", "netcdf", "zarr")  # formats whose files hold named arrays
# Arguments of `open_source` that are not format options and do not affect how rows are parsed
_OF_SAMPLES = (
    *("label", "features", "known", "plan", "real_labels", "missing", "channels", "context", "few"),
    *("training", "by_position", "keeps_bad_cells"),
)
_OPTION_PLACE = Place(
    origin=lambda key: f"--{key.replace('_', '-')}", remedy="see 'mpidl shard --help'"
)


def open_source(
    paths: Sequence[Path],
    label: str | Sequence[str] | None = None,
    *,
    features: Sequence[str] = (),
    known: Mapping[str, Reference] | None = None,
    format: str | None = None,
    channels: Channels | None = None,
    missing: bool = False,
    plan: ReadingPlan = OPEN,
    **options: Any,
) -> Source:
    """Open raw files or a folder as a `Source`. Collective if `context` is given.

    Args:
        label: Names of the label fields or columns; inferred by default.
        features: Names of the features; inferred by default.
        known: The input columns or fields of a trained model, each with its `Field.reference`. If
            given, a table needs no other columns, and images are preprocessed as they were in
            training.
        format: A name in `IMPORTERS`; None detects it from the first path.
        channels: Position of the channels in images; "first" transposes (c, h, w) to (h, w, c).
        missing: Allow missing feature values, to be imputed by the mean.
        plan: How to interpret the columns and arrays, as specified by the user or stored with a
            trained model.
        options: The format's `Options`, and also `real_labels` (see `ReadingPlan.labels`), `few`,
            `training` and the names in `_FLAGS` (see `Roles`), a model's `aligned_axes`, and
            `context` (the ranks that read together).

    Raises:
        DataError: A file is malformed, lacks a named field, or has an ambiguous channel order.
        ConfigError: The format is unknown, or an option is invalid.
    """
    labels = (label,) if isinstance(label, str) else tuple(label or ())
    roles = Roles(tuple(features), labels, missing, known or {}, plan)
    context: Context | None = options.get("context")
    if files := options.get("label_files"):
        with together(context, "pairing the files"):
            is_table = not options.get("in_place") and are_tables([*paths, *files], format)
        if not is_table:
            del options["label_files"]
            named = {"label": labels, "features": features, "known": known, "format": format}
            given = options | named | {"channels": channels, "missing": missing, "plan": plan}
            return open_with_labels(_open_side, paths, files, given)
    declared = options.pop("aligned_axes", None)
    source = _open_inputs(paths, roles, format, channels, dict(options))
    if fixed := find_moved_fixed_axes(source, declared) + find_moved_blocked_axes(source):
        options["fixed_axes"] = (*options.get("fixed_axes", ()), *fixed)
        source = _open_inputs(paths, roles, format, channels, options)
    return source


def _open_side(paths: Sequence[Path], others: Sequence[Path], given: Mapping[str, Any]) -> Source:
    """Open inputs or labels, without the options that only the other files' format has."""
    with together(given.get("context"), "pairing the files"):
        foreign = _list_options(others[0]) - _list_options(paths[0])
        if are_tables(paths):
            is_table_format = given.get("format") in _list_formats(paths[0])
            foreign |= {"channels"} if is_table_format else {"channels", "format"}
    return open_source(paths, **{key: given[key] for key in given.keys() - foreign})


def _list_formats(path: Path) -> list[str]:
    return [name for name, importer in IMPORTERS.items() if importer.accepts(path)]


def _list_options(path: Path) -> set[str]:
    """Return the format options that may apply to a path."""
    formats = [] if find_results(path) else _list_formats(path)
    if not formats or formats[0] in _NAMED:  # the options themselves may choose among these
        formats += _NAMED
    return {key for name in formats for key in IMPORTERS.options(name).keys()}


def _is_on_all_ranks(error: DataError, context: Context | None) -> bool:
    return context is None or context.size == 1 or error.agreed


def _open_inputs(
    paths: Sequence[Path],
    roles: Roles,
    format: str | None,
    channels: Channels | None,
    options: dict[str, Any],
) -> Source:
    results = find_results(paths[0])
    labels = roles.labels
    known = roles.known
    plan = roles.plan
    if options.pop("real_labels", False):
        plan = plan.with_words(ReadingPlan(labels="number"))
    context: Context | None = options.pop("context", None)
    few, training = options.pop("few", 0), options.pop("training", UNTRAINED)
    flags = {key: options.pop(key) for key in _FLAGS if key in options}
    where = name_files(paths)
    if not (format or options or results) and holds_dataset(paths[0]):
        with together(context, f"opening {where}"):
            roles = replace(roles, plan=plan, training=training, **flags)
            return open_stored_dataset(paths, roles, channels)
    with together(context, f"opening {where}"):
        if results is None:
            paths, format = _find_files(paths, roles, format, options | flags)
        importer, given = _choose_importer(paths, format, options)
        if not importer.HEEDS_ROLES:  # table importers read roles from the column plans
            labels += tuple(name for name in user_roles(plan, "label") if name not in labels)
        roles = replace(roles, labels=labels, plan=plan, few=few, training=training, **flags)
        check_roles(roles, where)
        roles, past = (roles, ()) if importer.HEEDS_ROLES else find_past_fields(roles)
        encoding = options.get("encoding")
        if not format and (other := _format_by_content(importer, paths[0], roles, encoding)):
            importer, given = _choose_importer(paths, other, options)
        if not (format or options) and _is_text_with_title(paths[0], roles):
            if not known:
                what = "may be text, or a table below a title"
                remedy = "add --format csv for a table, or --format text"
                raise DataError(what, file=where, option="--format", remedy=remedy)
            format = "text"
            importer, given = _choose_importer(paths, format, options)
    is_table = not (format or options.get("text") or options.get("template"))
    source = _import(importer, paths, roles, given, context, may_mix=is_table)
    with together(context, f"opening {where}"):
        source = keeping_first(source) if roles.in_place else source
        roles = with_field_names(roles, source)
        source = _with_roles(source, importer, roles, where)
        source = real_labels(source, roles.plan, where)
        notes = *source.notes, *doubtful_words(source.class_names or ())
        source = replace(source, notes=notes, missing=roles.missing)
        source = channels_last(
            source, channels, where, roles.plan, training, in_place=roles.in_place
        )
        source = with_places(
            source if importer.HEEDS_ROLES else with_user_plan(source, plan), paths, plan
        )
        source = report_joined(_note_undecoded(_with_same_units(source, plan), plan))
        _check_source(source, paths, roles, context)
        is_new = not (known or plan.files)
        source = align_and_pick(source, plan, where, by_position=roles.by_position, is_new=is_new)
        copied = [source.aliases.get(name) or find_field(name, source.fields) for name in past]
        source = _with_opener(with_past_fields(source, copied), results)
        return source if known else check_plan_applies(source, roles, where)


def _import(
    importer: type[Importer],
    paths: Sequence[Path],
    roles: Roles,
    options: Section,
    context: Context | None,
    *,
    may_mix: bool,
) -> Source:
    """Run the importer, or with `may_mix` the importer of each table's format. Collective."""
    files = [*paths, *roles.label_files]
    several = _several_formats(files, importer, options) if may_mix else []
    if roles.label_files and issubclass(importer, TableImporter):
        return open_paired(several or [(importer, options)] * len(files), paths, roles, context)
    if several:
        return open_apart(several, paths, roles, context)
    return _open_or_merge(importer, paths, roles, options, context)


def _find_files(
    paths: Sequence[Path],
    roles: Roles,
    format: str | None,
    options: Mapping[str, Any],
) -> tuple[Sequence[Path], str | None]:
    """Return the files that the paths stand for, and the format if the options determine it."""
    from mpidl.data.records.record import expand_folders  # imports pyarrow

    current_operation().authorize_data(*filter(Path.exists, paths))
    paths = expand_folders(paths)
    if "sample_per" not in options:  # that reader lists folders itself
        names = *roles.features, *roles.labels, *roles.known
        wanted = "hdf5" if options.get("in_place") else format
        paths = [file for path in paths for file in list_folder_files(path, names, wanted)]
    return paths, format or _find_hdf5(paths, (*roles.features, *roles.labels), options)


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


def _check_source(
    source: Source, paths: Sequence[Path], roles: Roles, context: Context | None
) -> None:
    if roles.rows == (0, None) and not roles.trims and (context is None or context.is_root):
        _refuse_open_files(source, paths)
    _refuse_lost_samples(source, roles, name_files(paths))
    if not (roles.labels or roles.known):
        _refuse_components(source, name_files(paths))


def _refuse_open_files(source: Source, paths: Sequence[Path]) -> None:
    """Raise DataError if a source file is open for writing. Of many files, test the last ones."""
    if source.places and paths[0].is_dir():
        paths = [Path(path) for path in source.places.blocks.paths[-MAX_PROBED:] if path]
    busy = [path for path in paths[-MAX_PROBED:] if path.is_file() and has_writer(path)]
    if busy:
        raise DataError(
            "is still open for writing, so samples may be missing or all zero",
            where=name_files(busy),
            file=busy[0],
            remedy="close the file, or wait until its writer has; 'mpidl shard' and 'mpidl index' "
            "can select the finished samples with --rows",
        )


def _refuse_lost_samples(source: Source, roles: Roles, where: str) -> None:
    """Raise DataError if samples were never written, unless the options say what to do."""
    note = next((note for note in source.notes if isinstance(note, LostSamples)), None)
    is_trimmed = roles.trims or (roles.rows != (0, None) and not isinstance(note, LostRows))
    if note is None or is_trimmed or (roles.known and not roles.labels):
        return
    features = [name for name, field in source.fields.items() if field.role == "feature"]
    name = (features or [*source.fields])[0]
    if roles.plan.array(name).kind == "number":
        return
    raise DataError(
        str(note),
        file=where,
        remedy="complete or omit these files, or select the written samples: 'mpidl shard' and "
        "'mpidl index' take --rows START:STOP and --isel sample=RANGE,RANGE; if the fill values "
        f"are data, add {write_option('--read', name, 'number')}",
    )


def _refuse_components(source: Source, where: str) -> None:
    """Raise DataError if only its name makes "y" the label, although it resembles "x" and "z"."""
    fields = [source.fields[name] for name in "xyz" if name in source.fields]
    if len(fields) < 3 or len({(field.dtype, field.shape) for field in fields}) > 1:
        return
    if fields[1].role == "label":
        raise DataError(
            "has x, y and z of one type and shape, so 'y' may be the label or a component",
            file=where,
            column="y",
            remedy=MessageText(
                "name the label, as in ", Option("--label", "y"), ", or add --read y=feature"
            ),
        )


def _find_hdf5(
    paths: Sequence[Path], names: Sequence[str], options: Mapping[str, Any]
) -> str | None:
    """Return a format if the options require HDF5 arrays, whatever the suffix and the content."""
    from mpidl.data.formats.hdf5 import needs_slices
    from mpidl.data.formats.sample_list import is_sample_list

    if options.keys() & {"dim", "variables", "table"}:
        return "netcdf" if options.get("in_place") else None
    if options.get("in_place"):
        return "hdf5"
    first = next((path for path in (paths[0], paths[-1]) if is_hdf5(path)), None)
    if first is None or first.suffix == ".mat":
        return None
    has_list = any(map(is_sample_list, paths)) and not IMPORTERS["hdf5-table"].accepts(first)
    return "hdf5" if "sample_per" in options or has_list or needs_slices(paths, names) else None


def open_tables(
    paths: Sequence[Path],
    *,
    known: Mapping[str, Reference],
    features: Sequence[str] = (),
    label: Sequence[str] = (),
    format: str | None = None,
    plan: ReadingPlan = OPEN,
    **options: Any,
) -> list[TableFile]:
    """Open each file as a table with all its columns, on this rank only; see `open_source`.

    Raises:
        DataError: A file is unreadable or not a table.
    """
    importers = choose_importers(paths, format=format, **options)
    roles = Roles(tuple(features), tuple(label), known=known, plan=plan)
    return [
        importer.table([path], roles, settings, None)
        for path, (importer, settings) in zip(paths, importers, strict=True)
    ]


def are_tables(paths: Sequence[Path], format: str | None = None) -> bool:
    """Return whether all paths hold a table."""
    try:
        importers = [_choose_importer([path], format, {})[0] for path in paths]
    except DataError:  # such as a folder, which only the options tell how to read
        return False
    is_table = all(issubclass(importer, TableImporter) for importer in importers)
    return is_table and all(find_results(p) or p.is_file() or is_table_folder(p) for p in paths)


def choose_importers(
    paths: Sequence[Path], *, format: str | None = None, **options: Any
) -> list[tuple[type[TableImporter], Section]]:
    """Return the table importer and its options for each file; see `open_source`.

    Raises:
        DataError: A file holds no table.
    """
    given = {key: value for key, value in options.items() if key not in _OF_SAMPLES}
    first, settings = _choose_importer(paths, format, given)
    if not issubclass(first, TableImporter):
        raise DataError(
            "holds no table, so predictions cannot be joined to its rows",
            file=paths[0],
            option="--join",
            remedy="remove --join: predictions are identified by their sample index",
        )
    several = _several_formats(paths, first, settings) if not format else []
    return several or [(first, settings)] * len(paths)


def _choose_importer(
    paths: Sequence[Path], format: str | None, options: dict[str, Any]
) -> tuple[type[Importer], Section]:
    """Return the importer of the files and its parsed options."""
    if results := find_results(paths[0]):
        from mpidl.data.formats.opened import OPENED_IMPORTERS

        importer = OPENED_IMPORTERS[results.kind]
        for key in sorted(options.keys() - importer.Options.keys().keys()):
            option = f"--{key.replace('_', '-')}"
            what = f"does not apply to a {results.kind}"
            raise DataError(what, option=option, remedy=f"omit {option}")
        return importer, importer.Options.read(options, _OPTION_PLACE)
    for path in paths:
        require_existing(path)
    is_hdf5_folder = options.get("sample_per") in ("file", "group") and paths[0].is_dir()
    name = format or ("hdf5" if is_hdf5_folder else detect_format(paths[0], options))
    IMPORTERS.check(name)
    importer = IMPORTERS[name]
    return importer, _read_options(name, options)


def _open_files(
    importer: type[Importer],
    paths: Sequence[Path],
    roles: Roles,
    options: Section,
    context: Context | None = None,
) -> Source:
    """Concatenate the samples of the files. Collective if the importer is collective."""
    if len(paths) > 1 and not importer.SEVERAL_FILES:
        raise DataError(
            f"expected one input of the format {_format_name(importer)}, got {len(paths)}",
            file=paths[1],
            remedy=suggest_opener("to join the files, return the arrays of each"),
        )
    if importer.COLLECTIVE:
        return importer.open(paths, roles, options, context)  # type: ignore[call-arg]
    return importer.open(paths, roles, options)


def _format_name(importer: type[Importer]) -> str:
    return next(name for name, known in IMPORTERS.items() if known is importer)


def _with_roles(source: Source, importer: type[Importer], roles: Roles, where: str) -> Source:
    """Assign roles and report unmatched dropped names, unless the importer has done so."""
    if importer.FIXED_FIELDS and not (source.plan and source.plan.columns):
        source = source.with_notes(note_absent_drops(roles, source.fields.__contains__))
    return source if importer.HEEDS_ROLES else apply_roles(source, roles, where)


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
        is_shared = _is_on_all_ranks(error, context)
        results = find_results(paths[0])
        has_arrays = results.kind != "DataFrame" if results else _format_name(importer) in _NAMED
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
    from mpidl.data.formats.hdf5 import needs_slices

    is_opened = find_results(paths[0]) is not None
    if not is_opened and needs_slices(paths, (*roles.features, *roles.labels)):
        return None  # slices are looked up in all files
    listed = (getattr(options, "variables", None) or "").replace(" ", "").split(",")
    every = structs.replace(options, variables=None) if any(listed) else options
    unnamed = replace(roles, features=(), labels=())
    groups = group_files(paths, lambda path: _open_files(importer, [path], unnamed, every))
    parts = []
    for fields, files in groups.items():
        features, labels, variables = (
            tuple(name for name in names if find_field(name, fields))
            for names in (roles.features, roles.labels, listed)
        )
        if variables or (not any(listed) and (features or labels or not roles.features)):
            chosen = structs.replace(options, variables=",".join(variables)) if variables else every
            named = replace(roles, features=features, labels=labels)
            parts.append((files, _open_files(importer, files, named, chosen)))
        elif is_opened:
            return None  # the function has given none of the variables for these files
    return merge_sources(parts, by_position=roles.by_position) if parts else None


def _format_by_content(
    importer: type[Importer], path: Path, roles: Roles, encoding: str | None
) -> str | None:
    """Return the format to use if a columnar file holds images or text; None for a plain table."""
    if importer not in (IMPORTERS["parquet"], IMPORTERS["huggingface"]):
        return None
    if "tokenizer" in roles.known.get("tokens", {}):
        return "text"
    if importer is IMPORTERS["huggingface"]:
        return None
    from mpidl.data.formats.huggingface import choose_format

    return choose_format(path, roles, encoding)


def _is_text_with_title(path: Path, roles: Roles) -> bool:
    """Return whether a file would be a table without its title, but no option asks for columns."""
    if path.suffix.lower() != ".txt" or roles.labels or roles.features or roles.plan.columns:
        return False
    if roles.known and "tokens" not in roles.known:
        return False
    from mpidl.data.tables.text.opening import is_table  # imports pyarrow

    return is_table(path) and not is_table(path, skips_titles=False)


def _several_formats(
    paths: Sequence[Path], first: type[Importer], given: Section
) -> list[tuple[type[TableImporter], Section]]:
    """Return each file's importer and options if the files are tables of mixed formats."""
    if find_results(paths[0]) or not issubclass(first, TableImporter):
        return []
    importers = []
    for path in paths:
        importer = IMPORTERS[detect_format(path)]
        if not issubclass(importer, TableImporter):
            return []
        importers.append((importer, given if importer is first else importer.Options()))
    return importers if len({importer for importer, _ in importers}) > 1 else []


def detect_format(path: Path, options: Collection[str] = ()) -> str:
    """Return the name of a path's format, preferring a format that has all the given `options`.

    Raises:
        DataError: No format accepts the path.
    """
    accepting: list[str] = []
    for name, importer in IMPORTERS.items():
        if name == "idx" and not accepting:  # IDX accepts every .gz file and every bare name
            _reject_unsupported(path)
            if is_hdf5(path):
                return "hdf5-table" if "table" in options else "hdf5"
        if importer.accepts(path):
            accepting.append(name)
            if set(options) <= IMPORTERS.options(name).keys().keys():
                return name
    if accepting:
        return accepting[0]
    from mpidl.data.formats.netcdf import is_classic

    if path.is_file() and is_classic(path):
        return "netcdf"
    raise DataError(
        f"the file suffix {path.suffix!r} belongs to no known format",
        file=path,
        option="--format",
        remedy=or_opener(
            "for a text table with any separator, add --format csv; otherwise choose one of "
            f"{', '.join(IMPORTERS)} with --format",
            "read the file with its own library",
        ),
    )


def _reject_unsupported(path: Path) -> None:
    """Raise an error for a compressed archive, or a format that needs a custom dataset."""
    reject_recipe_format(path)
    if path.name.lower().endswith((".tgz", ".tar.gz", ".tar.bz2", ".tar.xz", ".tar.zst")):
        remedy = "extract it with tar -xf; decompress a WebDataset archive to a .tar file"
        raise DataError(
            "is a compressed archive, which cannot be read directly",
            file=path,
            remedy=or_opener(remedy, "read its members"),
        )


def describe_formats() -> str:
    """Return a one-line description of all formats, for help and messages."""
    return "; ".join(f"{name}: {importer.INPUT}" for name, importer in IMPORTERS.items())


def _read_options(name: str, given: dict[str, Any]) -> Section:
    kind = IMPORTERS.options(name)
    for key in given:
        if key not in kind.keys():
            holders = [other for other in IMPORTERS if key in IMPORTERS.options(other).keys()]
            option = f"--{key.replace('_', '-')}"
            raise DataError(
                f"the format {name} has no such option"
                + (f"; it applies to {', '.join(holders)}" if holders else ""),
                option=option,
                remedy=f"omit {option}, or choose another --format",
            )
    return kind.read(given, _OPTION_PLACE)
