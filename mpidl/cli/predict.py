"""Write predictions for a dataset, for raw files, or for files that arrive in a folder.

By default the task decides what is written: probabilities and classes, values, masks or tokens. All
ranks write chunks of samples into one HDF5 file. Repeat the command to resume an interrupted
prediction.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.cli.arguments import (
    BackendName,
    Checkpoint,
    DatasetArguments,
    ModelRanks,
    Plaintext,
    ReadingOptions,
    Recipients,
    opened_model,
    read_dataset_arguments,
)
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.cli.look import printable
from mpidl.comm.context import Context, init
from mpidl.errors import STOPPED, ConfigError
from mpidl.inference.outputs import OUTPUTS
from mpidl.inference.results.output import IDS, SUFFIXES, TABLE
from mpidl.log import logger, print_messages
from mpidl.options import NotNegativeNumber, OneOf

if TYPE_CHECKING:
    from mpidl.inference.jobs.job import PredictionJob, PredictionOutcome
    from mpidl.inference.predict import Predictor
    from mpidl.inference.results.store import PredictionLayout
    from mpidl.observe.progress import Progress

LISTED = 100  # classes whose samples are printed


class PredictCommand(Command, frozen=True):
    """Options of `mpidl predict`.

    Attributes:
        data: A sharded dataset, raw files as for 'mpidl shard', a custom dataset
            (data.py:NAME), or for a custom step without data the number of samples.
        out: File to write; use .h5 for large outputs. With --watch: the output folder (default: the
            watched folder).
        output: Outputs to write instead of the task's defaults; for a custom step, the names of the
            outputs to keep.
        metrics: Also compute metrics against the targets, as 'mpidl evaluate' does.
        ids: Position of the sample number, key and class name columns (default: last; first for
            models that mpidl 0.2.0 trained).
        join: Write a .csv copy of the input table with added prediction columns, named after the
            target.
        overwrite: Replace an existing file.
        restart: Start over instead of resuming an interrupted prediction.
        watch: Predict for files as they arrive in this folder, until SIGTERM, SIGINT or a file
            named STOP.
        pattern: With --watch: glob pattern of the input files (default: all).
        settle: With --watch: treat a file as complete after it is unchanged for this many seconds.
        suffix: With --watch: suffix of the output files.
    """

    ACCESS = Duty(("checkpoint",), model="checkpoint", data=("data", "watch"), ranks=True)

    checkpoint: Checkpoint
    data: Annotated[tuple[Path, ...], Positional()] = ()
    out: Annotated[Path | None, Flag(known=SUFFIXES)] = None
    output: Annotated[tuple[str, ...], Flag(metavar="NAME[:ARGUMENT],...", known=OUTPUTS)] = ()
    metrics: bool = False
    ids: Annotated[str, OneOf(IDS)] = ""
    join: bool = False
    overwrite: bool = False
    restart: bool = False
    seal_for: Recipients = ()
    watch: Annotated[Path | None, Flag(metavar="FOLDER")] = None
    pattern: str = "*"
    settle: Annotated[NotNegativeNumber, Flag(metavar="SECONDS")] = 2.0
    suffix: Annotated[str, OneOf(SUFFIXES)] = SUFFIXES[0]
    arguments: DatasetArguments = ()
    reading: ReadingOptions = ReadingOptions()
    parallel: ModelRanks = ""
    backend: BackendName = "auto"
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        """Write the predictions. Collective."""
        context = init()
        with context.fail_together("reading the command line"):
            _check(self)
        with opened_model(self, context) as opened:
            result = {} if opened is None else _predict(self, *opened)
        # Model-parallel followers have no result, but must exit with the same status.
        return result | {"status": context.bcast_object(result.get("status", 0), int)}


def _predict(args: PredictCommand, predictor: Predictor, context: Context) -> dict[str, Any]:
    from mpidl.comm.signals import StopRequest
    from mpidl.inference.jobs.job import PredictionJob, PredictionSettings

    task = args.audit
    task.add_file("model.loaded", predictor.path)
    settings = PredictionSettings(
        tuple(word for text in args.output for word in text.split(",")),
        args.metrics,
        args.overwrite or args.watch is not None,
        args.reading.for_source(),
        args.seal_for,
        args.ids,
        args.join,
        read_dataset_arguments(args.arguments),
    )
    kind = PredictionJob
    if predictor.is_custom:
        from mpidl.inference.custom.job import CustomPredictionJob

        kind = CustomPredictionJob
        if args.watch is not None:
            with context.fail_together("opening the folder"):
                predictor.reject_custom("pass raw files to")
    job = kind(predictor, settings, context)
    for path in args.data:
        task.add_data(path)
    if args.watch is not None:
        return _watch(args, args.watch, job)
    assert args.out is not None  # as it was checked
    progress = _DeferredProgress(context)
    with StopRequest.installed() as stop:
        outcome = job.run(args.data, args.out, stop, restart=args.restart, begin=progress.begin)
    progress.close()
    if outcome.result.complete:
        task.add_file("predict.written", args.out, samples=outcome.result.samples)
    return _report(args, outcome, predictor.spec.target.class_names, context)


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
    if args.data or args.metrics or args.restart:
        raise ConfigError(
            "cannot be combined with DATA, --metrics or --restart",
            option="--watch",
            remedy="omit those arguments",
        )


class _DeferredProgress:
    """Progress bar that starts when the number of samples is known."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._progress: Progress | None = None

    def begin(self, layout: PredictionLayout, done: int) -> Callable[[int], None]:
        """Start the bar and return a callback that takes the number of finished samples."""
        from mpidl.observe.progress import Progress

        quiet = not self._context.is_root
        label, total = "predicting", layout.samples
        shown = Progress(total, "samples", label=label, initial=done, quiet=quiet)
        self._progress = shown
        return lambda count: shown.advance(count - shown.done)

    def close(self) -> None:
        """Finish the bar."""
        if self._progress is not None:
            self._progress.close()


