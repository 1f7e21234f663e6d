"""Importers of tables: CSV and other text, Excel, Parquet, Arrow, and HDF5 tables."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, structs

from mpidl.base.files import reading
from mpidl.comm.context import Context, together
from mpidl.data.schema.field import DIALECT
from mpidl.data.schema.plan import ColumnPlan, LinePlan, ReadingPlan
from mpidl.data.sources.source import Roles, Source
from mpidl.data.storage.hdf5 import SIGNATURE
from mpidl.errors import DataError, MpidlError
from mpidl.importers.common.image_decoding import ImageOptions
from mpidl.importers.hdf5.discovery import list_variables
from mpidl.importers.tables.folders import (
    ARROW_SUFFIXES,
    JSON_SUFFIXES,
    inner_suffix,
    is_table_folder,
    list_table_files,
    partition_columns,
)
from mpidl.importers.tables.importer import TableImporter
from mpidl.importers.tables.source import TableFile
from mpidl.importers.tables.text.content import WORKBOOKS, is_workbook, open_bytes
from mpidl.importers.tables.text.dialect import DELIMITER, SEPARATORS, parse_separator
from mpidl.options import Place, Section

if TYPE_CHECKING:
    from mpidl.importers.tables.text.opening import TextHints
    from mpidl.importers.tables.text.table import TextTable

_TEXTS = (".txt", ".data", ".asc", ".prn", ".tab")  # suffixes of either tables or prose


def _is_plain_text(path: Path) -> bool:
    with reading(path), open(path, "rb") as file:
        return b"\0" not in file.read(512)


class CsvImporter(TableImporter):
    """Imports text tables. Feature columns form the vector "features", label columns "label"."""

    INPUT = "CSV and other delimited text, optionally compressed, or an Excel workbook"
    SUFFIXES = (".csv", ".csv.gz", ".tsv", ".tsv.gz", ".dat", *WORKBOOKS)

    class Options(Section, frozen=True):
        """How to read a table.

        Attributes:
            header: Whether the first line names the columns (default: detected).
            separator: Column separator: comma, semicolon, tab, space, or a single character
                (default: detected).
            encoding: Encoding of a text file without a byte order mark, such as cp1252 (default:
                UTF-8).
            skip_rows: Number of lines at the top that hold no data, including --header-row if that
                is given (default: detected).
            header_row: Number of the line with the column names; the first line is 1 (default:
                detected).
            skip_footer: Number of lines at the end that hold no data; 0 keeps all rows (default:
                detected).
            comment: Prefix of comment lines, or "none" (default: detected).
            sheet: Name or number of a workbook's sheet (default: the first visible sheet with the
                named columns).
            text: Comma-separated names of the columns that hold free text.
            template: Build the model's input from fields, as in "prompt={title}: {turns[0]}"; or
                alpaca, sharegpt or openai. May be given once for each input.
        """

        header: bool | None = None
        separator: str | None = None
        encoding: str | None = None
        skip_rows: Annotated[int, Meta(ge=0)] | None = None
        header_row: Annotated[int, Meta(ge=1)] | None = None
        skip_footer: Annotated[int, Meta(ge=0)] | None = None
        comment: Annotated[str, Meta(min_length=1, max_length=20)] | None = None
        sheet: Annotated[str, Meta(min_length=1, max_length=1000)] | None = None
        text: str | None = None
        template: tuple[str, ...] = ()

        def check(self, place: Place) -> None:
            if self.separator is not None and not DELIMITER.fullmatch(
                parse_separator(self.separator)
            ):
                remedy = f"use one of {', '.join(SEPARATORS.values())}, or one character"
                what = f"{self.separator!r} cannot separate columns"
                raise place.error(what, "separator", remedy=remedy)
            if self.header is False and self.header_row:
                what = "a file without a header has no header row"
                raise place.error(what, "header_row", remedy="use --skip-rows with --no-header")

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Accept the known suffixes, and other text files if their content is a table."""
        suffix = inner_suffix(path)
        if not path.is_file() or suffix in cls.SUFFIXES:
            return path.is_file()
        if suffix not in _TEXTS and (suffix or not _is_plain_text(path)):  # spares a slow import
            return False
        from mpidl.importers.tables.text.opening import is_table

        return is_table(path)

    @classmethod
    def open(
        cls, paths: Sequence[Path], roles: Roles, options: Any, context: Context | None = None
    ) -> Source:
        with together(context, "opening a table"):
            if options.sheet and not any(map(is_workbook, paths)):
                what, remedy = "is not a workbook, so it has no sheets", "omit --sheet"
                raise DataError(what, file=paths[0], option="--sheet", remedy=remedy)
            if not (options.text or options.template or roles.known):
                options = cls._with_preset(paths[0], roles, options)
        if options.text or options.template or roles.plan.columns:
            from mpidl.importers.formats.huggingface import is_record_plan, open_records

            if options.text or options.template or is_record_plan(roles.plan):
                return open_records(paths, roles, ImageOptions(), structs.asdict(options), context)
        source = super().open(paths, roles, options, context)
        given = {key: getattr(options, key) for key in DIALECT}
        dialect = _trained_dialect(roles) | {k: str(v) for k, v in given.items() if v is not None}
        if not dialect or "features" not in source.metadata:
            return source
        return source.with_metadata({"features": {"reference": dialect}})

    @staticmethod
    def _with_preset(path: Path, roles: Roles, options: Options) -> Options:
        """Add the template for Alpaca records, which batch jobs also detect."""
        if roles.labels or roles.features or not path.is_file() or is_workbook(path):
            return options
        head = open_bytes(path, options.encoding).head(1024)
        if b"instruction" not in head or b"output" not in head:  # spares tables the detection
            return options
        from mpidl.importers.formats.huggingface import find_csv_preset

        preset = find_csv_preset(path, roles, structs.asdict(options))
        return structs.replace(options, template=preset) if preset else options

    @classmethod
    def table(
        cls, paths: Sequence[Path], roles: Roles, options: Options, context: Context | None
    ) -> TableFile:
        from mpidl.importers.tables.columns.choice import is_row
        from mpidl.importers.tables.text.opening import TextHints
        from mpidl.importers.tables.text.table import open_text

        expected = (*roles.labels, *roles.features, *roles.known, *roles.plan.columns)
        separator = parse_separator(options.separator or "")
        given = LinePlan(*(getattr(options, key) for key in LinePlan.__struct_fields__))
        lines = roles.plan.with_words(ReadingPlan(lines=given)).lines or given
        hints = TextHints(options.header, options.encoding, separator, expected, lines)
        hints = structs.replace(hints, same_units={**roles.plan.same_units})
        hints = structs.replace(hints, keeps_empty=roles.keeps_empty_rows)
        if roles.known and lines != given:  # the file may be laid out unlike the training data
            inherited = [key for key, value in structs.asdict(given).items() if value is None]
            fits = _has_columns(paths[0], hints, roles, context)
            hints = structs.replace(hints, lines=lines if fits else given, inherited=inherited)
        table, hints = _open_as_trained(paths, hints, roles, context)
        if table.named and hints.header is None and is_row(table.names, roles):
            table = open_text(paths, context, structs.replace(hints, header=False))
        table = replace(table, lines=None if lines == LinePlan() else lines)
        if paths[0].suffix.lower() != ".txt":
            return table
        note = (
            f"{paths[0].name} holds a table, and is read as one (--format text reads it as prose)"
        )
        return replace(table, notes=(note, *table.notes))


