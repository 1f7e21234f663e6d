"""The registry of importers, and the choice of the importer that reads some files."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from mpidl.base.registry import Registry
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import (
    Importer,
    ReadRequest,
    require_existing,
)
from mpidl.data.storage.hdf5 import is_hdf5
from mpidl.errors import DataError
from mpidl.importers.formats.recipes import reject_recipe_format
from mpidl.importers.opener.file import find_results
from mpidl.importers.tables.folders import is_table_folder
from mpidl.importers.tables.importer import TableImporter
from mpidl.options import Place, Section

# The order matters: the first importer that claims a request reads it, or else the first that
# accepts its path. IDX comes last, because it accepts files without a suffix.
IMPORTERS: Registry[type[Importer]] = Registry(
    "format",
    "--format",
    {
        "csv": "mpidl.importers.formats.tabular:CsvImporter",
        "npz": "mpidl.importers.formats.numpy_arrays:NpzImporter",
        "npy": "mpidl.importers.formats.numpy_arrays:NpyImporter",
        "matlab": "mpidl.importers.formats.matlab:MatlabImporter",
        "hdf5-table": "mpidl.importers.formats.tabular:Hdf5TableImporter",
        "hdf5": "mpidl.importers.hdf5.importer:Hdf5Importer",
        "parquet": "mpidl.importers.formats.tabular:ParquetImporter",
        "huggingface": "mpidl.importers.formats.images:HuggingFaceImporter",
        "netcdf": "mpidl.importers.formats.netcdf:NetcdfImporter",
        "zarr": "mpidl.importers.formats.zarr:ZarrImporter",
        "webdataset": "mpidl.importers.formats.webdataset:WebDatasetImporter",
        "images": "mpidl.importers.formats.images:ImagesImporter",
        "text": "mpidl.importers.formats.text:TextImporter",
        "idx": "mpidl.importers.formats.numpy_arrays:IdxImporter",
    },
)

NAMED_FORMATS = ("npz", "matlab", "hdf5", "netcdf", "zarr")  # their files hold named arrays
_OPTION_PLACE = Place(
    origin=lambda key: f"--{key.replace('_', '-')}", remedy="see 'mpidl shard --help'"
)


def claimed_format(request: ReadRequest) -> str | None:
    """Return the format that the user names, else the first whose importer claims the request."""
    if request.format or find_results(request.paths[0]):
        return request.format
    for path in request.paths:
        require_existing(path)
    return next((name for name, importer in IMPORTERS.items() if importer.claims(request)), None)


def choose_importer(
    paths: Sequence[Path], format: str | None, options: Mapping[str, Any]
) -> tuple[type[Importer], Section]:
    """Return the importer of a format and its parsed options. None detects the format.

    Raises:
        DataError: A file is missing or has no known format, or an option does not apply.
    """
    if results := find_results(paths[0]):
        from mpidl.importers.formats.opened import OPENED_IMPORTERS

        importer = OPENED_IMPORTERS[results.kind]
        for key in sorted(options.keys() - importer.Options.keys().keys()):
            option = f"--{key.replace('_', '-')}"
            what = f"does not apply to a {results.kind}"
            raise DataError(what, option=option, remedy=f"omit {option}")
        return importer, importer.Options.read(options, _OPTION_PLACE)
    for path in paths:
        require_existing(path)
    name = format or detect_format(paths[0], options)
    return IMPORTERS[name], _read_options(name, options)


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
    from mpidl.importers.formats.netcdf import is_classic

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


def _read_options(name: str, given: Mapping[str, Any]) -> Section:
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


def choose_table_importers(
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


def are_tables(paths: Sequence[Path], format: str | None = None) -> bool:
    """Return whether all paths hold a table."""
    try:
        importers = [choose_importer([path], format, {})[0] for path in paths]
    except DataError:  # such as a folder, which only the options tell how to read
        return False
    is_table = all(issubclass(importer, TableImporter) for importer in importers)
    return is_table and all(find_results(p) or p.is_file() or is_table_folder(p) for p in paths)


def list_formats(path: Path) -> list[str]:
    """Return the formats that a path looks like."""
    return [name for name, importer in IMPORTERS.items() if importer.accepts(path)]


def list_options(path: Path) -> set[str]:
    """Return the format options that may apply to a path."""
    formats = [] if find_results(path) else list_formats(path)
    if not formats or formats[0] in NAMED_FORMATS:  # the options themselves may choose among these
        formats += NAMED_FORMATS
    return {key for name in formats for key in IMPORTERS.options(name).keys()}


def describe_formats() -> str:
    """Return a one-line description of all formats, for help and messages."""
    return "; ".join(f"{name}: {importer.INPUT}" for name, importer in IMPORTERS.items())


def holds_named_arrays(path: Path, importer: type[Importer]) -> bool:
    """Return whether an importer reads a file as arrays with names."""
    if results := find_results(path):
        return results.kind != "DataFrame"
    return any(importer is IMPORTERS[name] for name in NAMED_FORMATS)
