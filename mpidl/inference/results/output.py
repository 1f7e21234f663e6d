"""Converts predictions to the format of the file suffix. NPZ is for small outputs only."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import numpy as np

from mpidl.base.files import (
    check_folder,
    partial_path,
    prepare_partial,
    publish,
    publish_new,
    writing,
)
from mpidl.comm import phases
from mpidl.data.storage import hdf5
from mpidl.errors import ConfigError, DataError
from mpidl.inference.inputs.ids import KEY, SAMPLE, Columns
from mpidl.inference.results.layout import LENGTHS, OFFSETS, SIZES, PredictionLayout, split_ragged
from mpidl.storage import SealFor, choose_protection, write_stream

HDF5, NPZ, TABLE, METRICS = ".h5", ".npz", ".csv", ".json"
NETCDF = ".nc"  # the HDF5 file, with dimensions for all arrays
SUFFIXES = (HDF5, NPZ, TABLE, ".jsonl", ".parquet", NETCDF)
ABOUT = "prediction"  # HDF5 attribute with JSON metadata on the model, data and outputs
MAX_BYTES = 256 << 20  # size limit of NPZ output
SUM_BYTES = 1 << 30  # limit on the metric sums of all chunks
ROWS = 1 << 20  # rows per read
# Positions of the sample index, key and class name columns in a table
IDS = ("last", "first", "none", "source")
BLOCK_BYTES, BLOCK_ROWS = 1 << 21, 1 << 14  # limits on the rows that are converted at a time


def check_target(path: Path, suffixes: Sequence[str] = SUFFIXES) -> None:
    """Validate the output path before any work is done.

    Raises:
        ConfigError: The suffix is unknown, or the folder does not exist.
    """
    if path.suffix not in suffixes:
        raise ConfigError(
            f"unknown suffix {path.suffix!r}",
            file=path,
            remedy=f"use one of {', '.join(suffixes)}",
        )
    check_folder(path)


def check_columns(path: Path, layout: PredictionLayout) -> None:
    """Reject an output file format that cannot hold these predictions."""
    if layout.chunks * layout.sums * 8 > SUM_BYTES:
        raise ConfigError(
            f"the metrics have {layout.sums:,} numbers for each of {layout.chunks:,} chunks of "
            "samples, too many to store",
            option="--metrics",
            remedy="compute them with 'mpidl evaluate', without --out",
        )
    ragged = [name for name in layout.ragged if name not in layout.texts]
    forms = {**layout.columns, **layout.ragged}
    imaginary = [name for name, (_, dtype) in forms.items() if np.dtype(dtype).kind == "c"]
    if ragged and path.suffix == TABLE:
        what = f"a {TABLE} file cannot hold outputs of variable size: {', '.join(ragged)}"
    elif imaginary and path.suffix not in (HDF5, NPZ):
        what = f"a {path.suffix} file cannot hold complex numbers: {', '.join(imaginary)}"
    else:
        return check_size(path, layout.samples * (layout.row_bytes + layout.ragged_bytes))
    remedy = "write a .h5 or .npz file, or select other outputs with --output"
    raise ConfigError(what, option="--out", remedy=remedy)


def check_size(path: Path, size: int) -> None:
    """Reject NPZ output that is too large for rank 0 to hold in memory."""
    if path.suffix == NPZ and size > MAX_BYTES:
        raise ConfigError(
            f"{size / 2**20:,.0f} MiB of predictions are too many for a {path.suffix} file, which "
            f"rank 0 writes alone (at most {MAX_BYTES >> 20} MiB)",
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
        publish(partial, final, is_repeatable=False)
    elif not publish_new(partial, final, is_repeatable=False):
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
    layout: PredictionLayout | None = None,
) -> None:
    """Convert datasets of an HDF5 file to another format.

    Args:
        source: The HDF5 file.
        path: The file; its suffix is one of `SUFFIXES`.
        names: Names of the datasets.
        class_names: Class names, which a table lists in addition to the class indices.
        seal_for: The recipients, see `choose_protection`.
        ids: Where a table has its index, id and class name columns: "first", "last" or "none". The
            default is "last". "source" is like "last"; the layout has the source columns.
        layout: Names the datasets that hold strings and ids.

    Raises:
        DataError: The file cannot be written, or already exists.
    """
    from mpidl.inference.results.tables import ENCODERS  # imports pyarrow

    texts, keys = (layout.texts, layout.keys) if layout else ((), (KEY,))
    sources = layout.sources if layout else None
    added = layout.source_names if layout else []
    names = [*names, *added]

    def arrange(columns: Columns) -> Columns:
        if layout and layout.value_names and path.suffix == TABLE:
            columns = _split_values(columns, layout.value_names)
        columns = sources.with_dates(columns, as_text=path.suffix != NPZ) if sources else columns
        has_names = path.suffix != NPZ and class_names
        return _arrange(
            columns, _class_columns(columns, class_names) if has_names else {}, ids, (*keys, *added)
        )

    pieces: Iterable[bytes | memoryview]
    with hdf5.open_file(source) as file:
        if path.suffix == NPZ:
            buffer = io.BytesIO()  # roughly bounded by `MAX_BYTES`
            _write_npz(buffer, arrange({name: file[name][...] for name in names}))
            pieces = [buffer.getbuffer()]
        else:
            blocks = map(arrange, _read_blocks(file, names, texts))
            pieces = ENCODERS[path.suffix](blocks, str(file.attrs.get(ABOUT, "")))
        write_result(path, pieces, source, overwrite=overwrite, seal_for=seal_for)


def _split_values(columns: Columns, names: Sequence[str]) -> Columns:
    """Replace the array "value" by one column for each element. Names that clash get its index."""
    split: Columns = {}
    for key, array in columns.items():
        if key != "value" or array.ndim == 1 or array[0].size != len(names):
            split[key] = array
            continue
        for index, column in enumerate(array.reshape(len(array), -1).T):
            name = f"value_{names[index]}"
            while name in columns or name in split:
                name += f"_{index}"
            split[name] = column
    return split


def _read_blocks(file: Any, names: Sequence[str], texts: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield consecutive rows. A variable-size output becomes a list, in place of its lengths."""
    ragged = {
        name + LENGTHS: name for name in names if {name + LENGTHS, name + OFFSETS} <= {*names}
    }
    joined = {name + suffix for name in ragged.values() for suffix in ("", OFFSETS)}
    samples, size = len(file[names[0]]), sum(file[name].nbytes for name in names)
    step = min(BLOCK_ROWS, 1 + BLOCK_BYTES * samples // max(size, 1))
    for low in range(0, samples, step):
        phases.note_progress()
        block = {}
        for name in (name for name in names if name not in joined):
            values = file[name][low : low + step]
            if name in ragged:
                name, start = ragged[name], int(file[ragged[name] + OFFSETS][low])
                stored = file[name][start : start + int(values.sum())]
                values = split_ragged(stored, values, is_text=name in texts)
            block[name] = values
        yield block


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
            prepare_partial(path)
            write_stream(partial, pieces, choose_protection(seal_for).create_key())
            publish_result(partial, path, source, overwrite=overwrite)
    finally:
        with suppress(OSError):
            partial.unlink(missing_ok=True)


def _class_columns(columns: Columns, class_names: Sequence[str]) -> Columns:
    """Return class name columns, keyed by the name of the matching class index column."""
    words = np.array([name.encode() for name in class_names])
    return {
        name: words[array]
        for name, array in columns.items()
        if name == "top_label" or (name == "label" and array.ndim == 1)
    }


def _arrange(columns: Columns, named: Columns, ids: str, keys: Sequence[str]) -> Columns:
    """Order the columns of a table according to `ids`.

    Predictions come first by default, because programs may read columns by position.
    """
    leading = {name: columns[name] for name in (SAMPLE, *keys) if name in columns}
    predicted = {name: array for name, array in columns.items() if name not in leading}
    classes = {name.replace("label", "class"): array for name, array in named.items()}
    if ids == "none":
        return predicted
    if ids != "first":
        return predicted | classes | leading
    for name, array in predicted.items():  # each class name follows its index
        leading[name] = array
        if name in named:
            leading[name.replace("label", "class")] = named[name]
    return leading


def count_labels(source: Path, classes: int) -> list[int] | None:
    """Count the predictions of each class in an HDF5 file; None unless one label per sample."""
    with hdf5.open_file(source) as file:
        if "label" not in file or file["label"].ndim != 1 or "label" + SIZES in file:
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
    from mpidl.inference.results.tables import encode_csv

    file.writelines(encode_csv([columns]))


Writer = Callable[[IO[bytes], Columns], None]
WRITERS: dict[str, Writer] = {NPZ: _write_npz, TABLE: write_csv}
