"""Chooses between the HDF5 files of a folder and its tables or images, and reports the choice."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from mpidl.data.sources.image_decoding import IMAGE_SUFFIXES
from mpidl.data.tables.folders import ARROW_SUFFIXES
from mpidl.errors import DataError
from mpidl.files import reading
from mpidl.messages import list_names

MAX_NAMED = 3  # files in a message


@dataclass
class FolderChoice:
    """The choices for the folders among one command's inputs.

    Attributes:
        failure: Why the tables or images are unreadable. If it is set, the HDF5 files are chosen.
        skips_hdf5: Whether a folder's HDF5 files were omitted.
    """

    failure: str = ""
    skips_hdf5: bool = False
    warnings: list[str] = field(default_factory=list)

    def list_files(self, path: Path, names: Sequence[str], format: str | None) -> list[Path]:
        """Return the HDF5 files of a folder, or the path itself if another importer reads it.

        Args:
            names: The fields that the user or a trained model names.
        """
        from mpidl.data.formats.hdf5_samples import NETCDF_SUFFIXES, SUFFIXES, list_hdf5_files

        with reading(path):
            entries = sorted(path.iterdir()) if path.is_dir() else []
        if any(entry.is_dir() or entry.name == "manifest.json" for entry in entries):
            return [path]
        suffixes = {entry.suffix.lower() for entry in entries}
        has_others = format is None and not suffixes.isdisjoint([*ARROW_SUFFIXES, *IMAGE_SUFFIXES])
        if suffixes.isdisjoint(SUFFIXES) and (has_others or suffixes.isdisjoint(NETCDF_SUFFIXES)):
            return [path]
        files = list(map(Path, list_hdf5_files([path])))
        if format is not None:
            return files if format in ("hdf5", "hdf5-table", "netcdf", "matlab") else [path]
        tables = [entry for entry in entries if entry.suffix.lower() in ARROW_SUFFIXES]
        images = [entry for entry in entries if entry.suffix.lower() in IMAGE_SUFFIXES]
        if not (tables or images):
            return files
        if self.failure:
            self._warn(path, tables + images, f"they cannot be read: {self.failure}")
            return files
        if names:
            reads_hdf5 = _has_array(files[0], names)
        else:  # a few plots may outnumber the files that they show
            with reading(path):
                reads_hdf5 = len(files) > len(tables) and _total_size(files) > _total_size(images)
        if not reads_hdf5:
            self.skips_hdf5 = True
            self._warn(path, files, "--format hdf5 reads them instead")
            return [path]
        if tables:
            self._warn(path, tables, "--format parquet reads them instead")
        if images:
            self._warn(path, images, "--format images reads them instead")
        return files

    def _warn(self, folder: Path, omitted: Sequence[Path], remedy: str) -> None:
        names = list_names((file.name for file in omitted), MAX_NAMED)
        self.warnings.append(
            f"{folder} has several kinds of data, and these files are omitted: {names}; {remedy}"
        )


def _total_size(files: Sequence[Path]) -> int:
    return sum(file.stat().st_size for file in files)


def _has_array(path: Path, names: Sequence[str]) -> bool:
    """Return whether an HDF5 file may have one of the named arrays or columns."""
    from mpidl.data.formats.hdf5 import needs_slices
    from mpidl.data.formats.tabular import Hdf5TableImporter
    from mpidl.data.sources.hdf5_discovery import list_variables, match_paths

    if needs_slices([path], names) or Hdf5TableImporter.accepts(path):
        return True
    with suppress(DataError):
        stored = [name for group in list_variables(path) for name in group]
        return any(match_paths(name.strip("/"), stored) for name in names)
    return False