def _trained_dialect(roles: Roles) -> dict[str, str]:
    """Return the options in `DIALECT` that were given for a model's training data."""
    reference = next(iter(roles.known.values()), {})
    return {key: str(reference[key]) for key in DIALECT if key in reference}


def _open_as_trained(
    paths: Sequence[Path], hints: TextHints, roles: Roles, context: Context | None
) -> tuple[TextTable, TextHints]:
    """Open a text table, with the dialect of the training data if detection fails. Collective."""
    from mpidl.importers.tables.text.table import open_text

    trained = _trained_dialect(roles)
    if "encoding" in trained and hints.encoding is None:
        with suppress(DataError):  # text in another encoding is seldom valid UTF-8
            return _open_as_trained(paths, structs.replace(hints, encoding="utf-8"), roles, context)
        hints = structs.replace(hints, encoding=trained["encoding"])
    if trained and not _has_columns(paths[0], hints, roles, context):
        separator = hints.separator or parse_separator(trained.get("separator", ""))
        header = trained["header"] == "True" if "header" in trained else None
        header = header if hints.header is None else hints.header
        hints = structs.replace(hints, separator=separator, header=header)
    return open_text(paths, context, hints), hints


def _has_columns(path: Path, hints: TextHints, roles: Roles, context: Context | None) -> bool:
    """Return whether a file opened with `hints` has columns of the training data. Collective."""
    from mpidl.importers.tables.text.opening import open_rows

    with together(context, "opening a table"), suppress(DataError):
        header = open_rows(path, hints).header
        names = header.names if header.named else ("column1",)
        return not set(names).isdisjoint([*roles.plan.columns, *roles.plan.names])
    return False


