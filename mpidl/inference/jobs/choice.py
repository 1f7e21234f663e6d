"""Opens the input of a batch job, and chooses the kind of work that fits it and the model."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from msgspec import structs

from mpidl.assembly.prediction import describe_output_units
from mpidl.base.files import reading
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.data.admission import readers_of
from mpidl.data.schema.field import Field
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.manifest import STATE, load_manifest
from mpidl.data.schema.origins import SampleOrigins
from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.sources.layout.origins import describe_origins, list_moving_coordinates
from mpidl.data.sources.source import Source, name_files
from mpidl.data.storage.described.origins_file import (
    add_grids,
    list_grids,
    load_origins,
    note_missing_origins,
)
from mpidl.data.storage.hdf5 import is_hdf5
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, DataError, MpidlError, Reason, find_reason
from mpidl.importers.common.aligning import align_others
from mpidl.importers.formats.stored import describe_stored
from mpidl.importers.hdf5.paths import SUFFIXES
from mpidl.importers.opener.file import find_results
from mpidl.importers.opener.function import OpenerChoice
from mpidl.importers.planning.recall import open_plainly, with_other_arrays
from mpidl.inference.custom.as_trained import holds_table, recall_array_options
from mpidl.inference.inputs.datasets import DataChoice, DatasetSamples
from mpidl.inference.inputs.entrance import open_new
from mpidl.inference.inputs.samples import (
    RawSamples,
    SampleSource,
    StoredSamples,
    identify_samples,
    is_dataset,
    open_keys,
)
from mpidl.inference.jobs.arrays import ArrayWork
from mpidl.inference.jobs.volumes import choose_volume_work
from mpidl.inference.jobs.work import ChunkWork
from mpidl.inference.loaded import LoadedRun
from mpidl.inference.outputs import choose_outputs
from mpidl.inference.predict import Predictor
from mpidl.migrations.recovery.inputs import find_training_table
from mpidl.storage import SealFor
from mpidl.task import InputSpec
from mpidl.task.spec import StepData

PREPARING = "preparing the prediction"
_OF_DATASETS = {"tokenizer", "by_position"}  # the reading options that apply to them too


@dataclass(frozen=True)
class PredictionSettings:
    """The user's options for a batch job.

    Attributes:
        outputs: Outputs as NAME or NAME:ARGUMENT; empty for the defaults; None for an evaluation.
        metrics: Whether to compute metrics against the targets.
        source: Options of `open_source`, for raw files.
        seal_for: Recipients of the results; by default the encrypted inputs' recipients.
        ids: Where a table has its index, id and class name columns: "first", "last" or "none";
            "source" also adds the source of each sample.
        join: Write a copy of the input table with the predictions as additional columns.
        arguments: Keyword arguments of a custom dataset.
        errors: The file that lists the bad records; None makes a bad record end the job.
        split: See `DataChoice`.
        opener: The values of --open and --arg.
    """

    outputs: Sequence[str] | None = ()
    metrics: bool = False
    overwrite: bool = False
    source: Mapping[str, Any] = field(default_factory=dict)
    seal_for: SealFor = ()
    ids: str = ""
    join: bool = False
    arguments: Mapping[str, Any] = field(default_factory=dict)
    errors: Path | None = None
    split: str = ""
    opener: OpenerChoice = field(default_factory=OpenerChoice)


class WorkChooser:
    """Opens the work of a prediction or an evaluation. Collective.

    Raises:
        ConfigError: The model has no such output.
    """

    def __init__(
        self, predictor: Predictor, settings: PredictionSettings, context: Context
    ) -> None:
        self._predictor, self._settings, self._context = predictor, settings, context
        with context.fail_together("choosing what is written"):
            if predictor.is_custom and settings.join:
                what = "requires a model that was trained on a table, without a custom step"
                raise ConfigError(what, option="--join", remedy="omit it; the output has the ids")
            if not predictor.is_custom:
                wanted, ops = settings.outputs, predictor.scoring_ops
                self._outputs = [] if wanted is None else choose_outputs(wanted, predictor)
                self._loss = predictor.build_loss(ops) if settings.metrics else None
                units = describe_output_units(predictor.task)
                if units and self._outputs and context.is_root:
                    logger.notice(units)

    def choose_data(self, paths: Sequence[Path]) -> DataChoice:
        """Return the data that the paths name."""
        settings, name = self._settings, str(paths[0])
        by_position = bool(settings.source.get("by_position"))
        if settings.split:  # as in the run
            by_position = by_position or bool(self._predictor.config.data.by_position)
            return DataChoice(name, split=settings.split, by_position=by_position)
        if find_results(paths[0]):  # a folder such as "100" is not a sample count here
            name = f"./{name}" if name.isdecimal() else name
            return DataChoice(name, by_position=by_position)
        choice = replace(DataChoice.typed(name, settings.arguments), by_position=by_position)
        if len(paths) > 1 and (choice.is_custom or any(is_dataset([path]) for path in paths)):
            what, remedy = f"expected one dataset, got {len(paths)}", "run one job for each dataset"
            raise ConfigError(what, where="mpidl predict", remedy=remedy)
        return choice

    def __call__(self, paths: Sequence[Path], resources: ExitStack) -> ChunkWork:
        """Open `paths`, which stay open until `resources` is closed."""
        with self._context.fail_together("choosing the data"):
            choice = self.choose_data(paths)
        if not self._predictor.is_custom:
            work = self._open_arrays(paths, choice, resources)
        elif choice.is_custom or choice.split or is_dataset(paths):
            work = self._open_batches(choice, resources)
        else:
            work = self._open_step_files(paths, resources)
        if not choice.is_custom and is_dataset(paths):
            work.read_origins = lambda: self._read_origins(paths[0], work)
            work.has_checksums = self._context.on_root(
                lambda: not load_manifest(paths[0]).in_place, PREPARING, bool
            )
        return work

    def _read_origins(self, folder: Path, work: ChunkWork) -> SampleOrigins | None:
        manifest = load_manifest(folder)
        if self._context.is_root:
            note_missing_origins(folder, manifest)
        origins = load_origins(folder, manifest)
        is_written = manifest.grids or (folder / STATE).exists()  # by a ShardWriter
        if is_written and not (manifest.origins or manifest.in_place):
            with Reader(folder) as reader:
                origins = describe_origins(describe_stored(reader))
        return _with_grids(origins, work, manifest.fields)

    def _open_arrays(
        self, paths: Sequence[Path], choice: DataChoice, resources: ExitStack
    ) -> ChunkWork:
        predictor, context, settings = self._predictor, self._context, self._settings
        samples: SampleSource
        scored, options, digest = settings.metrics, settings.source, ""
        if choice.by_position:
            options = {**options, "by_position": True}
        if choice.is_custom:
            config, task = predictor.config, predictor.task
            samples = DatasetSamples(config, task, choice, context, scored=scored)
            digest = resources.enter_context(closing(samples)).reader.digest
        else:
            samples = self._open_samples(paths, options, resources)
        with context.fail_together(PREPARING):
            digest = digest or identify_samples(paths, options)
            details = digest, self._outputs, self._loss, choice.name
            work: ArrayWork
            if _can_resize_tiles(predictor) and isinstance(samples, RawSamples | StoredSamples):
                work = choose_volume_work(predictor, samples, *details)
            elif predictor.spec.tiles and getattr(samples, "varies", False):
                what = "a quantized or split model cannot take samples of different sizes"
                remedy = "name the run's own checkpoint, and omit --parallel"
                raise ConfigError(what, file=choice.name, remedy=remedy)
            else:
                work = ArrayWork(predictor, samples, *details)
        if isinstance(samples, RawSamples):
            _add_origins(work, samples.source, predictor.spec)
        elif options.keys() - _OF_DATASETS and context.is_root:
            logger.notice(f"the options for raw files have no effect on the dataset {choice.name}")
        return work

    def _open_samples(
        self, paths: Sequence[Path], options: Mapping[str, Any], resources: ExitStack
    ) -> SampleSource:
        """Open the input of a built-in task. With --errors, a table may have bad cells."""
        settings = self._settings
        if settings.errors is not None:
            options = {**options, "keeps_bad_cells": True}
        opening = open_new(
            self._predictor, paths, self._context, options, scored=settings.metrics, function=False
        )
        try:
            return cast(SampleSource, resources.enter_context(opening).samples)
        except DataError as error:
            if find_reason(error) != Reason.BAD_SAMPLE or settings.errors is not None:
                raise
            remedy = error.remedy + "; or add --errors FILE to list and omit such rows"
            raise error.replace(remedy=remedy) from None

    def _open_batches(self, choice: DataChoice, resources: ExitStack) -> ChunkWork:
        from mpidl.inference.custom.data import evaluate_custom, open_batches, plan_evaluation
        from mpidl.inference.jobs.steps import StepEvaluationWork, StepWork

        predictor, context, settings = self._predictor, self._context, self._settings
        with context.fail_together("choosing the data"):
            if settings.source.keys() - _OF_DATASETS:
                what = "the options for raw files do not apply to a dataset"
                raise ConfigError(what, file=choice.name, remedy="remove them")
        wanted = settings.outputs
        has_both = settings.metrics and wanted is not None
        evaluation = evaluate_custom(predictor, choice, context) if has_both else None
        batches = open_batches(predictor, choice, context, scored=wanted is None)
        source = resources.enter_context(batches)
        digest = readers_of(source.reader)[0].digest
        if wanted is None:
            with context.fail_together(PREPARING):
                plan = plan_evaluation(predictor, choice.split)
                return StepEvaluationWork(predictor, source, digest, plan)
        keys = None if choice.is_custom else open_keys(Path(choice.name), predictor.task, context)
        ids = None if keys is None else resources.enter_context(closing(keys)).read_ids
        with context.fail_together(PREPARING):
            work = StepWork(predictor, source, digest, choice.name, wanted, ids)
        work.known_evaluation = evaluation
        if work.forms.inseparable and context.is_root:
            logger.notice(
                f"{', '.join(work.forms.inseparable)}: the size depends on the sample, so each "
                "sample is computed alone. It is faster to return a list with a tensor for each "
                "sample from predict_step"
            )
        return work

    def _open_step_files(self, paths: Sequence[Path], resources: ExitStack) -> ChunkWork:
        """Open raw files for a module that takes whole batches: as a table, arrays or records."""
        predictor = self._predictor
        options = self._settings.source
        trained = predictor.spec.step_data
        table = trained if trained and trained.is_table else None
        images = trained if trained and trained.has_images and paths[0].is_dir() else None
        has_text = predictor.processor or options.keys() & {"text", "template"}
        if _holds_arrays(paths, options, predictor.spec.plan):
            work = None if has_text else self._match_columns(paths, table)
            return work or self._open_raw_batches(paths)
        table = table or images
        if table is None or has_text:
            return self._open_records(paths, resources)
        try:  # a step that works on records keeps getting them
            return self._try_records(paths, resources)
        except MpidlError as error:
            if self._context.size > 1 and not error.agreed:
                raise
            on_records = error.what
        try:
            return self._open_table(paths, table)
        except (DataError, ConfigError):
            raise
        except MpidlError as error:
            what = f"{error.what}\n  with the file's records instead of that batch: {on_records}"
            raise error.replace(what=what) from error

    def _try_records(self, paths: Sequence[Path], resources: ExitStack) -> ChunkWork:
        """Open records, and raise if the step fails on them. A prediction always tests that."""
        from mpidl.inference.jobs.steps import StepEvaluationWork

        work = self._open_records(paths, resources)
        if isinstance(work, StepEvaluationWork):
            with self._context.fail_together(PREPARING):
                work.try_first_batch()
        return work

    def _match_columns(self, paths: Sequence[Path], table: StepData | None) -> ChunkWork | None:
        """Open files like the training table, or return None if they must be read on their own.

        Files that lack the trained columns are read on their own if the user has named the
        features, if they fit as they are, or if the checkpoint lacks `step_data`.
        """
        predictor = self._predictor
        context = self._context
        options = self._settings.source
        lacks_step_data = not predictor.spec.step_data and isinstance(predictor.loaded, LoadedRun)
        if lacks_step_data and predictor.config.data.stored:
            find = partial(find_training_table, predictor.meta)
            table = context.on_root(find, "reading the training columns", StepData | None)
        with context.fail_together("choosing the data"):
            is_table = table is not None and holds_table(paths, table, options)
        if table is None or not is_table:
            return None
        try:
            return self._open_table(paths, table)
        except DataError as error:
            if context.size > 1 and not error.agreed:
                raise
            if lacks_step_data or options.get("features") or self._fits_as_it_is(paths, table):
                return None
            raise

    def _fits_as_it_is(self, paths: Sequence[Path], trained: StepData) -> bool:
        """Return whether files hold each input of the step as an array or a column of lists."""
        source = open_plainly(paths, {**self._settings.source, "context": self._context})
        if source is None:
            return False
        with self._context.fail_together("choosing the data"):
            names = {name for name, field in source.fields.items() if not field.columns}
        return trained.select("feature").keys() <= names

    def _open_source(self, paths: Sequence[Path], spec: InputSpec, *, as_table: bool) -> Source:
        options, scored = self._settings.source, self._settings.outputs is None
        with open_new(
            spec, paths, self._context, options, scored=scored, function=False, as_table=as_table
        ) as opened:
            return cast(Source, opened.source)

    def _open_table(self, paths: Sequence[Path], trained: StepData) -> ChunkWork:
        spec = structs.replace(self._predictor.spec, step_data=trained)
        source = self._open_source(paths, spec, as_table=True)
        with self._context.fail_together(PREPARING):
            work = self._make_step_work(source, paths)
        if self._settings.outputs is not None:
            _add_origins(work, source, self._predictor.spec)
        return work

    def _make_step_work(self, source: Source, paths: Sequence[Path]) -> ChunkWork:
        from mpidl.inference.custom.data import RawBatches, plan_evaluation
        from mpidl.inference.jobs.steps import StepEvaluationWork, StepWork

        predictor, settings = self._predictor, self._settings
        where, digest = name_files(paths), identify_samples(paths, settings.source)
        batches = RawBatches(predictor.config, source, where)
        if settings.outputs is None:
            return StepEvaluationWork(predictor, batches, digest, plan_evaluation(predictor, ""))
        if settings.metrics:
            what = "requires a stored or custom dataset for this model"
            raise ConfigError(what, option="--metrics", remedy="use 'mpidl evaluate'")
        return StepWork(predictor, batches, digest, where, settings.outputs, batches.ids)

    def _open_raw_batches(self, paths: Sequence[Path]) -> ChunkWork:
        predictor, context, settings = self._predictor, self._context, self._settings
        source = self._open_source(paths, predictor.spec, as_table=False)
        with context.fail_together(PREPARING):
            has_columns = any(f.columns for f in source.fields.values() if f.role == "feature")
            is_confirmed = settings.source.get("by_position")
            if has_columns and predictor.config.data.stored and not is_confirmed:
                raise DataError(
                    "the columns cannot be matched by name with a training table",
                    file=name_files(paths),
                    option=BY_POSITION,
                    remedy=f"if they have the order of the training data, add {BY_POSITION}",
                )
            if settings.outputs is None:
                return self._make_step_work(source, paths)
        options = recall_array_options(predictor.spec, {**settings.source, "context": context})
        whole = with_other_arrays(source, paths, predictor.spec.plan, options)
        with context.fail_together(PREPARING):
            whole = align_others(whole, source, (predictor.spec.grids or NO_GRIDS).aligned_axes)
            try:
                work = self._make_step_work(whole, paths)
            except MpidlError:
                if whole is source:
                    raise
                # The module takes only the fields of its training.
                work = self._make_step_work(source, paths)
        _add_origins(work, source, predictor.spec)
        return work

    def _open_records(self, paths: Sequence[Path], resources: ExitStack) -> ChunkWork:
        from mpidl.inference.custom.data import plan_evaluation
        from mpidl.inference.inputs.records import (
            RecordMapping,
            choose_fields,
            choose_numeric_fields,
            open_record_files,
        )
        from mpidl.inference.jobs.records import TOKEN_BYTES, RecordBatches, RecordPrediction
        from mpidl.inference.jobs.steps import StepEvaluationWork

        predictor, context, settings = self._predictor, self._context, self._settings
        files = resources.enter_context(
            open_record_files(paths, settings.source, context, predictor)
        )
        wanted, scored = settings.outputs, settings.metrics
        mapping = RecordMapping({})
        limit = sys.maxsize if files.text_names else 0
        columns = choose_numeric_fields(files, predictor.sole_argument, settings.source, context)
        if columns:
            mapping = RecordMapping({column: column for column in columns})
            limit = 0
        elif processor := predictor.processor:
            takes = "example" if processor.kind == "causal" else processor.takes
            labeled = scored and processor.kind == "classification"
            mapping = choose_fields(
                files, takes, settings.source, context, predictor, labeled=labeled
            )
            limit = TOKEN_BYTES * processor.max_length
        elif settings.source.keys() & {"features", "text", "template"} or files.has_images:
            mapping = choose_fields(files, "fields", settings.source, context, predictor)
        mapping.scan(files, context, limit=limit)
        with context.fail_together(PREPARING):
            if wanted is None and not predictor.processor:
                plan = plan_evaluation(predictor, "")
                return StepEvaluationWork(
                    predictor, RecordBatches(predictor, files, mapping.template), "records", plan
                )
            return RecordPrediction(
                predictor,
                files,
                mapping,
                wanted,
                scored=scored,
                is_row=bool(columns),
                by_position=bool(settings.source.get("by_position")),
            )


def _can_resize_tiles(predictor: Predictor) -> bool:
    """Return whether a model works in tiles, and can be rebuilt for other sizes."""
    if not predictor.spec.tiles or type(predictor) is not Predictor:
        return False
    return predictor.meta.quantized is None


def _with_grids(
    origins: SampleOrigins | None, work: ChunkWork, fields: Mapping[str, Field]
) -> SampleOrigins | None:
    """Return the origins with the aligned grids, and give the work the axes that only they name."""
    if origins is None:
        return None
    grids = NO_GRIDS.with_fields(work.grids)
    work.references = {name: f.reference or {} for name, f in fields.items()} | {**work.references}
    work.grids = {**work.grids, **list_grids(origins, grids, fields)}
    return add_grids(origins, grids, fields)


def _add_origins(work: ChunkWork, source: Source, spec: InputSpec) -> None:
    spans = spec.spans_long_steps
    work.references = {n: m["reference"] for n, m in source.metadata.items() if "reference" in m}
    work.read_origins = lambda: _with_grids(describe_origins(source, spans), work, source.fields)
    work.moving_coordinates = list_moving_coordinates(source)


def _holds_arrays(
    paths: Sequence[Path], options: Mapping[str, Any], plan: ReadingPlan | None
) -> bool:
    """Return whether files are in one of the importers' formats that has no records."""
    from mpidl.importers.records.record import record_kind

    first = paths[0]
    if find_results(first):
        return True
    if first.is_dir() and plan and plan.files:  # the run was trained on arrays
        with reading(first):
            if any(entry.suffix.lower() in SUFFIXES for entry in first.iterdir()):
                return True
    is_other = bool(first.suffix) and first.is_file() and not record_kind(first)
    return (
        (is_other and not options.keys() & {"text", "template"})
        or first.suffix == ".zarr"
        or "format" in options
        or is_hdf5(paths[-1])
    )
