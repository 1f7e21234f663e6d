"""Runs a script in this process as `python -u SCRIPT` would, and reports how it ends."""

from __future__ import annotations

import builtins
import io
import os
import signal
import sys
import time
import traceback
from collections.abc import Sequence
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NoReturn

from mpidl.comm import launcher
from mpidl.errors import LOST, STOPPED, MpidlError, os_words
from mpidl.launch import ending
from mpidl.launch.ending import JobEnding
from mpidl.launch.limit import TimeLimit
from mpidl.launch.observer import GRACE, ScriptObserver
from mpidl.launch.placement import place_rank
from mpidl.launch.settings import RUNS, ScriptLaunch
from mpidl.launch.verify.script import verify_restarts
from mpidl.log import logger

ECHO_DELAY = 3.0  # seconds in which the cause of a lost connection can be reported first
SAVING = 60.0  # seconds that a rank that has stopped waits for ranks that still save


def run_rank(word: str) -> None:
    """Run the script of an encoded `ScriptLaunch`, and exit with its status if that is not 0."""
    # Subprocesses inherit this, which matters because launchers signal them too.
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    settings, process, hook = ScriptLaunch.decode(word), os.getpid(), sys.excepthook
    observer, arguments = _start(settings)
    failure: BaseException | None = None
    try:
        _execute(settings, arguments)
    except BaseException as error:
        if os.getpid() != process:  # the script has forked
            raise
        failure = error
    if os.getpid() != process:
        return
    status = 0 if failure is None else ending.exit_status(failure)
    if status == STOPPED or (not status and _was_stopped(observer, settings)):
        observer.close("stopped")
        observer.wait_until_saved(settings.notice / 2 or SAVING)
        sys.exit(STOPPED)
    if failure is not None and status:
        _fail(observer, failure, hook)
    if not (observer.rank or observer.has_stepped or settings.is_plain_job):
        logger.notice(_describe_idle_end(settings.script, observer.step, failure))
    observer.close("finished")
    if settings.notes and not observer.rank:
        Path(f"{settings.notes}.end").touch()


def _describe_idle_end(script: str, step: int, exit_call: BaseException | None) -> str:
    """Return the message for a script that has ended normally without a step in this job.

    Args:
        step: The step from which the job has resumed; 0 if mpidl has no record of one.
    """
    if step:
        text = (
            f"{script} has taken no optimizer step after step {step}, so its training is probably "
            "complete. To start over, delete its checkpoints or choose another folder"
        )
    else:
        text = (
            f"{script} has ended with exit status 0 without a PyTorch optimizer step. If it "
            "resumes from checkpoints, its training may already be complete"
        )
    return text if exit_call is None else f"{text}\n{ending.format_failure(exit_call).rstrip()}"


def _start(settings: ScriptLaunch) -> tuple[ScriptObserver, list[str]]:
    """Join the job and start observing. Return the observer and the arguments of the script."""
    try:
        rank, plan = place_rank(settings)
        if plan.has_failed:
            sys.exit(1)
        observer = ScriptObserver(
            Path(plan.job),
            rank,
            len(plan.nodes),
            step=plan.step,
            nodes=max(plan.nodes) + 1,
            slot=plan.slot(rank),
            hang_timeout=settings.hang_timeout,
        )
    except (MpidlError, OSError) as error:
        time.sleep(GRACE if launcher.rank() else 0)  # rank 0 probably has the same error
        if isinstance(error, OSError):
            what = f"the run directory cannot be written: {os_words(error)}"
            remedy = "pass a --run-dir that all nodes can write to"
            error = MpidlError(what, file=settings.run_dir or RUNS, remedy=remedy)
        logger.error(str(error))
        sys.exit(1)
    if settings.notice and settings.checkpoints and observer.checkpoints is not None:
        warning = Path(f"{settings.notes}.limit")
        observer.on_poll = TimeLimit(observer, observer.checkpoints, warning, settings.notice).poll
    if not rank:
        verify_restarts(observer.run, observer.step)
    return observer, [*settings.arguments, *plan.arguments]


