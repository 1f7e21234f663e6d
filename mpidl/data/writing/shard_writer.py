"""`ShardWriter`: ranks add their samples, or their parts of a sample, to one dataset."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Self, overload

from mpidl.base.files import sharedfs
from mpidl.base.files.outages import running_job
from mpidl.base.log import logger
from mpidl.comm import mpi
from mpidl.comm.context import Context, using_ranks
from mpidl.comm.nodes.handshake import confirm_shared
from mpidl.comm.objects import largest, smallest
from mpidl.comm.signals import is_stop
from mpidl.data.prepare.writer import WriteOptions
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import NAME, Manifest
from mpidl.data.writing.fields import (
    FieldDeclaration,
    check_appended,
    list_field_types,
    list_given_names,
    read_given_coordinate,
    require_same_types,
    to_host_array,
    to_stored_values,
    warn_of_leading_channels,
)
from mpidl.data.writing.meeting import LEAVING, STOPPING, SharedStop, WriterRanks
from mpidl.data.writing.parts import DecomposedSample, KnownRoutes
from mpidl.data.writing.recipients import WriterRecipients
from mpidl.data.writing.records import SampleSchema
from mpidl.data.writing.states import NEXT_PHASES, RankStatus, WriterPhase
from mpidl.data.writing.store import GrowingDataset
from mpidl.data.writing.values import (
    ProgramValues,
    broadcast_values,
    gather_values,
    scatter_values,
)
from mpidl.errors import DataError, MpidlError, outage_code
from mpidl.storage import current_operation

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


class ShardWriter:
    """Writes one dataset from the samples that the ranks produce, in bounded memory.

    Entering and leaving the `with` block are collective, and so are all methods but `append`.
    Without `commit`, the dataset appears when the block ends, or not at all. It then has the
    samples of rank 0, those of rank 1, and so on, with checksums and statistics.

    Args:
        folder: The dataset's folder, on a file system that all ranks share.
        comm: The ranks that write. Defaults to the ranks of `mpidl.init()`.
        labels: The fields to predict; all others are features. By default those with a name such
            as "y", "label" or "target". Integer labels are classes.
        shared: Write one file instead of shards of about 256 MiB. This needs twice the dataset's
            size on disk until the block has ended, and excludes `commit` and `append=True`.
        compression: "gzip" or "lzf", for shards.
        missing: Accept NaN as a missing value.
        overwrite: Replace an existing dataset, at the first commit or at the end of the block.
        append: Add to the dataset if it exists. The number of ranks may have changed.
        direct: Write each byte once, in place, and large decomposed samples from all ranks. By
            default, this is done except in a series of commits below 32 MiB. With True, each commit
            of 4 MiB or more adds a shard. With False, all samples pass through a journal.
        coordinates_once: Omit large coordinates, such as the positions of a mesh, from the shards.
            This saves space, but xarray then does not show them.
        file_sha256: Also store the slow SHA-256 of each whole file. The hash tree covers every byte
            without it.

    Attributes:
        manifest: The description of the dataset, after the block has ended.

    Raises:
        MpidlError: On all ranks, if fields differ between ranks or batches, a write fails, or the
            block raises an exception on any rank.
        SystemExit: On all ranks, with the status `fleet.STOPPED`, if the block exits with it.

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

    def __init__(  # noqa: PLR0913
        self,
        folder: str | Path,
        *,
        comm: MPITypes.Comm | Context | None = None,
        labels: str | Sequence[str] | None = None,
        shared: bool = False,
        compression: str | None = None,
        missing: bool = False,
        overwrite: bool = False,
        append: bool = False,
        direct: bool | None = None,
        coordinates_once: bool = False,
        file_sha256: bool = False,
    ) -> None:
        self._folder = Path(folder).expanduser().absolute()
        self._comm = comm
        names = None if labels is None else list_given_names(labels)
        self._declared = FieldDeclaration(
            names, bool(missing), coordinates_once=bool(coordinates_once)
        )
        self._options = WriteOptions(
            1, shared, compression, overwrite, file_sha256=bool(file_sha256)
        )
        self._appends = append
        self._writes_directly = None if direct is None else bool(direct)
        self._writer_phase = WriterPhase.CLOSED

    def __enter__(self) -> Self:
        """Check the options, and create or open the dataset. Collective."""
        if self._writer_phase is not WriterPhase.CLOSED:
            raise DataError("the writer is already open", file=self._folder, remedy="end its block")
        with using_ranks(self._comm) as context:
            self._check_options(context)
            confirm_shared(context, self._folder.resolve().parent)
            # A rank that fails must not be matched with the program's collectives on other ranks.
            self._context = context = context.select(0)
        self._operation = current_operation()
        self._ranks = WriterRanks(context, self._folder)
        self._dataset = dataset = GrowingDataset(
            self._folder.resolve(),
            self._ranks,
            self._options,
            appends=self._appends,
            direct=self._writes_directly,
        )
        self._recipients = WriterRecipients(dataset, context, is_shared=self._options.shared)
        self._schema: SampleSchema | None = None  # once this rank has seen a sample
        self._failure: Exception | None = None  # after which samples are lost, even if it is caught
        self._samples = 0  # that this rank has appended, or has had a part of
        self._unpublished = 0  # samples of `append`
        self._part_routes: KnownRoutes = {}  # of the last decomposed sample
        self._decomposed_samples = 0  # samples of `append_parts`
        self._resources = ExitStack()
        self._resources.enter_context(running_job(lambda: False))
        self._resources.callback(dataset.ledger.unlock)
        self._resources.callback(self._ranks.stalls.close)
        self._enter_writer_phase(WriterPhase.OPENING)
        with self._closing_on_error():
            if self._appends:
                self._recipients.begin(dataset.open())
                dataset.recover()
                if dataset.schema is not None:
                    dataset.schema = self._declared.apply_options(dataset.schema)
            else:
                self._recipients.begin(None)
                dataset.create()
            self._log_writer_advice()
        self._enter_writer_phase(WriterPhase.READY)
        return self

    def _enter_writer_phase(self, phase: WriterPhase) -> None:
        assert phase in NEXT_PHASES[self._writer_phase], (
            f"{phase} cannot follow {self._writer_phase}"
        )
        self._writer_phase = phase

    def _check_options(self, context: Context) -> None:
        options = self._options
        local = (
            f"{self._folder.resolve()}, labels={self._declared.labels}, shared={options.shared}, "
            f"compression={options.compression}, missing={self._declared.missing}, "
            f"append={self._appends}, direct={self._writes_directly}, "
            f"coordinates_once={self._declared.coordinates_once}, "
            f"file_sha256={options.file_sha256}"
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
            if self._appends and (options.shared or options.overwrite):
                what = "cannot be combined with shared=True or overwrite=True"
                raise DataError(what, option="append", remedy="omit one of them")

    def describe(
        self,
        *,
        axes: Mapping[str, str | Sequence[str]] | None = None,
        coordinates: Mapping[str, object] | None = None,
        units: Mapping[str, str] | None = None,
        others: str | Sequence[str] = (),
    ) -> None:
        """Say what the fields mean, before the first sample. Collective.

        The arguments must be equal on all ranks, and in each job that calls this method.

        Args:
            axes: By field, a name for each axis of one sample, such as ("variable", "y", "x").
                They are interpreted like the dimensions of a NetCDF file.
            coordinates: By axis, its numbers or strings. Any other coordinate is a pair of its
                axes and its values, as in xarray.
            units: By field or coordinate.
            others: Fields that are neither features nor labels, such as the time.
        """
        self._begin("describe")
        with self._context.fail_together("describing the fields"):
            self._require_unused("describe")
            before = self._declared
            given = {n: read_given_coordinate(n, c) for n, c in (coordinates or {}).items()}
            declared = replace(
                before,
                axes={**before.axes, **{n: list_given_names(a) for n, a in (axes or {}).items()}},
                coordinates={**before.coordinates, **given},
                units={**before.units, **(units or {})},
                others=(*before.others, *list_given_names(others)),
            )
            summary = declared.summarize()
        first = self._context.bcast_object(summary, dict[str, str])
        with self._context.fail_together("describing the fields"):
            for option in (option for option in first if first[option] != summary[option]):
                remedy = "describe the whole fields in the same way on all ranks"
                raise DataError("must be the same as on rank 0", option=option, remedy=remedy)
        self._declared = declared

    @overload
    def resume(self, *, all_ranks: Literal[False] = False) -> ProgramValues: ...

    @overload
    def resume(self, *, all_ranks: Literal[True]) -> list[ProgramValues]: ...

    def resume(self, *, all_ranks: bool = False) -> ProgramValues | list[ProgramValues]:
        """Return the values of the last commit, or {} if there is none. Collective.

        The program is expected to continue from these values. If an earlier block has ended with
        samples after its last commit, the new samples therefore replace them.

        Args:
            all_ranks: Return a list with the values of each rank of that commit. This is needed if
                they differed between ranks, and the number of ranks has changed.

        Raises:
            DataError: The dataset has samples, but no commit.
        """
        self._begin("resume")
        with self._context.fail_together("resuming"):
            self._require_unused("resume")
            if not self._appends:
                what = "only a writer that appends can resume"
                raise DataError(what, option="append", remedy="pass append=True to ShardWriter")
        stored = self._dataset.ledger.values
        values: ProgramValues | list[ProgramValues]
        if all_ranks:
            values = broadcast_values(stored, self._context)
        else:
            values = scatter_values(stored, self._context)
        self._dataset.resume()
        return values

    def _require_unused(self, method: str) -> None:
        if self._samples:
            what = f"{method} cannot follow the first sample"
            raise DataError(what, file=self._folder, remedy="call it at the start of the block")

    def append(self, batch: Mapping[str, object] | None = None, /, **fields: object) -> None:
        """Add samples of this rank. The arrays are copied, so the caller may reuse them.

        Args:
            batch: The fields as a dictionary, instead of keywords.
            fields: A NumPy or CuPy array (n, ...) for each field. For one sample, pass `x[None]`.

        Raises:
            DataError: The batch is invalid or unlike the first, and none of it was stored.
        """
        self._require_open()
        local = self._dataset.spool
        self._ranks.poll(local.folder)
        arrays = {name: to_host_array(value) for name, value in _merge(batch, fields).items()}
        count = _count_samples(arrays)
        if not count:
            return
        schema = self._check_fields(arrays)
        arrays = {name: to_stored_values(array) for name, array in arrays.items()}
        for name, array in arrays.items():
            check_appended(name, array, schema, self._samples)
        self._accept(schema)
        try:
            with self._own_operation():
                self._recipients.follow_alone()
            local.add(arrays, count, schema)
        except BaseException as error:
            self._failure = self._failure or _as_failure(error)
            raise
        self._samples += count
        self._unpublished += count

    def append_parts(self, sample: Mapping[str, object] | None = None, /, **fields: object) -> None:
        """Add one sample whose fields are distributed over the ranks. Collective.

        These samples keep their order, also across jobs. No rank needs memory for a whole field.

        Args:
            sample: The fields as a dictionary, instead of keywords.
            fields: For each field, this rank's `FieldPart` or a list of them. A number or an array
                is a whole field, and must be equal on all ranks that pass it. None is no part.

        Raises:
            DataError: On all ranks, if parts overlap, leave a gap or are invalid. None is stored.
        """
        fields = _merge(sample, fields)
        self._begin("append_parts")
        context = self._context
        parts = DecomposedSample(fields, context, self._part_routes)
        self._part_routes = parts.routes
        with context.fail_together("checking a sample"):
            schema = self._check_fields(parts.empty)
            parts.check_values(schema, self._samples)
        self._accept(schema)
        with self._closing_on_error(), self._ranks.watch_call("append_parts"):
            self._recipients.follow_together()
            self._dataset.add_parts(parts, schema)
        self._samples += 1
        self._decomposed_samples += 1

    def commit(self, values: Mapping[str, object] | None = None, /, **named: object) -> None:
        """Make all samples so far durable, together with the program's own values. Collective.

        After a kill, a writer with `append=True` continues from here, and `resume` returns the
        values. Readers see the samples once enough have gathered, or when the block has ended.

        Args:
            values: The values as a dictionary, instead of keywords.
            named: Numbers, strings and arrays, also in lists and dicts. They may differ by rank.
        """
        named = _merge(values, named)
        self._begin("commit")
        if self._options.shared:
            what = "a shared file cannot grow, so it has no commits"
            raise DataError(what, option="shared", remedy="omit shared=True", agreed=True)
        stored = gather_values(named, self._context)
        with self._closing_on_error(), self._ranks.watch_call("commit"):
            self._agree_on_fields()
            self._recipients.follow_together()
            self._log_writer_advice()
            self._enter_writer_phase(WriterPhase.COMMITTING)
            if self._dataset.commit(stored, self._unpublished):
                self._unpublished = 0
        self._enter_writer_phase(WriterPhase.READY)

    def _check_fields(self, arrays: Arrays) -> SampleSchema:
        """Return the schema, after checking that a batch has its fields."""
        if self._schema is not None:
            empty = {name: to_stored_values(array[:0]) for name, array in arrays.items()}
            types = {name: (array.dtype.name, array.shape[1:]) for name, array in empty.items()}
            expected = list_field_types(self._schema.fields)
            require_same_types(expected, types, "the first batch", f"sample {self._samples}")
            return self._schema
        if self._dataset.schema is not None:
            self._declared.require_dataset(self._dataset.schema, arrays)
            return self._dataset.schema
        return self._declared.build_schema(arrays)

    def _accept(self, schema: SampleSchema) -> None:
        if self._context.is_root and not (self._schema or self._dataset.schema):
            warn_of_leading_channels(schema)
        if self._schema is not schema:
            self._schema = schema
            with self._own_operation():
                self._log_writer_advice()

    def _log_writer_advice(self) -> None:
        if self._context.is_root:
            self._dataset.spool.choice.advise(self._folder)
            if self._schema:
                self._declared.advise(self._schema)

    def _agree_on_fields(self) -> None:
        context = self._context
        if self._dataset.schema is not None:
            return
        first = smallest(context.comm, context.rank if self._schema else context.size)
        if first == context.size:
            return
        schema = context.bcast_object(self._schema, SampleSchema, root=first)
        with context.fail_together(f"writing {self._folder}"):
            types = (
                list_field_types(schema.fields),
                list_field_types((self._schema or schema).fields),
            )
            require_same_types(*types, f"rank {first}", f"rank {context.rank}")
        self._accept(schema)
        self._dataset.schema = schema

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Publish the samples; if any rank has failed, only the committed ones. Collective."""
        if self._writer_phase is WriterPhase.CLOSED:  # an error in a collective call has closed it
            if error is None and self._failure is not None:
                raise self._failure
            return
        if error is not None and not is_stop(error):
            self._failure = _as_failure(error)
        try:
            self._begin(STOPPING if is_stop(error) else LEAVING)
            with self._closing_on_error(), self._ranks.watch_call(LEAVING):
                self._finish()
        except (Exception, SharedStop):
            if isinstance(error, Exception | None):  # an exit or Ctrl-C continues as it is
                raise
        else:
            self._close(is_together=True)

    def _finish(self) -> None:
        dataset = self._dataset
        self._agree_on_fields()
        if dataset.schema is None and not dataset.history.is_durable:
            remedy = "call append on at least one rank"
            raise DataError("there are no samples", file=self._folder, remedy=remedy, agreed=True)
        if largest(self._context.comm, dataset.uncommitted):
            self._recipients.follow_together()
        self._log_writer_advice()
        self._enter_writer_phase(WriterPhase.FINISHING)
        manifest = dataset.finish(has_parts=self._decomposed_samples > 0)
        sharedfs.refresh(self._folder / NAME)
        if manifest is not None:
            self.manifest = manifest

    def _require_open(self) -> None:
        if self._writer_phase is WriterPhase.CLOSED:
            remedy = "call its methods within `with ShardWriter(folder) as writer:`"
            raise DataError("the writer is not open", file=self._folder, remedy=remedy)

    def _own_operation(self) -> AbstractContextManager[object]:
        """Restore the writer's security settings, if the program is within another `Operation`."""
        return nullcontext() if current_operation() is self._operation else self._operation

    def _begin(self, call: str) -> None:
        self._require_open()
        with self._closing_on_error():
            mpi.require_running()
            self._ranks.synchronize(call, self._failure, self._dataset.spool.folder)

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        """Close the writer at once after an error, since other ranks may have left the block."""
        with self._own_operation():
            try:
                yield
            except BaseException as error:
                self._failure = _as_failure(error)
                # An error of the program itself may be agreed among other ranks than these.
                is_agreed = getattr(error, "agreed", False)
                is_together = is_agreed and self._ranks.status is not RankStatus.ALONE
                try:
                    self._abandon(error, is_together=is_together)
                finally:
                    self._close(is_together=is_together)
                raise

    def _abandon(self, error: BaseException, *, is_together: bool) -> None:
        context = self._context
        dataset = self._dataset
        lost = dataset.uncommitted
        if is_together:
            lost = sum(context.allgather_object(lost, int))
        kept = dataset.abandon(self._writer_phase, is_together=is_together)
        if self._writer_phase is WriterPhase.OPENING and not outage_code(error):
            kept = ""  # the next writer would fail in the same way
        if is_together:
            kept = context.bcast_object(kept, str)
        if kept and isinstance(error, MpidlError):
            error.remedy = "; ".join(filter(None, [error.remedy, kept]))
        if not context.is_root and is_together:
            return
        if kept:
            logger.notice(kept)
        elif lost:
            rest = "writer.commit() keeps samples"
            if dataset.history.is_durable:
                rest = "the commits are kept"
            logger.warning(
                f"{lost:,} uncommitted sample(s) of {self._folder} are discarded, because the "
                f"writer's block has not ended normally; {rest}"
            )

    def _close(self, *, is_together: bool) -> None:
        self._enter_writer_phase(WriterPhase.CLOSED)
        self._part_routes = {}
        self._resources.close()
        if is_together:
            self._context.barrier()  # the lock is free, and the files are as they will stay
            self._context.comm.Free()


def _as_failure(error: BaseException) -> Exception:
    if isinstance(error, Exception):
        return error
    return DataError(f"writing was interrupted by {error!r}", remedy="run the program again")


def _merge(given: Mapping[str, object] | None, named: dict[str, object]) -> dict[str, object]:
    if not isinstance(given, Mapping | None):
        raise DataError(
            "the fields must have names", remedy="pass keywords, as in append(x=x, y=y)"
        )
    return {**(given or {}), **named}


def _count_samples(arrays: Arrays) -> int:
    lengths = {array.shape[:1] for array in arrays.values()}
    if len(lengths) != 1 or () in lengths:
        shapes = {name: array.shape for name, array in arrays.items()}
        raise DataError(
            f"the fields of a batch must have the same number of samples, got shapes {shapes}",
            remedy="pass arrays (n, ...); for one sample, pass x[None]",
        )
    return int(lengths.pop()[0])