class ParquetImporter(TableImporter):
    """Imports columnar files. Numeric columns form the vector "features", label columns "label".

    Each list column becomes a separate field.
    """

    INPUT = "Parquet, Arrow, Feather or JSONL tables, or a partitioned Parquet folder"
    SUFFIXES = (*ARROW_SUFFIXES, *JSON_SUFFIXES)

    class Options(Section, frozen=True):
        """How to read JSON.

        Attributes:
            encoding: Encoding of a text file without a byte order mark, such as cp1252 (default:
                UTF-8).
        """

        encoding: str | None = None

    @classmethod
    def accepts(cls, path: Path) -> bool:
        is_json = inner_suffix(path) in JSON_SUFFIXES and path.is_file()
        return is_json or super().accepts(path) or is_table_folder(path)

    @classmethod
    def open(
        cls, paths: Sequence[Path], roles: Roles, options: Any, context: Context | None = None
    ) -> Source:
        from mpidl.importers.tables.columns.kinds import is_id

        with together(context, "listing the files"):
            files, keys = list_table_files(paths), partition_columns(paths)
        # Naming the partition columns keeps them if the files must be read one by one.
        plan = roles.plan.with_words(ReadingPlan(dict.fromkeys(keys, ColumnPlan())))
        source = super().open(files, replace(roles, plan=plan), options, context)
        notes = [f"folder names provide the column(s) {', '.join(keys)}"] if keys else []
        columns = () if roles.known else (source.plan or plan).columns.items()
        prose = [name for name, column in columns if column.kind in ("text", "id")]
        prose = [name for name in prose if not is_id(name, roles.plan.column(name))]
        notes += [f"if {name!r} is free text to train on, add --text {name}" for name in prose[:1]]
        return replace(source, notes=(*source.notes, *notes))

    @classmethod
    def table(
        cls, paths: Sequence[Path], roles: Roles, options: Options, context: Context | None
    ) -> TableFile:
        from mpidl.importers.tables.arrow_file import ArrowTable

        named = {*roles.plan.columns, *roles.labels, *roles.features}
        return ArrowTable(paths, named=named, encoding=options.encoding)


class TableOptions(Section, frozen=True):
    """Which table to read.

    Attributes:
        table: HDF5 path of the table in each file (default: the only table).
    """

    table: str | None = None


class Hdf5TableImporter(TableImporter):
    """Imports HDF5 compound datasets, PyTables tables and pandas data frames."""

    INPUT = "HDF5 files with a table of named columns, as written by pandas and PyTables"
    SUFFIXES = (".h5", ".hdf5", ".hdf")
    Options = TableOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Accept files that contain a table and no other arrays."""
        if not super().accepts(path):
            return False
        from mpidl.importers.tables.hdf5_table import find_tables

        try:
            with open(path, "rb") as file:
                if file.read(len(SIGNATURE)) != SIGNATURE:
                    return False
            tables = find_tables(path)
            arrays = [name for name, var in list_variables(path)[0].items() if not var.coordinate]
            return bool(tables) and all(
                any(name.startswith(f"{table}/") or not table for table in tables)
                for name in arrays
            )
        except (MpidlError, OSError):
            return False  # the array importer reports the error

    @classmethod
    def table(
        cls, paths: Sequence[Path], roles: Roles, options: TableOptions, context: Context | None
    ) -> TableFile:
        from mpidl.importers.tables.hdf5_table import Hdf5Table

        return Hdf5Table(paths, options.table, roles.plan)
