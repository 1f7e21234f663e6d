"""Predictions as files: the suffix chooses the format. Tables and archives are for small ones."""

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
from mpidl.inference.inputs.ids import KEY, SAMPLE
from mpidl.storage import SealFor, choose_protection, write_stream

Columns = dict[str, NDArray[Any]]
HDF5, TABLE = ".h5", ".csv"
ABOUT = "prediction"  # attribute of an HDF5 file: what the predictions are of, in JSON
MOST_BYTES = 256 << 20  # of a table or an archive
ROWS = 1 << 20  # that are read at once
# Where a table has what is no prediction: number, key and name of the class of each sample
IDS = ("last", "first", "none")
_BEFORE = "0.1.0"  # what releases called themselves that began tables with numbers and keys
_FORMATS = dict.fromkeys("iub", "%d")  # others as they are: reals in the fewest exact digits


def check_target(path: Path) -> None:
    """Refuse a file that could not be written, before any work.

    Raises:
        ConfigError: Its suffix is none of `SUFFIXES`, or its folder does not exist.
    """
    if path.suffix not in SUFFIXES:
        raise ConfigError(
            f"unknown suffix {path.suffix!r}",
            file=path,
            remedy=f"use one of {', '.join(SUFFIXES)}",
        )
    check_folder(path)


def check_size(path: Path, size: int) -> None:
    """Refuse a table or an archive that would be too large for rank 0."""
    if path.suffix != HDF5 and size > MOST_BYTES:
        raise ConfigError(
            f"{size / 2**20:,.0f} MiB of predictions are too many for a file {path.suffix}, which "
            f"rank 0 writes alone (at most {MOST_BYTES >> 20} MiB)",
            file=path,
            remedy=f"name a file {path.with_suffix(HDF5).name}: all ranks write it, of any size",
        )


def publish_result(partial: Path, final: Path, kept: Path, *, overwrite: bool) -> None:
    """Give a complete file its final name.

    Args:
        kept: Where the predictions are, should there be a file of that name by now.

    Raises:
        DataError: There is one; it is left as it is.
    """
    if overwrite:
        publish(partial, final)
    elif not publish_new(partial, final):
        raise DataError(
            f"was made by somebody else meanwhile; the predictions are complete in {kept.name}",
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
    """Write some datasets of an HDF5 file as a table or an archive.

    Args:
        source: The HDF5 file.
        path: The file; its suffix is one of `WRITERS`. A table has one column for each element.
        names: Names of the datasets.
        class_names: Names of classes that are words; a table has them beside the numbers.
        seal_for: The recipients, see `choose_protection`.
        ids: One of `IDS`; empty: last, or as an earlier release would have it that has begun.

    Raises:
        DataError: The file cannot be written, or there is one.
    """
    with hdf5.open_file(source) as file:
        columns = {name: file[name][...] for name in names}
        ids = ids or ("first" if _began(file) == _BEFORE else "last")
    named = _named(columns, class_names) if path.suffix == TABLE and class_names else {}
    columns = _arrange(columns, named, ids)
    held = io.BytesIO()  # of at most `MOST_BYTES`, or about
    WRITERS[path.suffix](held, columns)
    write_result(path, [held.getbuffer()], source, overwrite=overwrite, seal_for=seal_for)


def write_result(
    path: Path,
    pieces: Iterable[bytes | memoryview],
    source: Path,
    *,
    overwrite: bool,
    seal_for: SealFor = (),
) -> None:
    """Write a file that is made of predictions.

    Args:
        pieces: Its content, which is made while it is written.
        source: The HDF5 file with the predictions.
        seal_for: The recipients, see `choose_protection`.

    Raises:
        DataError: The file cannot be written, or there is one.
    """
    partial = partial_path(path)
    try:
        with writing(path):
            write_stream(partial, pieces, choose_protection(seal_for).create_key())
            publish_result(partial, path, source, overwrite=overwrite)
    finally:
        with suppress(OSError):
            partial.unlink(missing_ok=True)


def _began(file: Any) -> str:
    """The version of mpidl that has begun a prediction, as it called itself; empty if unknown."""
    try:
        return str(json.loads(file.attrs[ABOUT])["version"])
    except (KeyError, TypeError, ValueError, RecursionError):
        return ""


def _named(columns: Columns, class_names: Sequence[str]) -> Columns:
    """Columns with the names of predicted classes, by that of their numbers."""
    words = np.array([name.encode() for name in class_names])
    return {
        name: words[array]
        for name, array in columns.items()
        if name == "top_label" or (name == "label" and array.ndim == 1)
    }


def _arrange(columns: Columns, named: Columns, ids: str) -> Columns:
    """The columns of a table in their order.

    Programs read tables by position too: predictions come first, as they have from the start.
    """
    own = {name: columns[name] for name in (SAMPLE, KEY) if name in columns}
    found = {name: array for name, array in columns.items() if name not in own}
    classes = {name.replace("label", "class"): array for name, array in named.items()}
    if ids == "none":
        return found
    if ids == "last":
        return found | classes | own
    for name, array in found.items():  # names of classes behind their numbers
        own[name] = array
        if name in named:
            own[name.replace("label", "class")] = named[name]
    return own


def count_labels(source: Path, classes: int) -> list[int] | None:
    """Samples of each predicted class; None where there is no class for each sample.

    Args:
        source: The HDF5 file.
    """
    with hdf5.open_file(source) as file:
        if "label" not in file or file["label"].ndim != 1:
            return None
        labels, counts = file["label"], np.zeros(classes, np.int64)
        for low in range(0, len(labels), ROWS):
            counts += np.bincount(labels[low : low + ROWS], minlength=classes)
        return [int(count) for count in counts]


def _write_npz(file: IO[bytes], columns: Columns) -> None:
    # without the notes of h5py on the dtypes of texts, of which NumPy would warn
    plain = {name: array.view(array.dtype.str) for name, array in columns.items()}
    np.savez(file, allow_pickle=False, **plain)


def write_csv(file: IO[bytes], columns: Columns) -> None:
    """Write a table with one column for each element of a sample."""
    names: list[str] = []
    formats: list[str] = []
    parts: list[NDArray[Any]] = []
    for name, array in columns.items():
        size = math.prod(array.shape[1:])
        names += [name] if array.ndim == 1 else [f"{name}_{index}" for index in range(size)]
        formats += [_FORMATS.get(array.dtype.kind, "%s")] * size
        flat = array.reshape(len(array), size)
        parts.extend(_quoted(flat).T if array.dtype.kind == "S" else flat.T)
    # a record holds each column in its own dtype: large numbers stay whole
    kinds = np.dtype([(str(index), part.dtype) for index, part in enumerate(parts)])
    table = np.rec.fromarrays(parts, dtype=kinds)
    header = ",".join(names)
    np.savetxt(
        file, table, fmt=formats, delimiter=",", header=header, comments="", encoding="utf-8"
    )


def _quoted(texts: NDArray[Any]) -> NDArray[Any]:
    """Texts as cells of a table: in quotes, which may hold commas and line ends (RFC 4180)."""
    words = np.char.replace(np.char.decode(texts, "utf-8", "backslashreplace"), '"', '""')
    return np.char.add(np.char.add('"', words), '"')


Writer = Callable[[IO[bytes], Columns], None]
WRITERS: dict[str, Writer] = {".npz": _write_npz, TABLE: write_csv}
SUFFIXES = (HDF5, *WRITERS)
