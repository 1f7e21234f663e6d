"""Reads samples from one shard file, and detects changes to the file."""

from __future__ import annotations

import os
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, chain, pairwise
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import WHOLE, Field, Part
from mpidl.data.schema.manifest import Shard
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices, Ranges
from mpidl.data.storage.hdf5 import (
    open_file,
    read_ranges,
    read_ranges_collectively,
    sealed_of,
    stored_dtype,
    trusted_dataset,
    uncounted_bytes,
)
from mpidl.data.storage.native import read_rows
from mpidl.data.storage.row_readers import DirectRows, RowReader, SealedRows
from mpidl.data.storage.staged_copy import arriving, read_arriving_rows
from mpidl.errors import DataError
from mpidl.files import read_error, reading
from mpidl.messages import MessageText, Phrase
from mpidl.storage import content_sha256, content_size

if TYPE_CHECKING:
    from mpi4py import MPI

OFFSETS_AT_ONCE = 1 << 20
_COPY_REMEDY = MessageText(
    "copy the file again from where it was made, or ", Phrase("shard_again", "shard the data again")
)
_INDEX_REMEDY = (
    "make sure that no program writes to the file during training; when it is complete, run "
    "'mpidl index' again and restart the training"
)


def remedy_for(shard: Shard) -> str:
    """Return the advice for an error message about a damaged or changed shard file."""
    return _COPY_REMEDY if shard.mtime_ns is None else _INDEX_REMEDY


@dataclass(frozen=True)
class Stamp:
    """A file's size and modification time, which reveal a change without reading the file."""

    bytes: int
    mtime_ns: int

    @staticmethod
    def of(path: Path) -> Stamp:
        status = path.stat()
        return Stamp(status.st_size, status.st_mtime_ns)

    def difference(self, now: Stamp) -> str:
        """Describe how the file's size or modification time has changed; "" if it has not."""
        if now.bytes != self.bytes:
            return f"it had {self.bytes:,} bytes, now it has {now.bytes:,}"
        if now.mtime_ns != self.mtime_ns:
            return f"it was modified at {_format_time(now)}, before at {_format_time(self)}"
        return ""


