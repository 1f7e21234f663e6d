"""The default observers of a run: signal handling, flight recorder and report."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from mpidl.base.files import remove_tree
from mpidl.base.log import logger
from mpidl.checkpoint.lock.job import RunLock
from mpidl.comm.context import Context
from mpidl.comm.fault.flight import prune_jobs
from mpidl.comm.fault.recorder import Recorder, open_recorder
from mpidl.comm.signals import StopRequest
from mpidl.config import Config
from mpidl.errors import (
    CheckpointError,
    ConfigError,
    DataError,
    MpidlError,
    SecurityError,
    ShapeError,
    outage_code,
    wrap,
)
from mpidl.optim import RunState
from mpidl.report.confusion import MAX_CLASSES, Confusion, write_confusion
from mpidl.sync import SynchronousStrategy
from mpidl.task import Evaluation
from mpidl.train.observers.events import (
    EvaluationRecord,
    Observer,
    RunResult,
    RunStart,
    SavedRecord,
)
from mpidl.train.observers.metrics import CurvesObserver, MetricsObserver, ProgressObserver
from mpidl.train.outcome import OutcomeObserver

LAUNCHERS = {"mpirun", "mpiexec", "orterun", "prterun", "prun"}


class StopObserver(StopRequest, Observer):
    """Handle stop signals for the duration of a run."""

    def run_started(self, start: RunStart) -> None:
        StopRequest.ended_early = False
        self.install()

    def stopping(self, step: int) -> None:
        """Record that the run ended early, so that the job script can requeue the job."""
        StopRequest.ended_early = True


class ResumeHint(Observer):
    """Print the command that resumes the run when a signal arrives.

    After Ctrl-C, Open MPI's mpirun stops forwarding the output of the ranks and soon kills them.
    The hint is therefore written directly to mpirun's stderr, if mpirun runs on this node.

    Args:
        ranks: Number of ranks, for the printed command.
    """

    def __init__(self, output: Path, ranks: int) -> None:
        self._output = output
        self._command = shlex.join(resuming(sys.argv, ranks))
        self._launcher = os.getppid()
        self._out = _open_stderr(self._launcher)
        self._saved = 0

    def run_started(self, start: RunStart) -> None:
        self._saved = start.step if start.resumed else 0

    def saved(self, record: SavedRecord) -> None:
        self._saved = record.step

    def tell(self) -> None:
        """Print the command that resumes the run. Called from a signal handler."""
        if self._out is None:
            return
        kept = f"{self._output} has the state of step {self._saved}; resume from there with"
        if not self._saved:
            kept = f"{self._output} has no checkpoint yet; start again with"
        text = (
            f"\nmpidl: mpirun ends this run, maybe before it can save its last steps.\n"
            f"  {kept}\n    {self._command}\n"
            f"  'kill -USR1 {self._launcher}' in place of Ctrl-C lets a run save and end in order\n"
        )
        try:
            os.write(self._out, text.encode())
        except OSError:
            self.close()  # nobody reads it any more

    def close(self) -> None:
        descriptor, self._out = self._out, None  # first: a signal handler may call `tell`
        if descriptor is not None:
            os.close(descriptor)


def resuming(arguments: Sequence[str], ranks: int) -> list[str]:
    """Return the command line that resumes a run.

    Args:
        arguments: `sys.argv` of this process.
    """
    program, *given = arguments
    command = ["mpidl"] if Path(program).name in ("mpidl", "__main__.py") else ["python", program]
    left = [text for text in given if text not in ("--overwrite", "--resume", "--auto-resume")]
    more = ["--auto-resume"] if left[:1] == ["train"] else []  # also where nothing is saved yet
    return ["mpirun", "-n", str(ranks), *command, *left, *more]


def _open_stderr(process: int) -> int | None:
    """Open the stderr of a process; return None if it is not an MPI launcher."""
    try:
        if Path(f"/proc/{process}/comm").read_text().strip() not in LAUNCHERS:
            return None
        return os.open(f"/proc/{process}/fd/2", os.O_WRONLY | os.O_APPEND | os.O_NOCTTY)
    except OSError:
        return None


BAD_INPUT = (CheckpointError, ConfigError, DataError, SecurityError, ShapeError)


class FlightObserver(Observer):
    """Records each rank's activity and the end of the job for `mpidl why`. Collective.

    Raises:
        RunLockError: Another job is training in the run directory; on all ranks.
    """

    def __init__(self, run: Path, context: Context) -> None:
        self._run = run
        self._is_root = context.is_root
        self._recorder: Recorder | None = None
        self._has_started = False
        # Observers are created before their trainer, so this is a job's first write.
        self._lock = RunLock(run)
        self._lock.acquire(context)
        self._recorder = open_recorder(run, context)
        if self._recorder is None:
            self.close()

    def run_started(self, start: RunStart) -> None:
        """Delete the flight recorder files of all but the most recent jobs."""
        self._has_started = True
        self._prune()

    def _prune(self) -> None:
        if self._is_root:
            prune_jobs(self._run)

    def run_finished(self, result: RunResult) -> None:
        if self._recorder is not None:
            self._recorder.end("stopped" if result.stopped else "finished")

    def close(self) -> None:
        """Stop recording. An exception that is propagating is recorded as the cause."""
        error = sys.exc_info()[1]
        if self._recorder is not None:
            self._recorder.close(error)
            is_bad_input = isinstance(error, BAD_INPUT) and error.agreed and not outage_code(error)
            if is_bad_input and not self._has_started:
                self._discard(self._recorder.path)
            elif not self._has_started:
                self._prune()
            self._recorder = None
        self._lock.release()

    def _discard(self, record: Path) -> None:
        """Delete the flight recorder files of a job that failed at start-up from bad input."""
        if self._is_root:
            remove_tree(record.parent)
            with suppress(OSError):
                record.parent.parent.rmdir()


class ReportObserver(Observer):
    """Write report.html to the output directory at the end of a run. Rank 0 only."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._evaluations: dict[int, EvaluationRecord] = {}  # with a confusion matrix, by step

    def evaluated(self, record: EvaluationRecord) -> None:
        if 0 < len(record.result.details.get("confusion_matrix", ())) <= MAX_CLASSES:
            self._evaluations[record.step] = record

    def _save_confusion(self, result: RunResult, best_step: int) -> None:
        """Store the confusion matrix of the final test, else of the best or latest evaluation."""
        if not self._evaluations:
            return
        record = self._evaluations.get(best_step) or self._evaluations[max(self._evaluations)]
        split, step, quality = record.split, record.step, record.result
        if result.test is not None:
            split, step, quality = "test", result.test.checkpoint_step, result.test.quality
        counts = quality.details["confusion_matrix"]
        write_confusion(self._folder, Confusion(split, step, float(quality.loss), counts))

    def run_finished(self, result: RunResult) -> None:
        """Write the report. A failure is only logged, because the run is already saved."""
        from mpidl.report.facts import read_facts
        from mpidl.report.page import FILE, write_report

        try:
            facts = read_facts(self._folder, "stopped" if result.stopped else "finished")
            if result.comparison is not None:  # a job may lack the key for its own files
                facts = replace(facts, comparison=result.comparison)
            self._save_confusion(result, (facts.best or {}).get("step", 0))
            write_report([facts], self._folder / FILE)
        except (OSError, MpidlError) as error:
            logger.info(f"there is no report: {wrap(error, 'writing the report')}")


