"""Converts predictions to the format of the file suffix. CSV and NPZ are for small outputs only."""

from __future__ import annotations

import io
import json
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.storage import hdf5
from mpidl.errors import ConfigError, DataError
from mpidl.files import check_folder, partial_path, publish, publish_new, writing
from mpidl.inference.inputs.ids import KEY, SAMPLE, Columns
from mpidl.storage import SealFor, choose_protection, write_stream

HDF5, TABLE = ".h5", ".csv"
ABOUT = "prediction"  # HDF5 attribute with JSON metadata on the model, data and outputs
MOST_BYTES = 256 << 20  # size limit of CSV and NPZ output
ROWS = 1 << 20  # rows per read
# Positions of the sample index, key and class name columns in a table
IDS = ("last", "first", "none")
_BEFORE = "0.1.0"  # version string of the releases that put the index and key columns first
CELLS = 1 << 20  # cells that are formatted at a time


def check_target(path: Path) -> None:
    """Validate the output path before any work is done.

    Raises:
        ConfigError: The suffix is unknown, or the folder does not exist.
    """
    if path.suffix not in SUFFIXES:
        raise ConfigError(
            f"unknown suffix {path.suffix!r}",
            file=path,
            remedy=f"use one of {', '.join(SUFFIXES)}",
        )
    check_folder(path)


def check_size(path: Path, size: int) -> None:
    """Reject CSV or NPZ output that is too large for rank 0 to write alone."""
    if path.suffix != HDF5 and size > MOST_BYTES:
        raise ConfigError(
            f"{size / 2**20:,.0f} MiB of predictions are too many for a {path.suffix} file, which "
            f"rank 0 writes alone (at most {MOST_BYTES >> 20} MiB)",
            file=path,
            remedy=f"write to {path.with_suffix(HDF5).name} instead: HDF5 has no size limit",
        )


def publish_result(partial: Path, final: Path, kept: Path, *, overwrite: bool) -> None:
    """Rename a completely written prediction file to its final name.

    Args:
        kept: The file to which the error message refers the user for the predictions.

    Raises:
        DataError: `final` exists and `overwrite` is false. It is left unchanged.
    """
    if overwrite:
        publish(partial, final)
    elif not publish_new(partial, final):
        raise DataError(
            "was created by another process meanwhile; the predictions are complete in "
            f"{kept.name}",
            file=final,
            remedy=f"rename {kept.name}",
        )


def export_predictions(
    source: Path,
    path: Path,
    names: Sequence[str],
    *,
    overwrite: bool,
    class_names: Sequence[str] = (),
    seal_for: SealFor = (),
    ids: str = "",
) -> None:
    """Convert datasets of an HDF5 file to CSV or NPZ.

    Args:
        source: The HDF5 file.
        path: The file; its suffix is one of `WRITERS`. A table has one column for each element.
        names: Names of the datasets.
        class_names: Class names, which a table lists in addition to the class indices.
        seal_for: The recipients, see `choose_protection`.
        ids: Where a table has its index, id and class name columns: "first", "last" or "none". The
            default is "last", or "first" if an old release started the prediction.

    Raises:
        DataError: The file cannot be written, or already exists.
    """
    with hdf5.open_file(source) as file:
        columns = {name: file[name][...] for name in names}
        ids = ids or ("first" if _writer_version(file) == _BEFORE else "last")
    named = _class_columns(columns, class_names) if path.suffix == TABLE and class_names else {}
    columns = _arrange(columns, named, ids)
    buffer = io.BytesIO()  # roughly bounded by `MOST_BYTES`
    WRITERS[path.suffix](buffer, columns)
    write_result(path, [buffer.getbuffer()], source, overwrite=overwrite, seal_for=seal_for)


def write_result(
    path: Path,
    pieces: Iterable[bytes | memoryview],
    source: Path,
    *,
    overwrite: bool,
    seal_for: SealFor = (),
) -> None:
    """Write a converted prediction file atomically.

    Args:
        pieces: The content, which may be generated lazily.
        source: The HDF5 file with the predictions.
        seal_for: The recipients, see `choose_protection`.

    Raises:
        DataError: The file cannot be written, or already exists.
    """
    partial = partial_path(path)
    try:
        with writing(path):
            write_stream(partial, pieces, choose_protection(seal_for).create_key())
            publish_result(partial, path, source, overwrite=overwrite)
    finally:
        with suppress(OSError):
            partial.unlink(missing_ok=True)


def _writer_version(file: Any) -> str:
    """Return the version of mpidl that started a prediction, or "" if it is unknown."""
    try:
        return str(json.loads(file.attrs[ABOUT])["version"])
    except (KeyError, TypeError, ValueError, RecursionError):
        return ""


def _class_columns(columns: Columns, class_names: Sequence[str]) -> Columns:
    """Return class name columns, keyed by the name of the matching class index column."""
    words = np.array([name.encode() for name in class_names])
    return {
        name: words[array]
        for name, array in columns.items()
        if name == "top_label" or (name == "label" and array.ndim == 1)
    }


def _arrange(columns: Columns, named: Columns, ids: str) -> Columns:
    """Order the columns of a table according to `ids`.

    Predictions come first by default, because programs may read columns by position.
    """
    leading = {name: columns[name] for name in (SAMPLE, KEY) if name in columns}
    predicted = {name: array for name, array in columns.items() if name not in leading}
    classes = {name.replace("label", "class"): array for name, array in named.items()}
    if ids == "none":
        return predicted
    if ids == "last":
        return predicted | classes | leading
    for name, array in predicted.items():  # each class name follows its index
        leading[name] = array
        if name in named:
            leading[name.replace("label", "class")] = named[name]
    return leading


def count_labels(source: Path, classes: int) -> list[int] | None:
    """Count the predictions of each class in an HDF5 file; None unless one label per sample."""
    with hdf5.open_file(source) as file:
        if "label" not in file or file["label"].ndim != 1:
            return None
        labels, counts = file["label"], np.zeros(classes, np.int64)
        for low in range(0, len(labels), ROWS):
            counts += np.bincount(labels[low : low + ROWS], minlength=classes)
        return [int(count) for count in counts]


def _write_npz(file: IO[bytes], columns: Columns) -> None:
    # Strip h5py's metadata from string dtypes, about which NumPy would warn.
    plain = {name: array.view(array.dtype.str) for name, array in columns.items()}
    np.savez(file, allow_pickle=False, **plain)


def write_csv(file: IO[bytes], columns: Columns) -> None:
    """Write a table with one column for each element of a sample."""
    from mpidl.inference.results.csv_text import CsvCells

    names: list[str] = []
    parts: list[NDArray[Any]] = []
    for name, array in columns.items():
        size = math.prod(array.shape[1:])
        names += [name] if array.ndim == 1 else [f"{name}_{index}" for index in range(size)]
        parts.extend(array.reshape(len(array), size).T)
    file.write(f"{','.join(names)}\n".encode())
    cells, step = CsvCells(), 1 + CELLS // len(parts)
    for low in range(0, len(parts[0]), step):
        file.write(cells.lines([cells.format(part[low : low + step]) for part in parts]))
    cells.note_changes()


Writer = Callable[[IO[bytes], Columns], None]
WRITERS: dict[str, Writer] = {".npz": _write_npz, TABLE: write_csv}
SUFFIXES = (HDF5, *WRITERS)