def _watch(args: PredictCommand, folder: Path, job: PredictionJob) -> dict[str, Any]:
    """Score files as they arrive. Collective."""
    from mpidl.comm.signals import StopRequest
    from mpidl.inference.jobs.watch import Inbox, Watch

    context, out = job.context, args.out or folder
    inbox = None
    with context.fail_together("opening the folder"):
        if context.is_root:
            inbox = Inbox(folder, out, pattern=args.pattern, settle=args.settle)
    watch = Watch(job, inbox, out, args.suffix)
    with StopRequest.installed(signal.SIGINT) as stop, print_messages(enabled=context.is_root):
        logger.status(f"watching {folder}; end with SIGTERM or a file {folder / 'STOP'}")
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


def _report(
    args: PredictCommand, outcome: PredictionOutcome, names: Sequence[str] | None, context: Context
) -> dict[str, Any]:
    """Print a summary and return the result for --json."""
    result, counts = outcome.result, outcome.per_class
    summary: dict[str, Any] = {"samples": result.samples, "out": str(args.out)}
    if not result.complete:
        if context.is_root and not args.json:
            print(
                f"stopped by a signal after {result.done:,} of {result.chunks:,} chunks; the same "
                "command continues"
            )
        return summary | {"status": STOPPED, "done": result.done, "chunks": result.chunks}
    if counts is not None:
        summary["per_class"] = counts
    if result.evaluation is not None:
        summary |= result.evaluation.record() | dict(result.evaluation.details)
    if context.is_root and not args.json:
        classes = ""
        if counts is not None and len(counts) <= LISTED:
            classes = f"; samples per class: {describe_counts(counts, names)}"
        print(f"{result.samples:,} predictions written to {args.out}{classes}")
        if result.evaluation is not None:
            print(result.evaluation.describe())
    return summary
