"""Chooses between the HDF5 files of a folder and its tables or images."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from mpidl.base.files import reading
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.comm import launcher
from mpidl.errors import DataError
from mpidl.importers.common.image_decoding import IMAGE_SUFFIXES
from mpidl.importers.tables.folders import ARROW_SUFFIXES

MAX_NAMED = 3  # files in a message


def list_folder_files(path: Path, names: Sequence[str], format: str | None) -> list[Path]:
    """Return the HDF5 files of a folder, or the path itself if another importer reads it.

    Args:
        names: The fields that the user or a trained model names.

    Raises:
        DataError: The folder has several kinds of data, and no option chooses one.
    """
    from mpidl.importers.hdf5.paths import NETCDF_SUFFIXES, SUFFIXES, list_hdf5_files

    with reading(path):
        entries = sorted(path.iterdir()) if path.is_dir() else []
    if any(entry.is_dir() or entry.name == "manifest.json" for entry in entries):
        return [path]
    suffixes = {entry.suffix.lower() for entry in entries}
    images = sum(entry.suffix.lower() in IMAGE_SUFFIXES for entry in entries)  # one is no dataset
    has_others = format is None and (images > 1 or not suffixes.isdisjoint(ARROW_SUFFIXES))
    if suffixes.isdisjoint(SUFFIXES) and (has_others or suffixes.isdisjoint(NETCDF_SUFFIXES)):
        return [path]
    files = list(map(Path, list_hdf5_files([path])))
    if format is not None:
        return files if format in ("hdf5", "hdf5-table", "netcdf", "matlab") else [path]
    if not has_others:
        return files
    kinds = {"hdf5": SUFFIXES, "parquet": ARROW_SUFFIXES, "images": IMAGE_SUFFIXES}
    members = {
        kind: [entry.name for entry in entries if entry.suffix.lower() in endings]
        for kind, endings in kinds.items()
    }
    if names:
        reads_hdf5 = _has_array(files[0], names)
        omitted = members["parquet"] + members["images"] if reads_hdf5 else members["hdf5"]
        if not launcher.rank():
            logger.notice(
                f"{path}: the field names select other files than {list_names(omitted, MAX_NAMED)}"
            )
        return files if reads_hdf5 else [path]
    listed = "; ".join(list_names(each, MAX_NAMED) for each in members.values() if each)
    raise DataError(
        f"has several kinds of data: {listed}",
        file=path,
        option="--format",
        remedy="add " + " or ".join(f"--format {kind}" for kind in kinds if members[kind]),
    )


def _has_array(path: Path, names: Sequence[str]) -> bool:
    """Return whether an HDF5 file may have one of the named arrays or columns."""
    from mpidl.importers.formats.tabular import Hdf5TableImporter
    from mpidl.importers.hdf5.discovery import list_variables, match_paths
    from mpidl.importers.hdf5.importer import needs_slices

    if needs_slices([path], names) or Hdf5TableImporter.accepts(path):
        return True
    with suppress(DataError):
        stored = [name for group in list_variables(path) for name in group]
        return any(match_paths(name, stored) for name in names)
    return False
