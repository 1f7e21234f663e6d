"""`ShardWriter`: each rank appends its own samples to one dataset.

An HDF5 dataset is contiguous only if its length is known in advance. Batches therefore go to a
spool, which `SplitWriter` turns into a shard whenever it is full. A shared file needs the counts of
all ranks, so it is written from the spools at the end.
"""

from __future__ import annotations

import io
import math
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import IO, TYPE_CHECKING, Self

import numpy as np

from mpidl.comm import mpi
from mpidl.comm.context import Context, using_ranks
from mpidl.comm.nodes.handshake import confirm_shared
from mpidl.comm.protected import start_barrier
from mpidl.comm.transport import array_module, is_device
from mpidl.data.prepare.fields import Tally, has_statistics, infer_fields
from mpidl.data.prepare.writer import SplitWriter, WriteOptions, create_seal
from mpidl.data.schema.field import Arrays, Field, FieldMetadata, to_storable
from mpidl.data.schema.manifest import Manifest, Shard, save_manifest
from mpidl.data.sources.source import LABEL_NAMES, Source
from mpidl.data.storage.folder import finish_folder, start_folder
from mpidl.environment import WATCHDOG
from mpidl.errors import DataError
from mpidl.files import sharedfs, writing
from mpidl.log import logger

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

SHARD_BYTES = 256 << 20  # a spool of this size becomes a shard
BLOCK_BYTES = 2 << 20  # per read of a spool
FAILED = "failed"  # a file in the unfinished folder, by which one rank stops the others
POLL_SECONDS = 5.0  # between a rank's checks for that file
FAILURE_SECONDS = 60.0  # for which a rank with an error waits for the others
FieldTypes = dict[str, tuple[str, tuple[int, ...]]]  # the dtype and sample shape of each field


class _Spool:
    """Samples that await their shard, in one unnamed file per field.

    Args:
        folder: Where the files are. None keeps them in memory, for data that will be encrypted.
    """

    def __init__(self, types: FieldTypes, folder: Path | None) -> None:
        self.types = types
        self.samples = 0
        self.nbytes = 0
        self._files: dict[str, IO[bytes]] = {}
        for name in types:
            if folder is None:
                self._files[name] = io.BytesIO()
            else:
                self._files[name] = tempfile.TemporaryFile(dir=folder)

    def add(self, arrays: Arrays, count: int) -> None:
        for name, file in self._files.items():
            self.nbytes += file.write(np.ascontiguousarray(arrays[name]).data)
        self.samples += count

    def read(self, start: int, stop: int) -> Arrays:
        arrays = {}
        for name, (dtype, shape) in self.types.items():
            sample_bytes = np.dtype(dtype).itemsize * math.prod(shape)
            self._files[name].seek(start * sample_bytes)
            raw = self._files[name].read((stop - start) * sample_bytes)
            arrays[name] = np.frombuffer(raw, dtype).reshape(stop - start, *shape)
        return arrays

    def close(self) -> None:
        for file in self._files.values():
            with suppress(OSError):  # it flushes bytes that are no longer needed
                file.close()