def _format_time(stamp: Stamp) -> str:
    whole, rest = divmod(stamp.mtime_ns, 10**9)
    return f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(whole))}.{rest // 10**6:03d}"


def verify_shard(
    path: Path, shard: Shard, *, checksum: bool, digest_of: Callable[[Path], str] | None = None
) -> None:
    """Check a file's size, modification time and checksum against its manifest entry.

    The modification time matters only for files that `mpidl index` uses in place, and only if their
    SHA-256 is not compared.

    Args:
        checksum: Compare the SHA-256, if the manifest has one.
        digest_of: Returns the SHA-256 of a file; by default `content_sha256`.

    Raises:
        UnreadableError: The file is temporarily inaccessible.
        DataError: The file is missing or does not match.
    """
    remedy = remedy_for(shard)
    checksum = checksum and shard.sha256 is not None
    what = "shard" if shard.mtime_ns is None else "file"
    with reading(path, remedy):
        if not path.is_file():
            raise DataError(f"the {what} is missing", file=path, remedy=remedy)
        now = Stamp.of(path)
        in_place = shard.mtime_ns is not None
        size = content_size(path, now.bytes) if checksum and not in_place else now.bytes
        digest = (digest_of or content_sha256)(path) if checksum and size == shard.bytes else ""
    if size != shard.bytes and (checksum or shard.mtime_ns is not None):
        raise DataError(
            f"the {what} has {size} bytes, but the manifest says {shard.bytes}",
            file=path,
            remedy=remedy,
        )
    if checksum and digest != shard.sha256:
        raise DataError(
            f"the {what} is damaged: its SHA-256 is {digest[:16]}..., "
            f"the manifest says {(shard.sha256 or '')[:16]}...",
            file=path,
            remedy=remedy,
        )
    if shard.mtime_ns is None or checksum:
        return
    if change := Stamp(shard.bytes, shard.mtime_ns).difference(now):
        if shard.sha256 is not None:
            remedy += "; or set data.verify = true to compare its SHA-256 instead"
        raise DataError(f"has changed since it was indexed: {change}", file=path, remedy=remedy)


def check_layout(path: Path, shard: Shard, fields: Mapping[str, Field]) -> None:
    """Check a file's HDF5 datasets against the manifest.

    Raises:
        DataError: An HDF5 dataset is missing, unsafe, or has the wrong dtype or shape; or the
            offsets of a ragged field are invalid.
    """
    if shard.groups:
        return  # there may be millions: each is checked when it is read
    with reading(path), open_file(path) as file:
        for name, field in fields.items():
            if field.ragged:
                _check_ragged(file, path, shard, name, field)
                continue
            dataset = trusted_dataset(file, shard.dataset(name), path)
            wanted = (shard.samples, *field.shape)
            shape = dataset.shape
            if shard.datasets is not None and shape:  # a range of its rows
                shape = (min(shape[0] - shard.first, shard.samples), *shape[1:])
            if shape != wanted or not _dtype_matches(dataset, field.dtype):
                raise _mismatch(path, name, dataset, f"{field.dtype}{list(wanted)}")


def _mismatch(path: Path, name: str, dataset: Any, expected: str) -> DataError:
    return DataError(
        f"field {name!r} is {dataset.dtype}{list(dataset.shape or ())}, "
        f"the manifest says {expected}",
        file=path,
        column=name,
        remedy="the manifest belongs to other files: shard or index the data again",
    )


def _check_ragged(file: Any, path: Path, shard: Shard, name: str, field: Field) -> None:
    """Check the HDF5 datasets that store a variable-size field: values, offsets and sizes."""

    def checked(member: str, dtype: str, shape: tuple[int, ...]) -> Any:
        dataset = trusted_dataset(file, f"{shard.dataset(name)}/{member}", path)
        if dataset.shape != shape or stored_dtype(dataset) != dtype:
            raise _mismatch(path, name, dataset, f"{dtype}{list(shape)} for its {member}")
        return dataset

    offsets = checked("offsets", "int64", (shard.samples + 1,))
    rows = int(offsets[-1])
    checked("values", field.dtype, (rows, *field.row_shape))
    count = len(field.axes)
    sizes = checked("sizes", "int64", (shard.samples, count)) if count > 1 else None
    for low in range(0, shard.samples, OFFSETS_AT_ONCE):
        block = offsets[low : low + OFFSETS_AT_ONCE + 1]
        lengths = None if sizes is None else sizes[low : low + OFFSETS_AT_ONCE]
        _valid_sizes(path, name, field, (block[:-1], block[1:], lengths), rows)


def _valid_sizes(
    path: Path, name: str, field: Field, index: tuple[Indices, Indices, Indices | None], rows: int
) -> Indices:
    """Validate the stored offsets of variable-size samples, and return their axis lengths.

    Args:
        index: Three arrays: the start row of each sample, its end row, and its stored axis lengths
            (None if there is only one variable axis).
        rows: Total number of rows in the field's HDF5 dataset of values.

    Returns:
        The lengths of the k variable axes of the n samples, of shape (n, k).
    """
    starts, stops, sizes = index
    sizes = (stops - starts)[:, None] if sizes is None else sizes
    inside = (starts >= 0) & (starts <= stops) & (stops <= rows)
    bounded = ((sizes >= 0) & (sizes <= field.longest)).all(axis=1)
    exact = sizes.prod(axis=1, dtype=np.float64) == stops - starts  # floats do not wrap around
    if not (inside & bounded & exact).all():
        raise DataError(
            f"the offsets of the ragged field {name!r} are damaged: they must ascend from 0 to "
            f"{rows:,} and agree with its shape {field.type_name}",
            file=path,
            column=name,
            remedy=_COPY_REMEDY,
        )
    return sizes


def _dtype_matches(dataset: Any, dtype: str) -> bool:
    """Return whether an HDF5 dataset has this dtype; signed and unsigned integers match."""
    stored, wanted = np.dtype(stored_dtype(dataset)), np.dtype(dtype)
    signs = {stored.kind, wanted.kind} == {"i", "u"} and stored.itemsize == wanted.itemsize
    return stored == wanted or signs


class _FieldAccess(NamedTuple):
    """How one field of a file is read.

    Attributes:
        dtype: The stored dtype; in files indexed in place its sign may differ from the field's.
        dataset: The h5py dataset; None if it is looked up for each read.
        rows: Length of the dataset.
        direct: Reads rows without HDF5; None if the layout does not allow that.
    """

    dtype: np.dtype[Any]
    dataset: Any
    rows: int
    direct: DirectRows | None


class ShardFile:
    """One file of a dataset, open for reading.

    Several threads may call `read` at once: a lock protects the first access to each field, and
    reads share neither a file position nor a buffer. The owner (`ShardCache`) must not call `close`
    during a read. `check_unchanged` is safe at any time, also after `close`.

    Args:
        shard: The file's manifest entry.
        fields: The fields to read.
        stamp: Size and modification time from an earlier open, if there was one.
        comm: Communicator for the mpio driver; None to open the file in this process only.
    """

    def __init__(
        self,
        path: Path,
        shard: Shard,
        fields: Mapping[str, Field],
        *,
        stamp: Stamp | None = None,
        comm: MPI.Intracomm | None = None,
    ) -> None:
        self.path = path
        self.shard = shard
        self.fields = fields
        self._arriving = arriving(path)
        if self._arriving is not None:
            about = self._arriving.about
            stamp = stamp or Stamp(about.size, about.mtime_ns)
        elif stamp is None and shard.mtime_ns is not None and shard.sha256 is None:
            verify_shard(path, shard, checksum=False)
        with reading(path):
            try:
                self.stamp = stamp or Stamp.of(path)
            except FileNotFoundError:
                raise self._gone() from None
        self.check_unchanged()
        self._shared = comm is not None
        try:
            self._file = open_file(path, comm=comm, chunk_cache=self._shared)
        except DataError:
            self.check_unchanged()  # report a concurrent change as the cause
            raise
        self._setup_lock = Lock()
        self._access: dict[str, _FieldAccess] = {}
        self._row_reader: RowReader | None = None
        self._close_descriptor: Callable[[], object] | None = None

    def read(
        self,
        name: str,
        ranges: Ranges,
        out: NDArray[Any],
        place: Indices | None = None,
        *,
        collective: bool = False,
        threads: int = 1,
        part: Part = WHOLE,
    ) -> None:
        """Read (start, stop) ranges of samples of one field into `out`.

        Args:
            place: Destination row of each sample; None fills `out` in order.
            collective: Read collectively on all ranks of `comm`.
            threads: Number of reader threads, for reads that bypass HDF5.
            part: The slice of each sample to read.

        Raises:
            DataError: The file is unreadable or has changed.
        """
        first = self.shard.first
        rows = [(start + first, stop + first) for start, stop in ranges] if first else ranges
        with self._reading():
            if not self.shard.groups:
                path = self.shard.dataset(name)
                self._read_rows(path, rows, out, place, collective, threads, part)
                return
            for row, sample in enumerate(self._read_groups(name, ranges)):
                piece = sample if part == WHOLE else np.split(sample, part.total)[part.number]
                out[row if place is None else place[row]] = piece

    def read_ragged(self, name: str, ranges: Ranges, *, collective: bool = False) -> Ragged:
        """Read samples of a ragged field; for the arguments see `read`.

        Raises:
            DataError: The file cannot be read or has changed, or its offsets are invalid.
        """
        field = self.fields[name]

        def read(member: str, rows: Ranges, dtype: str, *shape: int) -> NDArray[Any]:
            out = np.empty((sum(stop - start for start, stop in rows), *shape), dtype)
            self._read_rows(f"{self.shard.dataset(name)}/{member}", rows, out, None, collective)
            return out

        with self._reading():
            if self.shard.groups:
                return Ragged.from_samples(list(self._read_groups(name, ranges)), field.axes)
            # Two reads, because the ranges of a collective read must not overlap
            starts = read("offsets", ranges, "int64")
            stops = read("offsets", [(low + 1, high + 1) for low, high in ranges], "int64")
            sizes = read("sizes", ranges, "int64", len(field.axes)) if field.axes[1:] else None
            total = self._set_up(f"{self.shard.dataset(name)}/values", np.dtype(field.dtype)).rows
            sizes = _valid_sizes(self.path, name, field, (starts, stops, sizes), total)
            ends = accumulate((stop - start for start, stop in ranges), initial=0)
            spans = [(int(starts[low]), int(stops[high - 1])) for low, high in pairwise(ends)]
            spans = [(start, stop) for start, stop in spans if start < stop]
            values = np.empty((0, *field.row_shape), field.dtype)
            values = read("values", spans, field.dtype, *field.row_shape) if total else values
        return Ragged(values, sizes, field.axes)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except (OSError, RuntimeError, KeyError) as error:  # h5py raises all three
            self.check_unchanged()
            raise read_error(error, self.path) from error

    def _read_groups(self, name: str, ranges: Ranges) -> Iterator[NDArray[Any]]:
        """Yield a field's samples from a file in which each sample is a separate HDF5 group."""
        field = self.fields[name]
        for sample in chain.from_iterable(range(*span) for span in ranges):
            dataset = self._dataset(self.shard.dataset(name, sample))
            if not (field.admits(dataset.shape) and _dtype_matches(dataset, field.dtype)):
                raise _mismatch(self.path, name, dataset, field.type_name)
            yield np.asarray(dataset[()]).astype(field.dtype, copy=False)

    def _read_rows(
        self,
        name: str,
        rows: Ranges,
        out: NDArray[Any],
        place: Indices | None,
        collective: bool,
        threads: int = 1,
        part: Part = WHOLE,
    ) -> None:
        """Read rows of the HDF5 dataset with the path `name`."""
        dtype, dataset, _, direct = self._access.get(name) or self._set_up(name, out.dtype)
        out = out.view(dtype)
        if direct is not None:
            direct.read(rows, out, place, threads, part)
            return
        read = read_ranges_collectively if collective else read_ranges
        buffer = out if place is None else np.empty((len(place), *out.shape[1:]), out.dtype)
        read(self._dataset(name) if dataset is None else dataset, rows, buffer, part)
        if place is not None:
            out[place] = buffer

    def _dataset(self, name: str) -> Any:
        return trusted_dataset(self._file, name, self.path)

    def _set_up(self, name: str, dtype: np.dtype[Any]) -> _FieldAccess:
        """Choose whether an HDF5 dataset is read through HDF5 or directly, and cache the choice."""
        with self._setup_lock:
            if name in self._access:
                return self._access[name]
            dataset = self._dataset(name)
            if self.shard.mtime_ns is not None and {dtype.kind, dataset.dtype.kind} == {"i", "u"}:
                dtype = dataset.dtype.newbyteorder("=")
            if self._shared:
                # HDF5 cannot close a shared file with open datasets at the end of a failed job
                access = _FieldAccess(dtype, None, len(dataset), None)
            else:
                self._row_reader = self._row_reader or self._make_row_reader()
                direct = DirectRows.make(dataset, self._row_reader, dtype, uncounted_bytes(dataset))
                access = _FieldAccess(dtype, dataset, len(dataset), direct)
            self._access[name] = access
            return access

    def _make_row_reader(self) -> RowReader:
        """Return the function that reads rows at their offsets in the file."""
        sealed = sealed_of(self._file)
        if sealed is not None:
            return SealedRows(sealed).read_rows
        descriptor = os.open(self.path, os.O_RDONLY)
        # A finalizer, so that a reader that is never closed does not leak the descriptor
        finalizer = weakref.finalize(self, os.close, descriptor)
        finalizer.atexit = False  # a daemon thread may still be reading at exit
        self._close_descriptor = finalizer
        if self._arriving is not None:
            return partial(read_arriving_rows, descriptor, self._arriving)
        return partial(read_rows, descriptor)

    def check_unchanged(self) -> None:
        """Raise a `DataError` if the file has changed or vanished since it was first opened."""
        if self._arriving is not None:
            self._arriving.copy.raise_failure()
            if not self._arriving.is_done:
                return  # its time is set when it is complete
        try:
            change = self.stamp.difference(Stamp.of(self.path))
        except FileNotFoundError:
            raise self._gone() from None
        except OSError as error:
            raise read_error(error, self.path) from error
        if change:
            raise DataError(
                f"changed while it was in use: {change}",
                file=self.path,
                remedy=remedy_for(self.shard),
            )

    def _gone(self) -> DataError:
        what = "is gone: it was removed or renamed"
        return DataError(what, file=self.path, remedy=remedy_for(self.shard))

    def close(self) -> None:
        """Close the file; collective with `comm`."""
        self._access.clear()
        self._row_reader = None
        if self._close_descriptor is not None:
            self._close_descriptor()
        self._file.close()