CALLBACK_STATE = "callbacks"  # section of the state of a run


def default_observers(
    config: Config, context: Context, say: object = None, *, quiet: bool = False
) -> list[Observer]:
    """Return the default observers: signals and baselines on all ranks, output on rank 0.

    Args:
        say: Ignored: observers log their messages, which `Trainer` passes to its own `say`.
        quiet: Omit the progress bar.
    """
    output = Path(config.train.output)
    observers: list[Observer] = [FlightObserver(output, context), OutcomeObserver(context)]
    if not context.is_root:
        observers.append(StopObserver())
    else:
        hint = ResumeHint(output, context.size)
        observers += [hint, StopObserver(hint.tell)]
        batch = config.train.global_batch
        title = f"{config.model.name}, {context.size} rank(s), global batch {batch}"
        observers += [
            MetricsObserver(output, config.train.log_every),
            CurvesObserver(output, title),
            ReportObserver(output),
            *([] if quiet else [ProgressObserver()]),
        ]
    if config.train.trace is not None:
        together = issubclass(config.sync.chosen, SynchronousStrategy)
        from mpidl.train.observers.trace import TraceObserver, read_steps

        steps = read_steps(config.train.trace)
        observers.append(TraceObserver(output, context, steps, together=together))
    return observers


class NoCallbacks(Observer):
    """A `CallbackRunner` that does nothing, for runs without callbacks."""

    hooks: frozenset[str] = frozenset()
    trackers: Sequence[Observer] = ()
    adds_metrics = has_failed = has_stopped = is_ending = False

    def __init__(self, context: Context) -> None:
        self._context = context

    def _do_nothing(self, *args: object) -> None:
        pass

    add_state = agree = disable = end_epoch = finish = raise_failure = _do_nothing

    def is_epoch_due(self, step: int) -> bool:
        return False

    def extend(self, result: Evaluation, step: int) -> Evaluation:
        return result

    def load_state(self, state: RunState) -> None:
        note_missing_callbacks(state.take_section(CALLBACK_STATE).shared, self._context)


def note_missing_callbacks(names: Collection[str], context: Context) -> None:
    """Log the callbacks whose state is in the checkpoint, but which this job does not use."""
    if names and context.is_root:
        logger.info(f"the run had the callbacks {', '.join(names)}, but this job does not")
