"""Runs all checks of a job, with its trial checkpoints in a temporary directory."""

from __future__ import annotations

import signal
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from msgspec.structs import replace

from mpidl.base.files import remove_tree
from mpidl.base.log import muted_warnings, route_messages
from mpidl.base.usercode.construction import constructing
from mpidl.check.causes import Cause
from mpidl.check.checkpoints import check_evaluation, check_reload, check_resume
from mpidl.check.equivalence import ASYNCHRONOUS, Equivalence, JobFacts
from mpidl.check.findings import CheckReport, CheckResult, CheckRow
from mpidl.check.trials import Trials, is_asynchronous
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.errors import ConfigError, MpidlError, SecurityError, os_words


@contextmanager
def scratch_directory(parent: Path | None, output: Path, context: Context) -> Iterator[Path]:
    """Create a private directory for all ranks, and delete it afterwards. Collective.

    Args:
        parent: Where to create it. None: next to the run directory, whose file system all ranks
            share.
        output: The run directory.
    """
    path = context.on_root(lambda: _create(parent, output), "creating a scratch directory", Path)

    def terminate(number: int, frame: FrameType | None) -> None:
        remove_tree(path)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    is_main = threading.current_thread() is threading.main_thread()
    previous = signal.signal(signal.SIGTERM, terminate) if is_main else None
    try:
        yield path
        context.barrier()
    finally:
        # Every rank deletes it: a rank that fails alone aborts the others.
        remove_tree(path)
        if previous is not None:
            signal.signal(signal.SIGTERM, previous)


def _create(parent: Path | None, output: Path) -> Path:
    parent = parent or next(folder for folder in output.absolute().parents if folder.is_dir())
    try:
        return Path(tempfile.mkdtemp(prefix="mpidl-check-", dir=parent)).absolute()
    except OSError as error:
        raise ConfigError(
            f"cannot create a scratch directory in {parent}: {os_words(error)}",
            option="--scratch",
            remedy="name a writable directory that all ranks share with --scratch",
        ) from error


def check_job(
    config: Config, context: Context, *, steps: int = 4, scratch: Path | None = None
) -> CheckReport:
    """Check the first steps of a job, without touching its run directory. Collective.

    Args:
        steps: Number of steps to compare, if the job has as many.
        scratch: Directory for temporary checkpoints; None: the parent of `train.output`.

    Raises:
        MpidlError: The job cannot start or fails in these steps, as it would in `mpidl train`.
    """
    # Trials need independent instances, and 16-bit rounding would exceed their tolerances.
    with (
        scratch_directory(scratch, Path(config.train.output), context) as folder,
        constructing(conservative=True),
    ):
        trials = Trials(config, context, folder, steps)
        facts, reload, evaluation = _check_first_trial(trials)
        with muted_warnings(), route_messages(None):
            rows = _repeat_job(trials, facts)
    if reload.difference and (resume := rows[-1].finding).cause == Cause.of("unseeded").text:
        reload = replace(reload, cause=resume.cause, remedy=resume.remedy)
    rows += [
        CheckRow("reload", "equal after reload", reload),
        CheckRow("evaluation", "evaluation works", evaluation),
    ]
    return CheckReport(rows, trials.steps, facts.transport)


def _repeat_job(trials: Trials, facts: JobFacts) -> list[CheckRow]:
    """Run the checks that train again: resuming, plain PyTorch, and a single rank."""
    resume = ASYNCHRONOUS
    if not is_asynchronous(trials.config):
        resume = _attempt(lambda: check_resume(trials))
    is_repeatable = resume.cause != Cause.of("unseeded").text
    equivalence = Equivalence(trials, facts, is_repeatable=is_repeatable)
    rows = []
    if facts.is_pytorch:
        rows.append(CheckRow("pytorch", "equal to plain PyTorch", equivalence.check_pytorch()))
    if facts.is_custom:
        rows.append(CheckRow("batch", "equal on whole batches", equivalence.check_whole_batches()))
    ranks = trials.context.size if trials.context.size > 1 else "N"
    rows.append(CheckRow("ranks", f"equal on 1 and {ranks} ranks", equivalence.check_ranks()))
    return [*rows, CheckRow("resume", "equal after stop and resume", resume)]


def _check_first_trial(trials: Trials) -> tuple[JobFacts, CheckResult, CheckResult]:
    """Train the unchanged job, and check reloading and evaluation on its model."""
    with trials.train(trials.new_run({}), trials.steps) as trial:
        trials.keep(trial)
        facts = JobFacts.of(trial.trainer.parts, trials)
        evaluation = _attempt(lambda: check_evaluation(trial))
        reload = _attempt(lambda: check_reload(trials, trial))
    return facts, reload, evaluation


def _attempt(check: Callable[[], CheckResult]) -> CheckResult:
    """Run a check, and turn an error that is raised on all ranks into the check's result."""
    try:
        return check()
    except MpidlError as error:
        if not error.agreed:
            raise
        # A job may lack the key or the right to read its own checkpoints.
        is_denied = isinstance(error, SecurityError)
        return CheckResult.of_error("not checked" if is_denied else "failed", error)
