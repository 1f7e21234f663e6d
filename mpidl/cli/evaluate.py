"""Compute the loss and metrics of a model on a dataset.

Uses the loss function of the run and the metrics of its task, a module's validation_step, or the
accuracy or perplexity of a Hugging Face model. The result is exact on any number of ranks. With
--out, repeat the command to resume an interrupted job. The baselines of a finished run are scored
on the same samples.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.base.log import print_line
from mpidl.cli.arguments import (
    BackendName,
    DatasetArguments,
    JoinKey,
    ModelName,
    ModelRanks,
    OpenFunction,
    Plaintext,
    ReadingOptions,
    Recipients,
    choose_join,
    choose_opener,
    read_dataset_arguments,
)
from mpidl.cli.batch import ErrorFile, Overwrite, Restart, describe_code, run_job, use_model
from mpidl.cli.command import Command, Duty, Flag, JsonObject
from mpidl.cli.model_flags import ModelFlags
from mpidl.comm.context import Context, init
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.inference.predict import Predictor
    from mpidl.report.chart import Pictures
    from mpidl.task import Evaluation


class EvaluateCommand(Command, frozen=True):
    """Options of `mpidl evaluate`.

    Attributes:
        data: A stored dataset, raw files as for 'mpidl shard', or a custom dataset data.py:NAME
            (default: the run's test set, else its validation set). They may also follow the model,
            without --data.
        plot: Plot predictions beside the truth, or the confusion matrix, to this file (needs
            matplotlib).
        label_files: Take the labels from these files, as for `mpidl shard`.
        skip_unmatched: With --label-files: skip the inputs and the labels that have no partner,
            instead of rejecting them.
        trust_held_out: Score a validation or test set although the model was trained on some of
            its samples.
        out: Also write the metrics to this .json file, which makes the job resumable.
    """

    ACCESS = Duty(("checkpoint",), model="checkpoint", data=("data",), ranks=True)
    ALSO_POSITIONAL = "data"

    checkpoint: ModelName
    data: tuple[Path, ...] = ()
    plot: Path | None = None
    arguments: DatasetArguments = ()
    model: ModelFlags = ModelFlags()
    reading: ReadingOptions = ReadingOptions()
    parallel: ModelRanks = ""
    backend: BackendName = "auto"
    seal_for: Recipients = ()
    plaintext: Plaintext = False
    out: Annotated[Path | None, Flag(metavar="FILE")] = None
    overwrite: Overwrite = False
    restart: Restart = False
    errors: ErrorFile = None
    opener: OpenFunction = ""
    label_files: Annotated[tuple[Path, ...], Flag(metavar="PATTERN")] = ()
    skip_unmatched: bool = False
    key: JoinKey = ()
    trust_held_out: bool = False

    def run(self) -> JsonObject:
        """Evaluate the model. Collective."""
        from mpidl.report.plot import check_plot

        context = init()
        if self.plot:
            context.on_root(partial(check_plot, self.plot), "checking --plot")
        return use_model(self, context, partial(_evaluate, self))


def _evaluate(args: EvaluateCommand, predictor: Predictor, context: Context) -> dict[str, Any]:
    from mpidl.assembly.history.splits import check_scored_data
    from mpidl.data.sources.source import name_files
    from mpidl.inference.inputs.datasets import DataChoice
    from mpidl.inference.jobs.assessment import Assessment
    from mpidl.inference.jobs.choice import PredictionSettings
    from mpidl.inference.jobs.job import PredictionJob
    from mpidl.task.limit_counts import BEYOND_LIMITS, list_counts, refuse_many_beyond

    with context.fail_together("choosing the data"):
        choice = DataChoice(
            name_files(args.data) if args.data else "", read_dataset_arguments(args.arguments)
        )
        if not (args.data or predictor.has_run):
            what = "is required for a model without a run"
            raise ConfigError(what, option="--data", remedy="name the data with --data")
        if not args.data and (args.arguments or args.opener):
            option = "--arg" if args.arguments else "--open"
            what = f"{option} does not apply to the run's own held-out data"
            raise ConfigError(what, option=option, remedy="remove it, or name the data")
        source = args.reading.for_source() | _choose_label_files(args)
        if not args.data:
            choice = DataChoice.held_out(predictor.config.data, str(args.checkpoint))
    settings = PredictionSettings(
        outputs=None,
        metrics=True,
        overwrite=args.overwrite,
        source=source,
        seal_for=args.seal_for,
        arguments=choice.arguments,
        errors=args.errors,
        split=choice.split,
        opener=choose_opener(args.opener, args.arguments),
    )
    job, name = PredictionJob(predictor, settings, context), choice.name
    if predictor.has_run:
        check = partial(check_scored_data, predictor.meta, predictor.path, name)
        context.on_root(partial(check, is_trusted=args.trust_held_out), "comparing the splits")
    assessment = Assessment(predictor, context, name, draws=args.plot is not None)
    job.on_open = assessment.follow
    outcome, summary = run_job(args, job, args.data or [Path(name)], "evaluating")
    if (result := outcome.evaluation) is None:
        return summary
    args.audit.add("evaluate.result", **result.record())
    beyond = result.details.get(BEYOND_LIMITS, {})
    with context.fail_together("checking the labels"):
        refuse_many_beyond(beyond, f"the labels of {name}")
    comparison = assessment.compare(result)
    if args.plot:
        pictures = assessment.draw(result, comparison)
        context.on_root(partial(_draw, result, pictures, predictor, name, args.plot), "drawing")
    if context.is_root and not args.json:
        print(f"{result.describe()} on {result.samples:,} samples of {name}{describe_code(job)}")
        if beyond:
            print(f"labels beyond the limits: {list_counts(beyond)}")
        sys.stdout.flush()
        for line in comparison.list_lines():
            print_line(line)
    if comparison.baselines:
        summary["baselines"] = comparison.record()
    return summary | result.record() | dict(result.details) | {"checkpoint": str(predictor.path)}


def _choose_label_files(args: EvaluateCommand) -> dict[str, Any]:
    """Return the arguments of `open_source` for --label-files."""
    from mpidl.importers.common.file_order import expand_patterns
    from mpidl.inference.inputs.samples import is_dataset

    join = choose_join(args.label_files, args.key, skips_unmatched=args.skip_unmatched)
    if not args.label_files:
        return {}
    if not args.data or is_dataset(args.data):
        what = "applies only to raw files, since a dataset has its own labels"
        raise ConfigError(what, option="--label-files", remedy="name the raw inputs, or omit it")
    files = tuple(expand_patterns(args.label_files))
    for path in files:
        args.audit.add_data(path)
    return {"label_files": files, **join}


def _draw(
    result: Evaluation, pictures: Pictures, predictor: Predictor, folder: str, path: Path
) -> None:
    """Draw the pictures and the confusion matrix, as far as the task has them."""
    import numpy as np

    from mpidl.report.plot import plot_confusion, plot_pictures

    title = f"{result.describe()} on {folder}"
    counts = result.details.get("confusion_matrix")
    names = predictor.class_names or None
    if pictures.charts or pictures.maps:
        confusion = None if counts is None else (np.array(counts), names)
        plot_pictures(pictures, path, title, confusion)
    elif counts is not None:
        plot_confusion(np.array(counts), names, path, title)
    else:
        raise ConfigError(
            f"the task {predictor.spec.task!r} has no confusion matrix or picture for this data",
            option="--plot",
            remedy="omit --plot; it requires regression, a rollout, or classification or "
            "segmentation with up to 1,000 classes",
        )
