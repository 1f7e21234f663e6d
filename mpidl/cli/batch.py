"""The options and the reporting that the batch jobs `predict`, `generate` and `evaluate` share."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Protocol

from mpidl.base.extras import freezing_imports, load_extra
from mpidl.base.files.outages import running_job
from mpidl.base.log import logger
from mpidl.cli.arguments import ModelCommand, opened_model
from mpidl.cli.command import IS_PROGRAM, Flag, JsonObject
from mpidl.comm.context import Context
from mpidl.errors import STOPPED

if TYPE_CHECKING:
    from mpidl.inference.jobs.job import PredictionJob, PredictionResult
    from mpidl.inference.predict import Predictor
    from mpidl.inference.results.layout import PredictionLayout
    from mpidl.inference.source import ModelOptions
    from mpidl.report.progress import Progress

ErrorFile = Annotated[
    Path | None,
    Flag(
        metavar="FILE",
        text="skip bad records or rows instead of stopping, and list them in a JSONL file",
    ),
]
Overwrite = Annotated[bool, Flag(text="replace an existing file")]
Restart = Annotated[bool, Flag(text="start over instead of resuming an interrupted job")]


class BatchCommand(ModelCommand, Protocol):
    """Options of a batch job."""

    @property
    def model(self) -> ModelOptions: ...

    @property
    def out(self) -> Path | None: ...

    @property
    def restart(self) -> bool: ...

    @property
    def json(self) -> bool: ...

    @property
    def audit(self) -> Any: ...


def use_model(
    args: BatchCommand, context: Context, function: Callable[[Predictor, Context], dict[str, Any]]
) -> JsonObject:
    """Load the model, and return the result of a function that uses it. Collective."""
    with freezing_imports(enabled=IS_PROGRAM.get()):
        import mpidl.inference.jobs.job  # noqa: F401
    result: dict[str, Any] = {}
    shards = re.fullmatch(r"shard=([1-9][0-9]{0,8})", args.parallel)
    opening = (
        _opened_shards(args, context, int(shards[1])) if shards else opened_model(args, context)
    )
    waiting = running_job(lambda: False) if args.out else nullcontext()
    with waiting, opening as opened:
        if opened is not None:
            args.audit.add_model(opened[0].loaded.files)
            result = function(*opened)
    # Model-parallel followers have no result, but must exit with the same status.
    return result | {"status": context.bcast_object(result.get("status", 0), int)}


@contextmanager
def _opened_shards(
    args: BatchCommand, context: Context, ranks: int
) -> Iterator[tuple[Predictor, Context]]:
    """Load a PyTorch module with its weights sharded over groups of `ranks` ranks. Collective."""
    with context.fail_together("importing PyTorch"):
        load_extra("torch", "--parallel shard=N")
    from mpidl.inference.sharded_weights import ShardedPredictor

    predictor = ShardedPredictor(
        args.checkpoint, context, ranks, backend=args.backend, options=args.model
    )
    yield predictor, predictor.context


class DeferredProgress:
    """Progress bar that starts when the number of samples is known."""

    def __init__(self, label: str, *, quiet: bool) -> None:
        self._label, self._quiet = label, quiet
        self._progress: Progress | None = None

    def begin(self, layout: PredictionLayout, done: int) -> Callable[[int], None]:
        """Start the bar and return a callback that takes the number of finished samples."""
        from mpidl.report.progress import Progress

        label, total = self._label, layout.samples
        shown = Progress(total, "samples", label=label, initial=done, quiet=self._quiet)
        self._progress = shown
        return lambda count: shown.advance(count - shown.done)

    def close(self) -> None:
        """Finish the bar."""
        if self._progress is not None:
            self._progress.close()


def run_job(
    args: BatchCommand, job: PredictionJob, paths: Sequence[Path], label: str
) -> tuple[PredictionResult, dict[str, Any]]:
    """Run a job until it is complete or a signal stops it. Collective.

    Returns:
        Its result, and the fields for --json that all batch jobs have.
    """
    from mpidl.comm.signals import StopRequest
    from mpidl.inference.jobs.monitor import JobMonitor

    is_root, errors = job.context.is_root, job.settings.errors
    for path in paths:
        args.audit.add_data(path)
    progress = DeferredProgress(label, quiet=not is_root or args.out is None)
    monitor = JobMonitor(args.out, job.context)
    with StopRequest.installed() as stop, monitor.running():
        result = job.run(paths, args.out, stop, restart=args.restart, begin=progress.begin)
        monitor.is_complete = result.complete
    progress.close()
    summary: dict[str, Any] = {} if args.out is None else {"out": str(args.out)}
    if not result.complete:
        if is_root and not args.json:
            resume = "the same command continues" if args.out else "add --out to be able to resume"
            done = f"after {result.done:,} of {result.chunks:,} chunks"
            text = f"stopped by a signal {done if result.samples else 'while reading'}; {resume}"
            print(text, file=sys.stdout if args.out else sys.stderr)
        counts = {"done": result.done, "chunks": result.chunks, "samples": result.samples}
        return result, summary | counts | {"status": STOPPED, "new_chunks": result.new_chunks}
    if is_root and result.bad:
        logger.warning(f"{result.bad:,} bad record(s) were skipped; see {errors}")
    summary |= {} if errors is None else {"errors": result.bad}
    if (tokens := result.counts) is not None:
        summary |= {"truncated": tokens.truncated, "unknown_tokens": tokens.unknown}
        if is_root:
            logger.notice(str(tokens))
    about = job.predictor.about
    return result, summary | ({"model": about} if "code" in about else {})


def describe_code(job: PredictionJob) -> str:
    """Return the part of a summary line that names the code that has run; "" for a built-in."""
    code = job.predictor.about.get("code")
    return f" by {code}" if code else ""