def _execute(settings: ScriptLaunch, arguments: Sequence[str]) -> None:
    """Execute the script as the module `__main__`, which stays loaded until Python exits."""
    name = settings.script
    path = Path(name).absolute() if settings.is_plain_job else Path(name).resolve()
    sys.path[0] = str(Path.cwd() if settings.is_module else path.parent)
    if sys.flags.safe_path:
        del sys.path[0]
    sys.orig_argv = [sys.executable, "-u", *["-m"] * settings.is_module, name, *arguments]
    sys.argv = [name, *arguments]
    module, code = _load_module(name) if settings.is_module else _load_file(name)
    vars(module).update(__name__="__main__", __builtins__=builtins, __annotations__={})
    sys.modules["__main__"] = module
    exec(code, vars(module))


def _load_file(name: str) -> tuple[ModuleType, CodeType]:
    module, path = ModuleType("__main__"), str(Path(name).absolute())
    vars(module).update(
        __file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path)
    )
    with io.open_code(path) as file:
        return module, compile(file.read(), path, "exec", dont_inherit=True)


def _load_module(name: str) -> tuple[ModuleType, CodeType]:
    spec: Any = find_spec(name)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = find_spec(name := f"{name}.__main__")
    if spec is None:
        raise ModuleNotFoundError(f"No module named {name!r}")
    sys.argv[0] = spec.origin
    return module_from_spec(spec), spec.loader.get_code(spec.name)


def _was_stopped(observer: ScriptObserver, settings: ScriptLaunch) -> bool:
    """Return whether a script that has ended normally did so because of a signal."""
    runs, loops = map(sys.modules.get, ("mpidl.comm.signals", "mpidl.fleet.stopping"))
    by_mpidl = bool(runs and runs.StopRequest.ended_early) or bool(loops and loops.stops.agreed)
    # If such a script had in fact finished, its restart has nothing left to do.
    by_handler = bool(settings.checkpoints) and signal.SIGUSR1 in observer.recorder.signals()
    return observer.is_stopping or by_mpidl or by_handler


def _fail(observer: ScriptObserver, error: BaseException, default_hook: Any) -> NoReturn:
    """Report an uncaught exception unless another rank has reported a cause, and exit."""
    text, status = ending.format_failure(error), ending.exit_status(error)
    cause = error.__context__ if isinstance(error, SystemExit) and error.__context__ else error
    reason = traceback.format_exception_only(cause)[-1].strip()
    frames = [frame for frame, _ in traceback.walk_tb(cause.__traceback__)]
    is_echo = ending.is_peer_lost(text)
    observer.close("error", f"RankLostError: {reason}" if is_echo else reason, frames[-1])
    if is_echo:
        time.sleep(ECHO_DELAY)
        status = LOST
        text += f"another rank has ended or hangs; 'mpidl why {observer.run}' names it\n"
    text = f"{reason.splitlines()[0]} (exit status {status})\n{text.rstrip()}"
    failure = JobEnding(status, observer.rank, text)
    if not ending.claim(observer.job / ending.NAME, failure):
        observer.follow(ending.read_job_ending(observer.job) or failure)
    logger.error(text, rank=observer.rank)
    is_ours = str(getattr(sys.excepthook, "__module__", "")).startswith(("torch.", "mpidl."))
    if not (is_ours or sys.excepthook is default_hook or isinstance(error, SystemExit)):
        sys.excepthook(type(error), error, error.__traceback__)
    mpi = sys.modules.get("mpi4py.MPI")
    if observer.ranks > 1 and mpi and mpi.Is_initialized() and not mpi.Is_finalized():
        os._exit(status)  # MPI_Finalize would wait for the other ranks
    sys.exit(status)