class ShardWriter:
    """Writes one dataset from the samples that each rank produces, in bounded memory.

    Entering and leaving the `with` block are collective; `append` is not, so counts may differ or
    be zero. The dataset has the samples of rank 0, then those of rank 1, and so on, with checksums
    and statistics. It appears when the block ends, or not at all.

    Args:
        folder: The dataset's folder, on a file system that all ranks share.
        comm: The ranks that write. Defaults to the ranks of `mpidl.init()`.
        labels: The fields to predict; all others are features. By default those with a name such
            as "y", "label" or "target". Integer labels are classes.
        shared: Write one file instead of shards of about 256 MiB. This needs twice the dataset's
            size on disk until the block has ended.
        compression: "gzip" or "lzf", for shards.
        missing: Accept NaN as a missing value.
        overwrite: Replace an existing dataset.

    Attributes:
        manifest: The description of the dataset, after the block has ended.

    Raises:
        MpidlError: On all ranks, if fields differ between ranks or batches, a write fails, or the
            block raises an exception on any rank.

    Example:
        >>> import numpy as np
        >>> from mpidl.data import Reader, ShardWriter
        >>> with ShardWriter("squares") as writer:
        ...     for x in np.arange(12.0).reshape(3, 4, 1):
        ...         writer.append(x=x, y=x**2)
        >>> with Reader("squares") as reader:
        ...     len(reader)
        12
    """

    manifest: Manifest

    def __init__(
        self,
        folder: str | Path,
        *,
        comm: MPITypes.Comm | Context | None = None,
        labels: str | Sequence[str] | None = None,
        shared: bool = False,
        compression: str | None = None,
        missing: bool = False,
        overwrite: bool = False,
    ) -> None:
        self._folder = Path(folder).expanduser().absolute()
        self._comm = comm
        self._labels = [labels] if isinstance(labels, str) else labels
        self._missing = missing
        self._options = WriteOptions(1, shared, compression, overwrite)
        self._is_open = False

    def __enter__(self) -> Self:
        """Check the options, and create a temporary folder. Collective."""
        with using_ranks(self._comm) as context:
            self._check_options(context)
            confirm_shared(context, self._folder.resolve().parent)
            self._seal = create_seal(self._options, context)
            self._unfinished = context.on_root(self._start, f"preparing {self._folder}", Path)
            # A rank that fails must not be matched with the program's collectives on other ranks.
            self._context = context.select(0)
        self._fields: dict[str, Field] = {}
        self._tallies: dict[str, Tally] = {}
        self._shards: list[Shard] = []
        self._spool = _Spool({}, None)
        self._samples = 0
        self._write_error: Exception | None = None
        self._is_stopped = False  # by another rank's error
        self._polled = time.monotonic()
        self._is_open = True
        return self

    def _check_options(self, context: Context) -> None:
        options = self._options
        local = (
            f"{self._folder.resolve()}, labels={self._labels}, shared={options.shared}, "
            f"compression={options.compression}, missing={self._missing}"
        )
        first = context.bcast_object(local, str)
        with context.fail_together("opening a ShardWriter"):
            if local != first:
                raise DataError(
                    f"all ranks must pass the arguments of rank 0 ({first}), got {local}",
                    remedy="for a separate dataset on each rank, pass comm=MPI.COMM_SELF",
                )
            if options.compression not in (None, "gzip", "lzf"):
                what = f"unknown compression {options.compression!r}"
                raise DataError(what, option="compression", remedy='pass "gzip", "lzf" or None')
            if options.compression and options.shared:
                what = "a shared file cannot be compressed"
                raise DataError(what, option="compression", remedy="omit it, or omit shared")

    def _start(self) -> Path:
        if self._folder.exists() and not self._options.overwrite:
            remedy = "choose another folder, or pass overwrite=True"
            raise DataError("exists already", file=self._folder, remedy=remedy)
        return start_folder(self._folder, (), overwrite=self._options.overwrite)

    # --- on each rank by itself ---
    def append(self, batch: Mapping[str, object] | None = None, /, **fields: object) -> None:
        """Add samples of this rank. The arrays are copied, so the caller may reuse them.

        Args:
            batch: The fields as a dictionary, instead of keywords.
            fields: A NumPy or CuPy array (n, ...) for each field. For one sample, pass `x[None]`.

        Raises:
            DataError: The batch is invalid or unlike the first, and none of it was stored.
        """
        if not self._is_open:
            remedy = "call append within `with ShardWriter(folder) as writer:`"
            raise DataError("the writer is not open", file=self._folder, remedy=remedy)
        self._poll_others()
        if not isinstance(batch, Mapping | None):
            raise DataError("the fields must have names", remedy="call append(x=x, y=y)")
        arrays = {name: _to_host(value) for name, value in {**(batch or {}), **fields}.items()}
        count = _count_samples(arrays)
        if not count:
            return
        described = self._fields or self._describe(arrays, count)
        self._check_batch(arrays, described)
        self._fields = described
        try:
            with writing(self._folder):
                self._store(arrays, count)
        except Exception as error:
            self._write_error = error  # samples are lost even if the program catches it
            raise
        self._samples += count

    def _poll_others(self) -> None:
        if self._context.size > 1 and time.monotonic() - self._polled > POLL_SECONDS:
            self._polled = time.monotonic()
            sharedfs.refresh(self._unfinished / FAILED)
            self._is_stopped = (self._unfinished / FAILED).exists()
        if self._is_stopped:
            raise DataError("another rank has failed", file=self._folder, remedy="see its error")

    def _describe(self, arrays: Arrays, count: int) -> dict[str, Field]:
        labels = self._labels
        if labels is None:
            labels = [name for name in arrays if name.lower() in LABEL_NAMES]
        if unknown := [name for name in labels if name not in arrays]:
            what = f"the label {unknown[0]!r} must be one of the fields {list(arrays)}"
            raise DataError(what, option="labels", remedy="append it, or correct its name")
        roles: dict[str, FieldMetadata] = {
            name: {"role": "label" if name in labels else "feature"} for name in arrays
        }
        first = {name: array[:1] for name, array in arrays.items()}
        return infer_fields(Source(count, lambda start, stop: first, roles))

    def _check_batch(self, arrays: Arrays, fields: dict[str, Field]) -> None:
        types = {name: (array.dtype.name, array.shape[1:]) for name, array in arrays.items()}
        _require_same(_types_of(fields), types, "the first batch", f"sample {self._samples}")
        for name, array in arrays.items():
            if array.dtype.kind != "f" or np.isfinite(array).all():
                continue
            allows_nan = self._missing and has_statistics(fields[name])
            bad = np.isinf(array) if allows_nan else ~np.isfinite(array)
            if bad.any():
                sample = self._samples + int(bad.reshape(len(bad), -1).any(axis=1).argmax())
                raise DataError(
                    f"field {name!r} must be finite, but sample {sample} holds {array[bad][0]}",
                    column=name,
                    remedy="skip that sample; if NaN marks missing values, pass missing=True",
                )

    def _store(self, arrays: Arrays, count: int) -> None:
        if not self._spool.types:
            sharedfs.refresh(self._unfinished)
            folder = self._unfinished if self._seal is None else None
            self._spool = _Spool(_types_of(self._fields), folder)
        self._spool.add(arrays, count)
        if self._spool.nbytes >= SHARD_BYTES:
            self._write_shard()

    def _write_shard(self) -> None:
        spool = self._spool
        if self._options.shared or not spool.samples:
            return
        index = len(self._shards) * self._context.size + self._context.rank
        writer = self._create_writer(Source(spool.samples, spool.read))
        for _ in writer.write_shard(index, 0, spool.samples):
            pass
        self._shards += [shard for _, shard in writer.written]
        spool.close()
        self._spool = _Spool({}, None)

    def _create_writer(self, source: Source) -> SplitWriter:
        """Return a writer of `source` that continues this rank's statistics."""
        writer = SplitWriter(
            replace(source, missing=self._missing),
            self._unfinished,
            self._fields,
            self._options,
            self._context,
            lambda count: None,
            self._seal,
            BLOCK_BYTES,
        )
        writer.tallies = self._tallies = self._tallies or writer.tallies
        return writer

    # --- on all ranks together ---
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Publish the dataset, or delete it if any rank has failed. Collective."""
        self._is_open = False
        mpi.require_running()
        context = self._context
        failure = self._write_error
        if isinstance(error, Exception):
            failure = error
        elif error is not None:
            failure = DataError(f"writing was interrupted by {error!r}", remedy="write it again")
        try:
            self._await_others(failure)
            context.raise_on_all(None if self._is_stopped else failure, f"writing {self._folder}")
            self._publish()
        except Exception as raised:
            self._spool.close()
            is_agreed = getattr(raised, "agreed", False)
            if context.is_root or not is_agreed:
                shutil.rmtree(self._unfinished, ignore_errors=True)
            if is_agreed:
                context.barrier()
                context.comm.Free()
            if isinstance(error, Exception | None):  # an exit or Ctrl-C continues as it is
                raise
        else:
            context.comm.Free()

    def _await_others(self, failure: Exception | None) -> None:
        """Wait until all ranks have left the block.

        They never will if they wait for a failed rank in the simulation's own communication. That
        rank therefore raises its error alone after a while, which ends the job.
        """
        limit = math.inf
        if failure is not None and not self._is_stopped:
            limit = (mpi.set_limit(None) or math.inf) if WATCHDOG.value else FAILURE_SECONDS
            with suppress(OSError):
                (self._unfinished / FAILED).touch()
        barrier = start_barrier(self._context.comm)
        start = time.monotonic()
        while not barrier.Test():
            if failure is not None and time.monotonic() - start > limit:
                logger.error(
                    f"writing {self._folder} has failed ({failure!r}), and other ranks have not "
                    f"left the ShardWriter within {limit:g} s ({WATCHDOG.name})",
                    rank=self._context.rank,
                )
                raise failure
            time.sleep(0.001)

    def _publish(self) -> None:
        context = self._context
        counts = context.allgather_object(self._samples, int)
        first = next((rank for rank, samples in enumerate(counts) if samples), None)
        if first is None:
            remedy = "call append on at least one rank"
            raise DataError("there are no samples", file=self._folder, remedy=remedy, agreed=True)
        fields = context.bcast_object(self._fields, dict[str, Field], root=first)
        with context.fail_together(f"writing {self._folder}"):
            local = _types_of(self._fields or fields)
            _require_same(_types_of(fields), local, f"rank {first}", f"rank {context.rank}")
            self._write_shard()
        self._fields = fields
        bounds = (0, *accumulate(counts))
        offset = bounds[context.rank]

        def read(start: int, stop: int) -> Arrays:
            return self._spool.read(start - offset, stop - offset)

        writer = self._create_writer(Source(bounds[-1], read, bounds=bounds))
        if self._options.shared:
            writer.write_shared()
        else:
            # The numbers only order the shards, and no rank has more shards than samples.
            writer.written = list(enumerate(self._shards, offset))
        self._spool.close()
        writer.gather()
        manifest = writer.describe({"": writer})

        def finish() -> None:
            save_manifest(self._unfinished, manifest, self._seal)
            finish_folder(self._unfinished, self._folder, overwrite=self._options.overwrite)

        context.on_root(finish, f"publishing {self._folder}")
        sharedfs.refresh(self._folder)
        self.manifest = manifest


def _to_host(value: object) -> np.ndarray:
    if is_device(value):
        value = array_module(value).asarray(value).get()
    if isinstance(value, np.ma.MaskedArray) and np.ma.is_masked(value):
        remedy = "pass array.filled(numpy.nan), and open the writer with missing=True"
        raise DataError("a masked array cannot be stored with its mask", remedy=remedy)
    array: np.ndarray = to_storable(np.asarray(value))
    return array


def _count_samples(arrays: Arrays) -> int:
    lengths = {array.shape[:1] for array in arrays.values()}
    if len(lengths) != 1 or () in lengths:
        shapes = {name: array.shape for name, array in arrays.items()}
        raise DataError(
            f"the fields of a batch must have the same number of samples, got shapes {shapes}",
            remedy="pass arrays (n, ...); for one sample, pass x[None]",
        )
    return int(lengths.pop()[0])


def _types_of(fields: Mapping[str, Field]) -> FieldTypes:
    return {name: (field.dtype, field.shape) for name, field in fields.items()}


def _require_same(expected: FieldTypes, actual: FieldTypes, first: str, second: str) -> None:
    """Raise DataError unless the fields of `second` are those of `first`."""
    for name in expected | actual:
        if expected.get(name) != actual.get(name):
            before, now = (
                "{} of shape {}".format(*types[name]) if name in types else "absent"
                for types in (expected, actual)
            )
            raise DataError(
                f"field {name!r} is {before} in {first}, but {now} in {second}",
                column=name,
                remedy="give all batches on all ranks the same fields, dtypes and sample shapes",
            )
