"""The batch job that `predict`, `generate` and `evaluate` share: input files in, one file out."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from mpidl.assembly.history.ranges import count_table_columns
from mpidl.base.files import check_folder, partial_path, refuse_existing, writing
from mpidl.base.files.outages import (
    BRIEF_SECONDS,
    SAME_OUTAGE_SECONDS,
    Backoff,
    ignoring_outages,
    retry_io,
    running_job,
)
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.comm.nodes.handshake import confirm_inputs, confirm_shared
from mpidl.comm.objects import largest
from mpidl.comm.signals import StopRequest
from mpidl.errors import ConfigError, DataError, MpidlError, outage_code
from mpidl.importers.formats import choose_importers, open_tables, parse_request
from mpidl.importers.opener.calling import OpeningStoppedError
from mpidl.inference.inputs.datasets import DataChoice
from mpidl.inference.inputs.entrance import ModelOpener, watch_ranges
from mpidl.inference.inputs.samples import as_trained, is_dataset
from mpidl.inference.jobs.arrays import ArrayWork
from mpidl.inference.jobs.choice import PredictionSettings, WorkChooser
from mpidl.inference.jobs.sharded import ChunkLoop, Progress, Store, check_inputs_unchanged
from mpidl.inference.jobs.work import ChunkWork
from mpidl.inference.predict import Predictor
from mpidl.inference.results.begun import read_begun_job
from mpidl.inference.results.journal import ChunkNote
from mpidl.inference.results.layout import PredictionLayout
from mpidl.inference.results.lock import lock_partial
from mpidl.inference.results.memory import MemoryStore
from mpidl.inference.results.output import (
    HDF5,
    METRICS,
    NETCDF,
    NPZ,
    SUFFIXES,
    TABLE,
    check_columns,
    check_target,
    count_labels,
    export_predictions,
    write_result,
)
from mpidl.inference.results.sealed_store import SealedStore
from mpidl.inference.results.sources import SourceColumns
from mpidl.inference.results.store import PredictionFile, remove_partial
from mpidl.models.pretrained.preview import TokenCounts
from mpidl.storage import SealFor, choose_protection, write_output
from mpidl.task import Evaluation
from mpidl.task.columns import list_columns, name_predicted_values

# Receives the layout and the number of samples that an interrupted run has finished
Begin = Callable[[PredictionLayout, int], Progress]
# Opens the inputs, and registers what must be closed. Collective.
OpenWork = Callable[[Sequence[Path], ExitStack], ChunkWork]


@dataclass(frozen=True)
class PredictionResult:
    """Progress and metrics of a batch job.

    Attributes:
        done: Number of finished chunks, out of `chunks`; `new_chunks` of them in this call.
        bad: Number of samples that were skipped.
        evaluation: The metrics, if they were requested and the job is complete.
        per_class: Number of samples per predicted class, if each sample has one class.
        counts: The tokens of all records, if the model has a tokenizer.
    """

    samples: int
    done: int
    chunks: int
    new_chunks: int = 0
    bad: int = 0
    evaluation: Evaluation | None = None
    per_class: list[int] | None = None
    counts: TokenCounts | None = None

    @property
    def complete(self) -> bool:
        """Whether all samples are done."""
        return self.done == self.chunks


class PredictionJob:
    """Runs batch jobs with one model and fixed settings. Collective.

    Args:
        open_work: Opens the work; by default a prediction or an evaluation, as `settings` select.

    Attributes:
        memory: The results of the last job that had no output file, also after an error.
        on_open: Called on all ranks with the work, before its first chunk.

    Raises:
        ConfigError: The model has no such output.
    """

    memory: MemoryStore | None = None
    on_open: Callable[[ChunkWork], None] | None = None

    def __init__(
        self,
        predictor: Predictor,
        settings: PredictionSettings,
        context: Context,
        open_work: OpenWork | None = None,
    ) -> None:
        self.predictor = predictor
        self.settings = settings
        self.context = context
        self._open_work = open_work or WorkChooser(predictor, settings, context)
        self._opener = None if open_work else ModelOpener(predictor.spec, context, settings.opener)
        self._loop = ChunkLoop(context, skips=settings.errors is not None)
        self._has_previewed = False
        self._opened: list[PredictionResult] = []  # the progress at the start of each attempt
        if open_work is None and predictor.options.engine != "auto" and context.is_root:
            logger.notice("--engine has no effect: it applies only to text generation")

    def run(
        self,
        paths: Sequence[Path],
        out: Path | None,
        stop: StopRequest,
        *,
        restart: bool = False,
        begin: Begin = lambda layout, done: lambda count: None,
    ) -> PredictionResult:
        """Compute the results for `paths` and write them to `out`. Collective.

        A signal stops all ranks after their current forward passes. Repeat the call to resume.
        After an outage of the file system, a job with an output file resumes by itself.

        Args:
            paths: A stored dataset, raw files, or the name of a custom dataset.
            out: The file to write; None keeps the results in `memory`.
            stop: Reports whether a stop signal has arrived.
            restart: Discard the output of an interrupted job.
            begin: Called before the first sample; returns the progress callback.

        Raises:
            DataError: Samples cannot be read, or the file cannot be written.
            ConfigError: The output file exists, or its path is invalid.
        """
        self._opened = []
        if out is None:
            return self._attempt(paths, out, stop, restart, begin)
        with running_job(lambda: stop.stop_requested):
            result = self._outlast(
                lambda: self._attempt(paths, out, stop, restart and not self._opened, begin), stop
            )
        return replace(result, new_chunks=result.done - self._opened[0].done)

    def _outlast(
        self, attempt: Callable[[], PredictionResult], stop: StopRequest
    ) -> PredictionResult:
        """Repeat a job on all ranks while outages end it. Each attempt keeps the synced chunks."""
        comm = self.context.comm
        backoff = None
        excused = -1
        while True:
            began = time.monotonic()
            try:
                return attempt()
            except MpidlError as error:
                if not (error.agreed and outage_code(error)):
                    raise
                unfinished = [result for result in self._opened[-1:] if not result.complete]
                if largest(comm, stop.stop_requested) and unfinished:
                    return unfinished[0]
                # An attempt that has run for long may have met a new outage. That excuse is good
                # only once for each number of finished chunks.
                done = max((result.done for result in self._opened), default=0)
                is_new = time.monotonic() - began > SAME_OUTAGE_SECONDS and done > excused
                if is_new and backoff is not None:
                    excused = done
                if is_new or backoff is None:
                    backoff = Backoff()
                    if self.context.is_root and backoff.limit > BRIEF_SECONDS:
                        logger.notice(backoff.describe(error))
                if largest(comm, backoff.gives_up()):
                    raise
            backoff.pause()

    def _attempt(
        self,
        paths: Sequence[Path],
        out: Path | None,
        stop: StopRequest,
        restart: bool,
        begin: Begin,
    ) -> PredictionResult:
        context = self.context
        context.on_root(lambda: self._check(paths, out), f"checking {out or 'the options'}")
        if out is not None:
            confirm_shared(context, out, option="--out")
        confirm_inputs(context, [] if is_dataset(paths) else paths)  # `Reader` compares those
        with ExitStack() as resources:
            try:
                paths = self._open_files(paths, out, resources, stop)
            except OpeningStoppedError:
                self._opened = self._opened or [PredictionResult(0, 0, 1)]
                return self._opened[-1]
            work = self._open_work(paths, resources)
            store: Store
            if out is None:
                store = self.memory = MemoryStore(work.layout, context)
            else:
                store = self._open_file(work, out, resources, restart=restart)
            layout, resumed = store.layout, work.layout.chunks - len(store.pending)
            self._opened.append(PredictionResult(layout.samples, resumed, layout.chunks))
            if not self._has_previewed:
                self._has_previewed = True
                with context.fail_together("showing the first example"):
                    if context.is_root and (preview := work.preview()):
                        logger.notice(preview)
            if self.on_open is not None:
                self.on_open(work)
            progress = begin(layout, store.done)
            watch = watch_ranges(self.predictor, context)
            work.set_watch(watch)
            new = self._loop.run(work, store, stop, progress)
            if watch is not None:
                watch.warn(context)
            result = PredictionResult(layout.samples, resumed + new, layout.chunks, new)
            if not result.complete:
                return result
            progress(layout.samples)
            store.verify()
            return self._conclude(paths, out, work, store, result)

    def _open_files(
        self, paths: Sequence[Path], out: Path | None, resources: ExitStack, stop: StopRequest
    ) -> Sequence[Path]:
        """Apply the function of --open, and check that --join gets a table. Collective."""
        settings = self.settings
        if self._opener is not None and not settings.split:
            format = settings.source.get("format")
            files = [*paths, *settings.source.get("label_files", ())]
            opened = resources.enter_context(
                self._opener.opening(
                    files, out, settings.seal_for, format, lambda: stop.stop_requested
                )
            )
            paths, labels = opened[: len(paths)], tuple(opened[len(paths) :])
            if labels:
                chosen = replace(settings, source={**settings.source, "label_files": labels})
                self._open_work = WorkChooser(self.predictor, chosen, self.context)
        if settings.join:
            check = partial(choose_importers, parse_request(paths, **settings.source))
            self.context.on_root(check, "checking --join")
        return paths

    def _open_file(
        self, work: ChunkWork, out: Path, resources: ExitStack, *, restart: bool
    ) -> PredictionFile:
        """Lock and open the file of the results, which an interrupted job may have begun."""
        context, settings, file = self.context, self.settings, hdf5_beside(out)
        with context.fail_together(f"checking {out}"):
            check_columns(out, work.layout)
            sources = self._read_sources(work, out) if context.is_root else None
        resources.enter_context(lock_partial(partial_path(file), context))
        begun = None if restart else read_begun_job(file, work.layout.samples, context)
        if begun:
            work.follow(begun)
        is_default = settings.outputs is not None and not settings.outputs
        if is_default and out == file and (not begun or begun.has_variables):
            with context.fail_together(f"checking {out}"):
                work.add_variables()
        layout = replace(work.layout, seal_for=choose_protection(settings.seal_for, context))
        layout = replace(layout, sources=sources)
        if not layout.seal_for:
            work.scratch = file.parent
        kind = SealedStore if layout.seal_for else PredictionFile
        store = kind(file, layout, context, restart=restart, is_private=out.is_file())
        try:
            check_inputs_unchanged(work, store, context, skips=settings.errors is not None)
        except BaseException:
            store.close()
            raise
        return store

    def _read_sources(self, work: ChunkWork, out: Path) -> SourceColumns | None:
        """Return the source columns if the output gets them."""
        settings = self.settings
        is_wanted = settings.ids == "source" or out.suffix in (HDF5, NETCDF, NPZ)
        if settings.outputs is None or settings.join or not is_wanted:
            return None
        origins = work.read_origins() if work.read_origins else None
        if origins is None:
            reason = "the samples are not from arrays or tables, or their dataset lacks origins.bin"
            if out.suffix == NETCDF:
                what = f"NetCDF needs the source of each sample, but {reason}"
                raise ConfigError(what, option="--out", remedy="write a .h5 file, or shard again")
            if settings.ids == "source":
                logger.notice(f"--ids source has no effect: {reason}")
            return None
        sources = SourceColumns.of(
            origins,
            self.predictor.task,
            work.grids,
            work.forecast_steps,
            is_netcdf=out.suffix == NETCDF,
            references=work.references,
        )
        return replace(sources, moving=work.moving_coordinates)

    def _conclude(
        self,
        paths: Sequence[Path],
        out: Path | None,
        work: ChunkWork,
        store: Store,
        result: PredictionResult,
    ) -> PredictionResult:
        """Compute the metrics, and write the error file and the output. Collective."""
        context, evaluation = self.context, work.known_evaluation
        notes: list[ChunkNote] = context.on_root(
            lambda: list(store.read_notes().values()), "reading the journals", list[ChunkNote]
        )
        bad = sum(len(note.bad) for note in notes)
        seal_for = store.layout.seal_for or choose_protection(self.settings.seal_for, context)
        context.on_root(lambda: self._list_errors(notes, seal_for), "writing the error file")
        sums = store.sums() if store.layout.sums else None
        with context.fail_together("computing the metrics"):
            if bad == result.samples:
                what, remedy = "every record is bad", f"see {self.settings.errors}"
                raise DataError(what, file=", ".join(map(str, paths)), remedy=remedy)
            if store.layout.about.get("metrics"):
                evaluation = work.evaluation(sums, notes)
                if isinstance(work, ArrayWork) and not work.predictor.spec.tiles:
                    _report_unlabeled(result.samples - bad, evaluation.samples, paths, context)
        counts = sum((note.counts for note in notes), TokenCounts())
        result = replace(
            result, bad=bad, evaluation=evaluation, counts=counts if counts.tokens else None
        )
        if out is None or not isinstance(store, PredictionFile):
            return result
        per_class = context.on_root(
            lambda: self._publish(paths, out, store, result), f"finishing {out}", list[int] | None
        )
        return replace(result, per_class=per_class)

    def _list_errors(self, notes: Sequence[ChunkNote], seal_for: SealFor) -> None:
        """Write one line for each bad record, in input order."""
        if (path := self.settings.errors) is not None:
            records = {note.bad[row].sample: note.bad[row] for note in notes for row in note.bad}
            lines = msgspec.json.Encoder().encode_lines([records[n] for n in sorted(records)])
            with writing(path):
                write_output(path, lines, seal_for)

    def _check(self, paths: Sequence[Path], out: Path | None) -> None:
        """Reject an output path that cannot be written or that is also an input."""
        settings, written = self.settings, {}
        if out is not None:
            check_target(out, (METRICS,) if settings.outputs is None else SUFFIXES)
            written = {out: "--out", hdf5_beside(out): "--out"}
            if settings.join:
                self._check_joined(paths, out)
        if (errors := settings.errors) is not None:
            check_folder(errors)
            if any(errors.resolve() == path.resolve() for path in written):
                what = "must differ from the output file"
                raise ConfigError(what, option="--errors", remedy="choose another name")
            written[errors] = "--errors"
        read = [path for path in (*paths, self.predictor.path) if path.exists()]
        is_resumed = out is not None and partial_path(hdf5_beside(out)).exists()
        for path, option in written.items():
            if path.exists() and any(path.samefile(other) for other in read):
                raise ConfigError(
                    "is an input of this prediction and cannot also be its output",
                    file=path,
                    option=option,
                    remedy=f"choose another {option}",
                )
            replaces = settings.overwrite or (is_resumed and path == errors)
            refuse_existing(path, overwrite=replaces, option=option)

    def _check_joined(self, paths: Sequence[Path], out: Path) -> None:
        """Check that --join has raw files as input and a .csv file as output."""
        if out.suffix != TABLE:
            what = f"can write only {TABLE} files, got {out.suffix}"
            raise ConfigError(what, option="--join", remedy=f"name a file {TABLE} with --out")
        if is_dataset(paths) or DataChoice(str(paths[0])).is_custom:
            raise ConfigError(
                "requires the original table, but the input is a dataset",
                option="--join",
                remedy="give the table itself, or omit --join",
            )

    def _publish(
        self, paths: Sequence[Path], out: Path, store: PredictionFile, result: PredictionResult
    ) -> list[int] | None:
        """Write `out` in its format, and return the number of samples of each predicted class."""
        settings, layout, predictor = self.settings, store.layout, self.predictor
        written: dict[str, Any] = {"overwrite": settings.overwrite, "seal_for": layout.seal_for}
        if out.suffix == METRICS and (evaluation := result.evaluation):
            record = evaluation.record() | dict(evaluation.details) | {"about": layout.about}
            write_result(out, [msgspec.json.encode(record), b"\n"], store.path, **written)
            with ignoring_outages():
                remove_partial(store.path)
            return None
        classes = predictor.spec.target.classes
        classes = len(layout.notes.class_names) if predictor.is_custom else classes
        if out.suffix in (HDF5, NETCDF):
            store.finish(overwrite=settings.overwrite)
            with ignoring_outages():  # the job is complete, and cannot be repeated
                return retry_io(lambda: count_labels(out, classes) if classes else None)
            return None
        with store.completed() as file:
            per_class = count_labels(file, classes) if classes else None
            if settings.join:
                self._join(paths, out, file, layout)
            else:
                export_predictions(
                    file,
                    out,
                    layout.names,
                    class_names=layout.notes.class_names,
                    ids=settings.ids,
                    layout=replace(layout, value_names=self._name_values()),
                    **written,
                )
        return per_class

    def _name_values(self) -> list[str]:
        """Return names such as "lift" and "flux_2" for a regression's values, except on a grid."""
        spec = self.predictor.spec
        if spec.task != "regression" or not all(map(count_table_columns, spec.target.fields)):
            return []
        labels = {column.name for column in list_columns(spec, spec.target.fields)}
        return [
            name if name in labels else re.sub(r"\[(\d+)\]$", r"_\1", name)
            for name, _ in name_predicted_values(spec)
        ]

    def _join(self, paths: Sequence[Path], out: Path, file: Path, layout: PredictionLayout) -> None:
        """Write the table with the predictions."""
        from mpidl.inference.results.joined import join_predictions

        spec = self.predictor.spec
        join_predictions(
            file,
            out,
            list(layout.columns),
            open_tables(paths, **as_trained(spec, self.settings.source)),
            spec,
            overwrite=self.settings.overwrite,
            seal_for=layout.seal_for,
        )


def hdf5_beside(out: Path) -> Path:
    """Return the path of the HDF5 file that the ranks fill and that is converted to `out`."""
    return out if out.suffix in (HDF5, NETCDF) else out.with_name(out.name + HDF5)


def _report_unlabeled(count: int, scored: int, paths: Sequence[Path], context: Context) -> None:
    """Log how many of the predicted samples the metrics omit, and reject metrics of none."""
    if not scored:
        where = ", ".join(map(str, paths))
        raise DataError("no sample has a label", file=where, remedy="predict without --metrics")
    if scored < count and context.is_root:
        logger.notice(f"{count - scored:,} of {count:,} samples have no label, and are not scored")
