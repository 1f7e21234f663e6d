"""Lists the files of a Parquet or Arrow folder, and the partition columns in their paths."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import takewhile
from pathlib import Path
from urllib.parse import unquote

from mpidl.data.sources.questions import or_opener
from mpidl.errors import DataError
from mpidl.importers.common.image_decoding import IMAGE_SUFFIXES, walk_files

ARROW_SUFFIXES = (".parquet", ".pq", ".arrow", ".arrows", ".feather")
JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")
PACKED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zip")
_SKIPPED = re.compile(r"(^|/)([._]|cache-)[^/=]*(/|$)")  # auxiliary files of Spark and `datasets`
_SPLIT = re.compile(r"(?:^|/)(train|validation|valid|val|dev|test)(?=[-./])")


def inner_suffix(path: Path) -> str:
    """Return a file's suffix in lowercase, without that of its compression."""
    return (path.with_suffix("") if path.suffix.lower() in PACKED_SUFFIXES else path).suffix.lower()


def is_table_folder(path: Path) -> bool:
    """Return whether a folder holds Parquet or Arrow files, and no images or Zarr arrays."""
    has_tables = False
    for file in walk_files(path) if path.is_dir() else ():
        if file.suffix.lower() in IMAGE_SUFFIXES or file.name in ("zarr.json", ".zgroup"):
            return False
        has_tables |= file.suffix.lower() in ARROW_SUFFIXES
    return has_tables


def list_table_files(paths: Sequence[Path]) -> list[Path]:
    """Replace each folder by its Parquet and Arrow files, in natural order."""
    return [file for path in paths for file in (_files_in(path) if path.is_dir() else [path])]


def _files_in(folder: Path) -> list[Path]:
    files = [file for file in walk_files(folder) if file.suffix.lower() in ARROW_SUFFIXES]
    return order_table_files(folder, files)


def order_table_files(folder: Path, files: Sequence[Path]) -> list[Path]:
    """Sort the files of a folder without the auxiliary ones, and check that they are one split."""
    files = [file for file in files if not _SKIPPED.search(str(file.relative_to(folder)))]
    splits = {split for file in files for split in _SPLIT.findall(str(file.relative_to(folder)))}
    if (folder / "_delta_log").exists() or any(folder.glob("metadata/*.metadata.json")):
        what = "is a Delta Lake or Iceberg table, whose files may include deleted rows"
        raise DataError(
            what,
            file=folder,
            remedy=or_opener(
                "export its current version to Parquet", "read it with its own library"
            ),
        )
    if len(splits) > 1 or not files:
        what = f"holds the splits {', '.join(sorted(splits))}" if files else "holds no tables"
        raise DataError(what, file=folder, remedy="name the folder or the files of one split")
    return sorted(files, key=lambda file: re.sub(r"\d+", lambda n: n[0].zfill(20), str(file)))


def partition_columns(
    paths: Sequence[Path], named: Collection[str] = ()
) -> dict[str, list[str | None]]:
    """Return the value in each file of the Hive partition columns: folders named KEY=VALUE.

    A key becomes a column if its folder is inside one of `paths`, if its value differs between the
    files, or if it is in `named`.
    """
    rows, inside = [], set(named)
    for path in paths:
        for file in list_table_files([path]):
            folders = takewhile(lambda name: "=" in name, file.absolute().parent.parts[::-1])
            pairs = [unquote(name).partition("=")[::2] for name in folders][::-1]
            rows.append({key: None if v == "__HIVE_DEFAULT_PARTITION__" else v for key, v in pairs})
            inside |= {unquote(part).partition("=")[0] for part in file.relative_to(path).parts}
    columns = {key: [row.get(key) for row in rows] for key in {k: 0 for row in rows for k in row}}
    return {key: cells for key, cells in columns.items() if key in inside or len(set(cells)) > 1}
