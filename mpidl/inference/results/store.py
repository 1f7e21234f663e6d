"""A resumable HDF5 prediction file that all ranks write in parallel.

Rank 0 creates the file with contiguous, preallocated datasets. Ranks then write rows directly at
their byte offsets, without HDF5 or MPI, so a killed rank cannot corrupt the file. A chunk is done
once its rank's journal lists it. The dataset `done` has one byte per chunk, which is set to 1 after
the journals are merged and the chunk is verified. The file gets its final name when all are set.
Variable-size outputs go to `PartFiles` first, and rank 0 merges them at the end. The journals also
hold a `ChunkNote` for each chunk, with the digest of its inputs.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import (
    partial_path,
    reading,
    reserve,
    sharedfs,
    sync,
    write_atomically,
    writing,
)
from mpidl.base.files.decoding import decode_msgpack
from mpidl.base.files.outages import (
    ignoring_outages,
    retry_io,
)
from mpidl.base.log import logger
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.comm.objects import gather_to_root
from mpidl.data.storage import hdf5
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import (
    UNDECODABLE,
    DataError,
    UnreadableError,
    find_errno,
    is_access_failure,
)
from mpidl.inference.results import journal
from mpidl.inference.results.answers import AnswerFiles, KeptAnswers
from mpidl.inference.results.journal import ChunkNote
from mpidl.inference.results.layout import LENGTHS, OFFSETS, PredictionLayout
from mpidl.inference.results.output import ABOUT, NETCDF, publish_result
from mpidl.inference.results.parts import PartFiles, Place
from mpidl.inference.results.spilled import BLOCK_BYTES, SpilledArray
from mpidl.launch.supervisor.notes import note_chunk
from mpidl.migrations.predictions import lacks_row_checksums

Columns = Mapping[str, NDArray[Any] | SpilledArray]
Masks = Mapping[int, NDArray[np.bool_]]  # the rows to keep, of the chunks that have bad records
DONE, SUMS, CLASS_NAMES = "done", "sums", "class_names"
BOUNDS = "chunk_bounds"  # `PredictionLayout.bounds`
NOTE = "/note"  # no output has this name
PLACES = "part places"  # for each chunk and variable-size output: where its values are
SYNC_SECONDS = 5.0  # minimum time between syncs; a chunk counts as done only after a sync
MAX_FRAGMENTS = 4096  # partial pages that wait in memory for the next sync


class OtherPrediction(DataError):
    """Raised if an existing partial file belongs to a different prediction."""


class PredictionFile:
    """Creates or reopens a prediction file on all ranks, under `lock_partial`. Collective.

    Args:
        final: Path of the complete file.
        restart: Discard the output of an interrupted prediction.
        is_private: Close the unfinished files to others, as when they will replace a file.

    Attributes:
        pending: Chunks that are still to be computed, ascending.
        done: Number of samples that an interrupted prediction has finished.

    Raises:
        DataError: The file cannot be written, or belongs to a different prediction.
    """

    def __init__(
        self,
        final: Path,
        layout: PredictionLayout,
        context: Context,
        *,
        restart: bool,
        is_private: bool = False,
    ) -> None:
        self.final = final
        self._is_private = is_private
        self.path = partial_path(final)
        self.layout = layout
        self._is_netcdf = final.suffix == NETCDF
        self._context = context
        self._parts = PartFiles(self.path, context.rank)
        self._needs_notes, self._has_new_metadata = True, False
        self._offsets: dict[str, int] = context.on_root(
            lambda: self._prepare(restart), f"preparing {final}", dict[str, int]
        )
        self.pending: NDArray[np.int64] = context.on_root(
            self._find_pending, f"reading {self.path}", np.ndarray
        )
        with context.fail_together("opening the file of the predictions"), writing(self.path):
            self._writer = sharedfs.PageWriter(self.path)
        self.done = layout.samples - layout.count(self.pending)
        self._journal = journal.name_journal(self._parts.folder)
        self._unsynced = journal.JournalEntry()
        self._synced = time.monotonic()

    def _read_done(self) -> NDArray[np.bool_]:
        """Return for each chunk whether it is marked as done in the file."""
        with reading(self.path), open(self.path, "rb") as file:
            flags = os.pread(file.fileno(), self.layout.chunks, self._offsets[DONE])
        is_done: NDArray[np.bool_] = np.frombuffer(flags, np.uint8) == 1
        return is_done

    def _read_journals(self, paths: Sequence[Path]) -> Iterator[journal.JournalEntry]:
        for path in paths:
            yield from journal.read_entries(path, self.layout.chunks)

    def _find_pending(self) -> NDArray[np.int64]:
        is_done, noted = self._read_done(), set[int]()
        for entry in self._read_journals(journal.list_journals(self._parts.folder)):
            is_done[entry.chunks] = True
            noted |= entry.notes.keys()
        if self._needs_notes:
            is_done &= np.isin(np.arange(len(is_done)), list(noted))
        return np.flatnonzero(~is_done)

    def _encoded_notes(self) -> dict[int, bytes]:
        entries = self._read_journals(journal.list_journals(self._parts.folder))
        return {chunk: note for entry in entries for chunk, note in entry.notes.items()}

    def read_notes(self) -> dict[int, ChunkNote]:
        """Return the notes of the finished chunks, in order. Call it on rank 0."""
        try:
            return {
                chunk: decode_msgpack(self._decode(NOTE, chunk, note), ChunkNote)
                for chunk, note in sorted(self._encoded_notes().items())
                if 0 <= chunk < self.layout.chunks
            }
        except UNDECODABLE as error:
            raise self._parts.damaged() from error

    def open_answers(self) -> KeptAnswers:
        """Return the single results that earlier jobs have kept of pending chunks. Collective."""
        files = AnswerFiles(self._parts.folder, self._encode, self._decode)
        pending = [self.layout.rows(chunk) for chunk in self.pending.tolist()]
        activity = f"reading {self.path}"
        kept = self._context.on_root(lambda: files.read(pending), activity, dict[int, bytes])
        return KeptAnswers(files, kept)

    def _prepare(self, restart: bool) -> dict[str, int]:
        """Create the file or validate a partial one, and return each dataset's byte offset."""
        if restart or not sharedfs.exists(self.path) or not self._can_resume():
            self._parts.remove()
            with writing(self.path):
                self._make()
        with writing(self.path), hdf5.open_file(self.path) as file:
            self._parts.folder.mkdir(0o700 if self._is_private else 0o777, exist_ok=True)
            sync(self.path.parent)
            if (bounds := self.layout.bounds) is not None and not np.array_equal(
                file.get(BOUNDS), bounds
            ):
                what = "the chunk boundaries of an interrupted prediction are damaged"
                raise OtherPrediction(what, file=self.path, remedy="start again with --restart")
            self._has_new_metadata |= not set(self.layout.source_names).issubset(file)
            return {name: self._offset(file, name) for name in self._shapes()}

    def _offset(self, file: Any, name: str) -> int:
        """Return a dataset's byte offset, after checking its shape and dtype."""
        shape, dtype = self._shapes()[name]
        dataset = hdf5.trusted_dataset(file, name, self.path)
        offset = dataset.id.get_offset()
        if offset is None or dataset.shape != shape or dataset.dtype != np.dtype(dtype):
            raise OtherPrediction(
                f"the dataset {name!r} of an interrupted prediction has a different layout",
                file=self.path,
                column=name,
                remedy="start again with --restart",
            )
        return int(offset)

    def _shapes(self) -> dict[str, tuple[tuple[int, ...], str]]:
        """Return the shape and dtype of each dataset that ranks write."""
        shapes, layout = self._published_shapes(), self.layout
        if layout.ragged:
            shapes[PLACES] = (layout.chunks, len(layout.ragged), 3), "i8"
        return shapes

    def _published_shapes(self) -> dict[str, tuple[tuple[int, ...], str]]:
        """Return the shape and dtype of each fixed-size dataset of the complete file."""
        layout = self.layout
        shapes = {
            name: ((layout.samples, *shape), d) for name, (shape, d) in layout.columns.items()
        }
        shapes[DONE] = (layout.chunks,), "u1"
        if layout.sums:
            shapes[SUMS] = (layout.chunks, layout.sums), "f8"
        return shapes

    def _make(self) -> None:
        columns = self.layout.columns
        with write_atomically(self.path, mode=0o600 if self._is_private else None) as temporary:
            with hdf5.open_file(temporary, "w", track_order=self._is_netcdf) as file:
                for name, (shape, dtype) in self._shapes().items():
                    allocate(file, name, shape, np.dtype(dtype), zeros=name not in columns)
                self._write_bounds(file)
                self._note(file)
            reserve(temporary, temporary.stat().st_size)

    def _write_bounds(self, file: Any) -> None:
        if (bounds := self.layout.bounds) is not None:
            allocate(file, BOUNDS, bounds.shape, bounds.dtype, zeros=True)
            file[BOUNDS][...] = bounds

    def _note(self, file: Any) -> None:
        """Write the metadata of the incomplete file."""
        self._describe(file)
        if not self.layout.ragged:  # otherwise the complete file is a copy
            self._add_sources(file, {})

    def _add_sources(self, file: Any, is_kept: Masks) -> None:
        layout = self.layout
        if layout.sources is not None:
            mask = np.ones(layout.samples, np.bool_)
            for chunk, kept in is_kept.items():
                mask[slice(*layout.rows(chunk))] = kept
            layout.sources.write(file, layout.names, mask if is_kept else None)

    def _describe(self, file: Any) -> None:
        """Write the file's HDF5 attributes, the units of its columns, and the class names."""
        notes = self.layout.notes
        for key, value in notes.attributes.items():
            file.attrs[key] = value
        for name, value in notes.units.items():
            file[name].attrs["units"] = value
        if notes.class_names:  # a dataset, since HDF5 attributes are limited in size
            names = np.array([name.encode() for name in notes.class_names])
            self._create_final(file, CLASS_NAMES, names.shape, names.dtype)
            file[CLASS_NAMES][...] = names
        file.attrs[ABOUT] = self._about()

    def _create_final(
        self, file: h5py.File, name: str, shape: tuple[int, ...], dtype: np.dtype[np.generic]
    ) -> None:
        """Create a dataset that rank 0 fills. NetCDF 4.9.0 needs strings of variable length."""
        if dtype.kind == "S" and self._is_netcdf:
            file.create_dataset(name, shape, h5py.string_dtype(), track_times=False)
        else:
            allocate(file, name, shape, dtype, zeros=name == CLASS_NAMES)

    def _about(self) -> str:
        """Return the JSON metadata that must match for a prediction to resume."""
        layout = self.layout
        columns = {name: [list(shape), dtype] for name, (shape, dtype) in layout.columns.items()}
        cut = {"chunk": layout.chunk, "columns": columns, "sealed": bool(layout.seal_for)}
        return json.dumps(dict(layout.about) | cut, sort_keys=True)

    def _read_about(self) -> dict[str, Any]:
        """Read the metadata of an interrupted prediction."""
        try:
            with hdf5.open_file(self.path) as file:
                attribute = file.attrs.get(ABOUT)
            known = json.loads(attribute) if isinstance(attribute, str) else None
        except UnreadableError:
            raise
        except (DataError, OSError, ValueError, RecursionError) as error:
            if is_access_failure(find_errno(error)):
                raise
            known = None
        if not isinstance(known, dict):
            raise OtherPrediction(
                "is not an interrupted prediction, or it is damaged",
                file=self.path,
                remedy="remove the file, or start again with --restart",
            )
        return known

    def _has_results(self) -> bool:
        """Return whether an interrupted prediction may have finished any sample."""
        if self._parts.folder.is_dir() and any(self._parts.folder.iterdir()):
            return True
        with hdf5.open_file(self.path) as file:
            return DONE not in file or bool(file[DONE][()].any())

    def _has_other_sums(self) -> bool:
        with hdf5.open_file(self.path) as file:
            return SUMS in file and file[SUMS].shape[1:] != (self.layout.sums,)

    def _can_resume(self) -> bool:
        """Return whether the finished chunks can be trusted; raise for a different prediction."""
        known = self._read_about()
        wanted = json.loads(self._about())
        version = known.pop("version", "")
        is_same_version = version == wanted.pop("version", "")
        keys = sorted({*known, *wanted} - {"model"})  # the same weights may have another path
        other = [key for key in keys if known.get(key) != wanted.get(key)]
        self._needs_notes = "model" in known
        if not self._needs_notes:  # a job without the key "model" has stored fewer keys
            other = [key for key in other if key in known]
        # These changes are remedies for errors, and leave the finished chunks valid.
        harmless = {"batch_size"} | ({"truncate"} - known.keys())
        lacks_ids = not self._needs_notes and other == ["columns"]
        if set(other) - harmless and not lacks_ids:
            if not self._has_results():  # it has failed at once, and the user has corrected that
                return False
            raise OtherPrediction(
                f"this file belongs to an interrupted prediction with another {', '.join(other)}",
                file=self.path,
                remedy="give the same command as before, or start again with --restart",
            )
        is_outdated = lacks_ids or (not is_same_version and self._has_other_sums())
        if is_outdated or (lacks_row_checksums(version) and self._context.nodes > 1):
            reason = "wrote other columns" if is_outdated else "could lose rows on several nodes"
            logger.notice(
                f"{self.path}: this prediction starts again, because mpidl {version} began it, "
                f"which {reason}"
            )
            return False
        # Another version may have given the source columns and the dimensions other names.
        self._has_new_metadata = bool(other) or not is_same_version
        if not is_same_version:
            logger.notice(
                f"{self.path}: this prediction was begun by another version of mpidl; it "
                "continues, and the last digits of further results may differ (--restart starts "
                "again)"
            )
        return True

    def write(
        self,
        chunks: NDArray[np.int64],
        columns: Columns,
        sums: NDArray[np.float64] | None,
        notes: Sequence[ChunkNote] = (),
    ) -> None:
        """Write the predictions of chunks.

        Args:
            chunks: Consecutive chunk numbers.
            columns: The predictions by name, with the samples of all these chunks along the first
                axis. Variable-size outputs are concatenated.
            sums: The metric sums of each chunk, with shape (chunks, sums).
        """
        low, high = self.layout.rows(int(chunks[0]))[0], self.layout.rows(int(chunks[-1]))[1]
        with writing(self.path):
            for name, (shape, dtype) in self.layout.columns.items():
                if isinstance(column := columns[name], SpilledArray):
                    self._put_spilled(column, self._offsets[name] + low * column.nbytes)
                    continue
                array = np.ascontiguousarray(column, dtype).reshape(high - low, *shape)
                row = array.nbytes // max(high - low, 1)
                self._put(name, chunks, array, self._offsets[name] + low * row)
            if sums is not None:
                offset = self._offsets[SUMS] + int(chunks[0]) * sums[0].nbytes
                self._put(SUMS, chunks, sums, offset)
            if self.layout.ragged:
                self._put_ragged(chunks, columns)
            notes = notes or [ChunkNote()] * len(chunks)
            numbers: list[int] = chunks.tolist()
            for chunk, note in zip(numbers, notes, strict=True):
                self._unsynced.chunks.append(chunk)
                self._unsynced.notes[chunk] = self._encode(
                    NOTE, chunk, msgspec.msgpack.encode(note)
                )
            is_overdue = time.monotonic() - self._synced > SYNC_SECONDS
            if is_overdue or len(self._writer.fragments) > MAX_FRAGMENTS:
                self._mark()

    def _put(self, name: str, chunks: NDArray[np.int64], array: NDArray[Any], offset: int) -> None:
        """Write the rows of `chunks` to one dataset."""
        self._write(array, offset)

    def _put_spilled(self, column: SpilledArray, offset: int) -> None:
        """Write the output of one sample, which is never encrypted."""
        for block in column.read_blocks(offset):
            self._write(np.frombuffer(block, np.uint8), offset)
            offset += len(block)

    def _append(self, blocks: Iterable[bytes]) -> Place:
        """Append one or more blocks to this rank's part file, and return their common place."""
        size = 0
        for block in blocks:
            rank, offset, length = self._parts.append(block)
            self._unsynced.note_write(block, offset, rank)
            size += length
        return rank, offset + length - size, size

    def _put_ragged(self, chunks: NDArray[np.int64], columns: Columns) -> None:
        """Append the variable-size outputs of chunks to this rank's part file."""
        last_rows = np.cumsum(self.layout.lengths(chunks))[:-1] - 1
        places = np.empty((len(chunks), len(self.layout.ragged), 3), np.int64)
        for index, (name, (_, dtype)) in enumerate(self.layout.ragged.items()):
            if isinstance(column := columns[name], SpilledArray):
                places[0, index] = self._append(column.read_blocks())
                continue
            ends = np.asarray(columns[name + LENGTHS]).cumsum()[last_rows]
            for row, values in enumerate(np.split(column.astype(dtype, copy=False), ends)):
                data = self._encode(name, int(chunks[row]), values.tobytes())
                places[row, index] = self._append([data])
        self._write(places, self._offsets[PLACES] + int(chunks[0]) * places[0].nbytes)

    def _encode(self, name: str, chunk: int, data: bytes) -> bytes:
        """Encode a chunk's variable-size values for storage in this rank's temporary file."""
        return data

    def _decode(self, name: str, chunk: int, data: bytes) -> bytes:
        """Decode a chunk's variable-size values from a rank's temporary file."""
        return data

    def _write(self, array: NDArray[Any], offset: int) -> None:
        memory = array.reshape(-1).view(np.uint8).data
        self._writer.write(memory, offset)
        self._unsynced.note_write(memory, offset)

    def _mark(self) -> None:
        """Force chunks to disk, and then record them in this rank's journal."""
        entry, self._unsynced = self._unsynced, journal.JournalEntry()
        entry.fragments, self._writer.fragments = self._writer.fragments, []
        self._parts.sync()
        self._writer.sync()
        journal.append_entry(self._journal, entry)
        self._synced = time.monotonic()
        note_chunk()

    def close(self) -> None:
        """Sync this rank's chunks, record them as done, and close the file."""
        with writing(self.path):
            try:
                if self._unsynced.chunks:
                    self._mark()
            finally:
                self._writer.close()
                self._parts.close()

    def verify(self) -> None:
        """Merge the journals into the file, and mark the chunks that match their checksums as done.

        Collective; call it after `close`.

        Raises:
            DataError: Chunks are missing or damaged. The next job computes only those.
        """
        context, folder = self._context, self._parts.folder

        def merge() -> list[Path]:
            paths = journal.list_journals(folder)
            fragments = (item for entry in self._read_journals(paths) for item in entry.fragments)
            sharedfs.write_fragments(self.path, fragments)
            return paths

        paths = context.on_root(merge, f"writing {self.path}", list[Path])
        with context.fail_together(f"verifying {self.path}"):
            entries = self._read_journals(paths[context.rank :: context.size])
            intact = [c for e in entries if e.is_intact(self.path, folder) for c in e.chunks]
        verified = gather_to_root(context.comm, intact, list[int])

        def mark() -> None:
            is_done = self._read_done()
            is_done[list(chain(*verified))] = True
            sharedfs.write_fragments(self.path, [(self._offsets[DONE], is_done.tobytes())])
            notes = {c: note for c, note in self._encoded_notes().items() if is_done[c]}
            with writing(self.path):
                journal.append_entry(
                    journal.name_journal(folder), journal.JournalEntry(notes=notes)
                )
            for path in paths:
                path.unlink()
            self._check_complete()

        context.on_root(mark, f"verifying {self.path}")

    def _check_complete(self) -> None:
        if len(missing := np.flatnonzero(~self._read_done())):
            raise DataError(
                f"the prediction is incomplete: {len(missing)} chunk(s) are missing or do not "
                f"match their checksums, the first is {missing[0]}",
                file=self.path,
                remedy="give the same command again",
            )

    def sums(self) -> NDArray[np.float64]:
        """Return the metric sums, added in chunk order for reproducibility. Collective."""

        def read() -> NDArray[np.float64]:
            with hdf5.open_file(self.path) as file:
                total = np.zeros(self.layout.sums)
                for chunk in range(self.layout.chunks):  # one at a time, to bound memory
                    total += self._get(file, SUMS, chunk)
                return total

        result: NDArray[np.float64] = self._context.on_root(
            read, f"reading {self.path}", np.ndarray
        )
        return result

    def _get(self, file: Any, name: str, chunk: int) -> NDArray[Any]:
        """Read one chunk of a dataset."""
        low, high = (chunk, chunk + 1) if name == SUMS else self.layout.rows(chunk)
        phases.note_progress()
        rows: NDArray[Any] = file[name][low:high]
        return rows[0] if name == SUMS else rows

    def finish(self, *, overwrite: bool) -> None:
        """Give the complete file its final name. Call it on rank 0 after `verify`.

        Raises:
            DataError: Chunks are missing, or the final file exists and `overwrite` is false.
        """
        with self.completed() as complete, writing(self.final):
            publish_result(complete, self.final, self.path, overwrite=overwrite)

    @contextmanager
    def completed(self) -> Iterator[Path]:
        """Yield a complete HDF5 file, and then delete all files. Call it on rank 0 after `verify`.

        The file is a copy if it is encrypted, has variable-size outputs or new metadata, or omits
        bad records. If the `with` block fails, the job can resume.
        """
        self._check_complete()
        layout, is_kept = self.layout, {}
        for chunk, note in self.read_notes().items():
            if note.bad:
                is_kept[chunk] = ~np.isin(np.arange(*layout.rows(chunk)), list(note.bad))
        copy = self.final.with_name(f"{self.final.name}.complete")
        has_strings = any(np.dtype(dtype).kind == "S" for _, dtype in layout.columns.values())
        is_changed = self._has_new_metadata or (self._is_netcdf and has_strings)
        try:
            if is_copied := any((layout.seal_for, layout.ragged, is_kept, is_changed)):
                with (
                    writing(self.final),
                    hdf5.open_file(self.path) as file,
                    hdf5.open_file(
                        copy, "w", seal=self._create_key(), track_order=self._is_netcdf
                    ) as out,
                ):
                    self._copy(file, out, is_kept)
                    for index, name in enumerate(layout.ragged):
                        self._copy_ragged(file, out, index, name, is_kept)
                    self._add_sources(out, is_kept)
            yield copy if is_copied else self.path
        finally:
            with suppress(OSError):
                copy.unlink(missing_ok=True)
        with writing(self.final), ignoring_outages():  # the output is complete
            retry_io(lambda: remove_partial(self.path))
            sync(self.final.parent)

    def _create_key(self) -> Any:
        """Return the key of the complete file, or None if it is not encrypted."""
        return None

    def _copy(self, file: Any, out: Any, is_kept: Masks) -> None:
        """Copy the fixed-size datasets that the ranks have filled."""
        layout, start = self.layout, 0
        rows = layout.samples - sum(int((~mask).sum()) for mask in is_kept.values())
        for name, (shape, dtype) in self._published_shapes().items():
            shape = (rows, *shape[1:]) if name in layout.columns else shape
            self._create_final(out, name, shape, np.dtype(dtype))
        out[DONE][...] = 1
        self._write_bounds(out)
        self._describe(out)
        out.flush()
        for chunk in range(layout.chunks):
            values = np.empty(0)
            for name in layout.columns:
                values = self._get(file, name, chunk)[is_kept.get(chunk, ...)]
                out[name][start : start + len(values)] = values
            start += len(values)
            if layout.sums:
                out[SUMS][chunk] = self._get(file, SUMS, chunk)
            hdf5.check_written(out)

    def _copy_ragged(self, file: Any, out: Any, index: int, name: str, is_kept: Masks) -> None:
        """Write a variable-size output to `out` in sample order, with each sample's offset."""
        layout, (shape, dtype) = self.layout, self.layout.ragged[name]
        chunks = range(layout.chunks)
        total = sum(int(self._get(file, name + LENGTHS, chunk).sum()) for chunk in chunks)
        allocate(out, name, (total, *shape), np.dtype(dtype), zeros=False)
        samples = len(out[name + LENGTHS])
        allocate(out, name + OFFSETS, (samples + 1,), np.dtype(np.int64), zeros=True)
        start, sample = 0, 1
        for chunk in chunks:
            lengths = self._get(file, name + LENGTHS, chunk)[is_kept.get(chunk, ...)]
            rows = int(lengths.sum())
            self._copy_part(out, name, chunk, file[PLACES][chunk, index].tolist(), start, rows)
            out[name + OFFSETS][sample : sample + len(lengths)] = start + np.cumsum(lengths)
            start, sample = start + rows, sample + len(lengths)
            hdf5.check_written(out)

    def _copy_part(
        self, out: Any, name: str, chunk: int, place: Place, start: int, rows: int
    ) -> None:
        """Copy a chunk's `rows` of a variable-size output, from the row `start` of `out` on."""
        shape, dtype = self.layout.ragged[name]
        row_bytes = math.prod(shape) * np.dtype(dtype).itemsize
        rank, offset, size = place
        step = max(size, 1)  # an encrypted chunk is authenticated as a whole
        if row_bytes and not self.layout.seal_for:
            step = max(1, BLOCK_BYTES // row_bytes) * row_bytes
        left = rows * row_bytes
        for low in range(0, size, step):
            data = self._parts.read(rank, offset + low, min(step, size - low))
            if data := self._decode(name, chunk, data):
                left -= len(data)
                if left < 0 or len(data) % row_bytes:
                    raise self._parts.damaged()
                values = np.frombuffer(data, dtype).reshape(-1, *shape)
                out[name][start : start + len(values)] = values
                start += len(values)
        if left:
            raise self._parts.damaged()


def remove_partial(partial: Path) -> None:
    """Delete an incomplete prediction file, with its journals and part files."""
    partial.unlink(missing_ok=True)
    PartFiles(partial, 0).remove()


def allocate(
    file: Any, name: str, shape: tuple[int, ...], dtype: np.dtype[Any], *, zeros: bool
) -> None:
    """Create a contiguous HDF5 dataset with its space allocated. Byte strings are marked UTF-8."""
    if dtype.kind == "S" and name != CLASS_NAMES:
        dtype = h5py.string_dtype("utf-8", dtype.itemsize)
    plist = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    plist.set_obj_track_times(False)  # files of the same predictions have the same bytes
    plist.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
    plist.set_fill_time(h5py.h5d.FILL_TIME_ALLOC if zeros else h5py.h5d.FILL_TIME_NEVER)
    space, kind = h5py.h5s.create_simple(shape), h5py.h5t.py_create(dtype)
    h5py.h5d.create(file.id, name.encode(), kind, space, plist)
