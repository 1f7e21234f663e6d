"""Write predictions for a dataset, for raw files, or for files that arrive in a folder.

By default the model decides what is written: probabilities and classes, values, masks, tokens or
embeddings. The ranks share the work in chunks. Repeat the command to resume an interrupted job.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.base.log import logger, print_messages
from mpidl.cli.arguments import (
    BackendName,
    DatasetArguments,
    ModelName,
    ModelRanks,
    OpenFunction,
    Plaintext,
    ReadingOptions,
    Recipients,
    choose_opener,
    read_dataset_arguments,
)
from mpidl.cli.batch import ErrorFile, Overwrite, Restart, describe_code, run_job, use_model
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.cli.look import printable
from mpidl.cli.model_flags import ModelFlags
from mpidl.comm.context import Context, init
from mpidl.errors import STOPPED, ConfigError, DataError
from mpidl.inference.outputs import OUTPUTS
from mpidl.inference.results.output import IDS, SUFFIXES, TABLE
from mpidl.options import NotNegativeNumber, OneOf

if TYPE_CHECKING:
    from mpidl.inference.jobs.job import PredictionJob
    from mpidl.inference.predict import Predictor

LISTED = 100  # classes whose samples are printed


class PredictCommand(Command, frozen=True):
    """Options of `mpidl predict`.

    Attributes:
        data: A sharded dataset, raw files as for 'mpidl shard', records (JSONL, CSV, Parquet, lines
            of text, images), a custom dataset (data.py:NAME), or a number of samples.
        out: File to write; .h5 is the fastest. With --watch: the output folder (default: the
            watched folder).
        output: Outputs to write instead of the task's defaults; for a custom step, the names of the
            outputs to keep.
        metrics: Also compute metrics against the targets, as 'mpidl evaluate' does.
        ids: Position of the sample number, key and class name columns (default: last). "source"
            adds the file, group, row, ids and time of each sample to a table; other formats always
            have them.
        join: Write a .csv copy of the input table with added prediction columns, named after the
            target.
        watch: Predict for files as they arrive in this folder, until SIGTERM, SIGINT or a file
            named STOP.
        pattern: With --watch: glob pattern of the input files (default: all).
        settle: With --watch: treat a file as complete after it is unchanged for this many seconds.
        suffix: With --watch: suffix of the output files.
    """

    ACCESS = Duty(("checkpoint",), model="checkpoint", data=("data", "watch"), ranks=True)

    checkpoint: ModelName
    data: Annotated[tuple[Path, ...], Positional()] = ()
    out: Annotated[Path | None, Flag(known=SUFFIXES)] = None
    output: Annotated[tuple[str, ...], Flag(metavar="NAME[:ARGUMENT],...", known=OUTPUTS)] = ()
    metrics: bool = False
    ids: Annotated[str, OneOf(IDS)] = ""
    join: bool = False
    overwrite: Overwrite = False
    restart: Restart = False
    seal_for: Recipients = ()
    watch: Annotated[Path | None, Flag(metavar="FOLDER")] = None
    pattern: str = "*"
    settle: Annotated[NotNegativeNumber, Flag(metavar="SECONDS")] = 2.0
    suffix: Annotated[str, OneOf(SUFFIXES)] = SUFFIXES[0]
    arguments: DatasetArguments = ()
    model: ModelFlags = ModelFlags()
    reading: ReadingOptions = ReadingOptions()
    parallel: ModelRanks = ""
    backend: BackendName = "auto"
    plaintext: Plaintext = False
    errors: ErrorFile = None
    opener: OpenFunction = ""

    def run(self) -> JsonObject:
        """Write the predictions. Collective."""
        context = init()
        with context.fail_together("reading the command line"):
            _check(self)
        return use_model(self, context, partial(_predict, self))


def _predict(args: PredictCommand, predictor: Predictor, context: Context) -> dict[str, Any]:
    from mpidl.inference.jobs.choice import PredictionSettings
    from mpidl.inference.jobs.job import PredictionJob

    settings = PredictionSettings(
        tuple(word for text in args.output for word in text.split(",")),
        args.metrics,
        args.overwrite or args.watch is not None,
        args.reading.for_source(),
        args.seal_for,
        args.ids,
        args.join,
        read_dataset_arguments(args.arguments),
        args.errors,
        opener=choose_opener(args.opener, args.arguments),
    )
    job = PredictionJob(predictor, settings, context)
    if args.watch is not None:
        return _watch(args, args.watch, job)
    result, summary = run_job(args, job, args.data, "predicting")
    assert args.out is not None  # see `_check`
    if not result.complete:
        return summary
    samples, counts = result.samples - result.bad, result.per_class
    args.audit.add_file("predict.written", args.out, samples=samples)
    summary |= {"samples": samples} | ({} if counts is None else {"per_class": counts})
    if result.evaluation is not None:
        summary |= result.evaluation.record() | dict(result.evaluation.details)
    if context.is_root and not args.json:
        classes = ""
        if counts is not None and len(counts) <= LISTED:
            classes = f"; samples per class: {describe_counts(counts, predictor.class_names)}"
        print(f"{samples:,} predictions written to {args.out}{describe_code(job)}{classes}")
        if result.evaluation is not None:
            print(result.evaluation.describe())
    return summary


def _check(args: PredictCommand) -> None:
    """Reject missing or conflicting options."""
    read_dataset_arguments(args.arguments)
    if args.join and args.ids:
        raise ConfigError(
            "cannot be combined with --join, which writes no sample number column",
            option="--ids",
            remedy="omit --ids or --join",
        )
    if args.join and args.watch and args.suffix != TABLE:
        remedy = f"add --suffix {TABLE}"
        raise ConfigError("can write only .csv files", option="--join", remedy=remedy)
    if args.watch is None:
        if not args.data or args.out is None:
            raise ConfigError(
                "DATA and --out are required unless --watch is given",
                where="mpidl predict",
                remedy="write mpidl predict RUN DATA --out FILE, or RUN --watch FOLDER",
            )
        return
    if args.data or args.metrics or args.restart or args.errors:
        raise ConfigError(
            "cannot be combined with DATA, --metrics, --restart or --errors",
            option="--watch",
            remedy="omit those arguments",
        )


def _watch(args: PredictCommand, folder: Path, job: PredictionJob) -> dict[str, Any]:
    """Score files as they arrive. Collective."""
    from mpidl.comm.signals import StopRequest
    from mpidl.inference.jobs.monitor import JobMonitor
    from mpidl.inference.jobs.watch import Inbox, Watch

    context, out = job.context, args.out or folder
    inbox = None
    with context.fail_together("opening the folder"):
        if context.is_root:
            inbox = Inbox(folder, out, pattern=args.pattern, settle=args.settle)

    def record(source: Path, result: Path) -> None:
        try:
            args.audit.add_file("predict.scored", result, input=str(source.absolute()))
        except DataError:  # a consumer may have taken the result already
            args.audit.add("predict.scored", object=result.absolute(), input=str(source.absolute()))

    watch = Watch(job, inbox, out, args.suffix, record)
    with StopRequest.installed(signal.SIGINT) as stop, print_messages(enabled=context.is_root):
        logger.status(f"watching {folder}; end with SIGTERM or a file {folder / 'STOP'}")
        with JobMonitor(None, context).running():
            unfinished = watch.run(stop)
    args.audit.add("predict.watched", object=folder, files=watch.done, failed=watch.failed)
    if context.is_root and not args.json:
        print(f"{watch.done:,} file(s) scored, {watch.failed:,} could not be")
    return {
        "files": watch.done,
        "failed": watch.failed,
        "out": str(out),
        "status": STOPPED if unfinished else 0,
    }


def describe_counts(counts: list[int], names: Sequence[str] | None) -> str:
    """Format the number of samples per class, with class names if there are any."""

    if not names:
        return str(counts)
    pairs = enumerate(zip(names, counts, strict=True))
    return ", ".join(f"{number} {printable(name)}: {count:,}" for number, (name, count) in pairs)
