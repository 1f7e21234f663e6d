"""Formats of raw data, one file each, and `open_source`, which reads any of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mpidl.comm.context import Context
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import OPEN, UNTRAINED, ArrayPlan, ReadingPlan, Role
from mpidl.data.schema.reference import Reference
from mpidl.data.sources.array_files import plain_field
from mpidl.data.sources.channels import Channels, channels_last
from mpidl.data.sources.labels import (
    doubtful_words,
    number_words,
    plain_labels,
    real_labels,
    without_missing,
)
from mpidl.data.sources.source import Importer, Roles, Source, name_files, together
from mpidl.data.tables.importer import TableImporter, open_apart
from mpidl.data.tables.source import TableFile
from mpidl.errors import DataError
from mpidl.files import meant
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
        "netcdf": "mpidl.data.formats.netcdf:NetcdfImporter",
        "zarr": "mpidl.data.formats.zarr:ZarrImporter",
        "webdataset": "mpidl.data.formats.webdataset:WebDatasetImporter",
        "images": "mpidl.data.formats.images:ImagesImporter",
        "text": "mpidl.data.formats.text:TextImporter",
        "idx": "mpidl.data.formats.idx:IdxImporter",
    },
)

# Arguments of `open_source` that are no options of a format, and say nothing of rows
_OF_SAMPLES = (
    *("label", "features", "known", "plan", "real_labels", "missing", "channels", "context", "few"),
    "training",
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
    """The source for raw files or a folder. Collective if a context is given.

    Args:
        paths: The files or the folder, as given on the command line.
        label: Names of label fields, or columns of a table, where the user gives some.
        features: Names of features, where the user gives some; other fields are none.
        known: Columns, or fields, that a model was trained on, and what their numbers refer to: it
            needs no others of a table, and images are made as those were.
        format: A name in `IMPORTERS`; None: the one that accepts the first path.
        channels: Where images have theirs; "first" turns (c, h, w) into (h, w, c).
        missing: Missing values of features stand for their means, and are not refused.
        plan: What the user, or a trained model, says of columns, arrays and series.
        options: Options of the format, see its `Options`; `real_labels`: see `plan.labels`; `few`:
            see `Roles.few`; `training`: see `Roles.training`; and `context`: the ranks that read a
            table together, without which this one reads it alone.

    Raises:
        DataError: A file is not in that format, has no such label, or holds images that seem to
            have their channels first; the message names it.
        ConfigError: There is no such format, or an option has an impossible value.
    """
    if options.pop("real_labels", False):
        plan = plan.with_words(ReadingPlan(labels="number"))
    context: Context | None = options.pop("context", None)
    few, training = options.pop("few", 0), options.pop("training", UNTRAINED)
    where = name_files(paths)
    with together(context, f"opening {where}"):
        current_operation().admit_data(*filter(Path.exists, paths))
        importer, given = _choose_importer(paths, format, options)
        labels = (label,) if isinstance(label, str) else tuple(label or ())
        if not importer.HEEDS_ROLES:  # of tables the plan of their columns says so
            labels += tuple(name for name in _said(plan, "label") if name not in labels)
        roles = Roles(tuple(features), labels, missing, known or {}, plan, False, few, training)
        _check_roles(roles, where)
        source = None
        if not importer.COLLECTIVE:
            source = importer.open(paths, roles, given)
    if several := _several_formats(paths, importer, given) if not format else []:
        source = open_apart(several, paths, roles, context)
    elif importer.COLLECTIVE:
        source = importer.open(paths, roles, given, context)  # type: ignore[call-arg]
    assert source is not None
    with together(context, f"opening {where}"):
        source = source if importer.HEEDS_ROLES else _with_roles(source, roles, where)
        source = real_labels(source, plan, where)
        notes = *source.notes, *doubtful_words(source.class_names or ())
        source = replace(source, notes=notes, missing=missing)
        source = channels_last(source, channels, where, plan, training)
        return source if known else _check_words(source, plan, where)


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
    """The rows of each file as `open_source` finds them, with all columns; read by this rank alone.

    For the arguments see there.

    Raises:
        DataError: A file holds no table, or cannot be read.
    """
    importers = choose_importers(paths, format=format, **options)
    roles = Roles(tuple(features), tuple(label), known=known, plan=plan)
    return [
        importer.table([path], roles, own, None)
        for path, (importer, own) in zip(paths, importers, strict=True)
    ]


def choose_importers(
    paths: Sequence[Path], *, format: str | None = None, **options: Any
) -> list[tuple[type[TableImporter], Section]]:
    """The importer of each file of a table, and its options; for the arguments see `open_source`.

    Raises:
        DataError: A file holds no table.
    """
    given = {key: value for key, value in options.items() if key not in _OF_SAMPLES}
    first, own = _choose_importer(paths, format, given)
    if not issubclass(first, TableImporter):
        raise DataError(
            "holds no table, whose rows could be written again",
            file=paths[0],
            option="--join",
            remedy="leave out --join: predictions have the numbers of their samples",
        )
    several = _several_formats(paths, first, own) if not format else []
    return several or [(first, own)] * len(paths)


def _choose_importer(
    paths: Sequence[Path], format: str | None, options: dict[str, Any]
) -> tuple[type[Importer], Section]:
    """The importer of some files, and its options; for the arguments see `open_source`."""
    for path in paths:
        if not path.exists():
            remedy = meant(path) or "check the path"
            raise DataError("the file or folder does not exist", file=path, remedy=remedy)
    is_hdf5_folder = options.get("sample_per") in ("file", "group") and paths[0].is_dir()
    name = format or ("hdf5" if is_hdf5_folder else detect_format(paths[0], options))
    IMPORTERS.check(name)
    importer = IMPORTERS[name]
    if len(paths) > 1 and not importer.SEVERAL_FILES:
        raise DataError(
            f"expected one input of the format {name}, got {len(paths)}",
            file=paths[1],
            remedy="shard each on its own; if each file is one sample, load it in a Python "
            "dataset: mpidl shard data.py:Name",
        )
    return importer, _read_options(name, options)


def _several_formats(
    paths: Sequence[Path], first: type[Importer], given: Section
) -> list[tuple[type[TableImporter], Section]]:
    """The importer of each file and its options, where they hold tables of several formats."""
    found = []
    for path in paths if issubclass(first, TableImporter) else ():
        importer = IMPORTERS[detect_format(path)]
        if not issubclass(importer, TableImporter):
            return []
        found.append((importer, given if importer is first else importer.Options()))
    return found if len({importer for importer, _ in found}) > 1 else []


def _check_words(source: Source, said: ReadingPlan, where: str) -> Source:
    """Refuse axes that no array has; note words for arrays that are none here."""
    found = source.plan or OPEN
    counts = {len(one.axes) for one in found.arrays.values()}
    counts |= {count - 1 for count in counts if source.separate}  # files have no sample axis
    if said.axes and len(said.axes) not in counts:
        held = f"arrays have {', '.join(map(str, sorted(counts)))}" if counts else "there are none"
        raise DataError(
            f"--axes names {len(said.axes)} axes, and {held}",
            file=where,
            option="--axes",
            remedy="name each axis in the order of the file, that of samples or time, too",
        )
    unknown = [
        name
        for name, one in said.arrays.items()
        if one.kind != "drop" and not _find_field(name, source.fields) and not found.columns
    ]
    if not unknown:
        return source
    note = f"no field is called {unknown[0]!r}: what is said of it has no effect; there are "
    return replace(source, notes=(*source.notes, note + ", ".join(sorted(source.fields))))


def _said(plan: ReadingPlan, role: Role) -> list[str]:
    """Arrays that the user, not a model, gives a role."""
    return [name for name, one in plan.arrays.items() if one.role == role and not one.why]


def detect_format(path: Path, options: Collection[str] = ()) -> str:
    """The name of the format of a file or folder.

    Args:
        options: What the user says of it; of several formats, the one that knows these.

    Raises:
        DataError: It has no known suffix.
    """
    found = []
    for name, importer in IMPORTERS.items():
        if importer.accepts(path):
            found.append(name)
            if set(options) <= IMPORTERS.options(name).keys().keys():
                return name
    if found:
        return found[0]
    raise DataError(
        f"files {path.suffix} are in no known format",
        file=path,
        option="--format",
        remedy=f"choose one of {', '.join(IMPORTERS)} with --format, or convert the file",
    )


def describe_formats() -> str:
    """All formats in one sentence, for help and messages."""
    return "; ".join(f"{name}: {importer.INPUT}" for name, importer in IMPORTERS.items())


def _read_options(name: str, given: dict[str, Any]) -> Section:
    kind = IMPORTERS.options(name)
    for key in given:
        if key not in kind.keys():
            holders = [other for other in IMPORTERS if key in IMPORTERS.options(other).keys()]
            option = f"--{key.replace('_', '-')}"
            raise DataError(
                f"the format {name} has no such option"
                + (f", only {', '.join(holders)}" if holders else ""),
                option=option,
                remedy=f"omit {option}, or choose another --format",
            )
    return kind.read(given, Place(origin=lambda key: f"--{key}", remedy="see 'mpidl shard --help'"))


def _check_roles(roles: Roles, where: str) -> None:
    if both := set(roles.labels) & set(roles.features):
        raise DataError(
            f"{sorted(both)[0]!r} is both a feature and a label",
            file=where,
            column=sorted(both)[0],
            remedy=MessageText(
                "name it with ", Option("--feature"), " or with ", Option("--label")
            ),
        )


def with_named_roles(source: Source, roles: Roles, where: str) -> Source:
    """Return the source with the roles that the user names, and without dropped fields."""
    source = _without(source, {n for n, one in roles.plan.arrays.items() if one.kind == "drop"})
    source = _with_named(source, roles.labels, roles.features, where)
    said: dict[str, Role] = dict.fromkeys(_said(roles.plan, "feature"), "feature")
    said |= dict.fromkeys(_said(roles.plan, "other"), "other")
    return source.with_metadata({name: {"role": role} for name, role in said.items()})


def _with_roles(source: Source, roles: Roles, where: str) -> Source:
    """Return the source with the named roles, and with the strings of a label as classes."""
    source = with_named_roles(source, roles, where)
    source = _with_missing_values(without_missing(source, roles.plan), roles.plan)
    amounts = roles.training.label_kind == "number"
    said_labels = roles.plan.with_words(ReadingPlan(labels="number")) if amounts else roles.plan
    source = plain_labels(source, said_labels, where, trained=bool(roles.known))
    try:
        return number_words(source, where)
    except DataError:
        if roles.labels or not roles.known:  # a trained model needs no labels
            raise
        return source


def _with_missing_values(source: Source, said: ReadingPlan) -> Source:
    """Record `--missing-value` in the plan of the source, so that it applies to new files too."""
    arrays = {name: ArrayPlan(missing=array.missing) for name, array in said.arrays.items()}
    arrays = {name: array for name, array in arrays.items() if array.missing}
    if not arrays and not said.missing:
        return source
    plan = (source.plan or OPEN).with_words(ReadingPlan(arrays=arrays, missing=said.missing))
    return replace(source, plan=plan)


def _without(source: Source, dropped: Collection[str]) -> Source:
    """The source without fields that the user leaves out, where the importer has read them."""
    if not any(name in dropped for name in source.fields):
        return source

    def read(start: int, stop: int) -> Arrays:
        found = source.read(start, stop)
        return {name: array for name, array in found.items() if name not in dropped}

    return replace(source, read=read)


def _with_named(
    source: Source, labels: Sequence[str], features: Sequence[str], where: str
) -> Source:
    """The source with the roles that the user names, where the importer has not found them."""
    found = source.label is not None  # by the importer: the first label, under its own name
    named: dict[str, Role] = dict.fromkeys(features, "feature")
    named |= dict.fromkeys(labels[1:] if found else labels, "label")
    if not named:
        return source
    named = {_field(name, source.fields, role, where): role for name, role in named.items()}
    if features:
        known = {name for name, one in source.metadata.items() if "role" in one}
        named |= {
            name: "other"
            for name, one in source.fields.items()
            if one.role == "feature" and name not in {*named, *known}
        }
    return source.with_metadata({name: {"role": role} for name, role in named.items()})


def _field(name: str, fields: Collection[str], role: Role, where: str) -> str:
    """The field that a user names, maybe by the path of its dataset in the file."""
    if found := _find_field(name, fields):
        return found
    raise DataError(
        f"has no field {name!r}, only {', '.join(sorted(fields))}",
        file=where,
        column=name,
        option=f"--{role}",
        remedy=f"name one of these with --{role}",
    )


def _find_field(name: str, fields: Collection[str]) -> str | None:
    """The field that a name stands for, see `_field`; None: there is none."""
    path = name.strip("/")
    usual = (name, path.replace("/", "."), path.rpartition("/")[2], plain_field(name))
    return next((known for known in usual if known in fields), None)
