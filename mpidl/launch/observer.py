"""Writes the run directory of a script, which `mpidl top`, `why` and `report` read.

The training thread only counts steps, and writes about one record a second. A monitor thread
samples that thread's stack to find its phase, and reports stalls. Ranks never wait for each other
here, and share nothing but files.
"""

from __future__ import annotations

import atexit
import json
import math
import os
import random
import resource
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import WeakSet

from mpidl.base.accelerator.gpus import current_gpu, device_module
from mpidl.base.files import remove_tree, sharedfs, write_file
from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.base.files.masking import hide_secrets
from mpidl.base.files.outages import (
    has_waited_since,
    ignoring_outages,
    try_twice,
)
from mpidl.base.log import logger
from mpidl.comm import phases
from mpidl.comm.fault import flight
from mpidl.comm.fault.flight import NodeSlot
from mpidl.comm.fault.recorder import Recorder
from mpidl.errors import LOST, STOPPED, UNDECODABLE, ConfigError
from mpidl.launch import ending
from mpidl.launch.checkpoints import CheckpointTracker, last_step
from mpidl.launch.copies import EqualCopiesWatch
from mpidl.launch.ending import JobEnding
from mpidl.launch.files.saving import MARKERS, wait_for_saves
from mpidl.launch.stalls import StallClock, describe_stall
from mpidl.launch.steps import LoopSteps, StepCounter, count_callers, host_learning_rate, phase_of
from mpidl.migrations.stamps import add_version, read_versioned
from mpidl.report.metrics import MetricsLog
from mpidl.report.verification import add_repeated_steps, store_finding, update_verification

if TYPE_CHECKING:
    from torch.optim import Optimizer

RECORD = 1.0  # maximum seconds between two step records; a young job writes them more often
POLL = 1.0  # seconds between two looks at the files of other ranks, and at the checkpoints
GRACE = 5.0  # seconds in which the rank that ends a job exits first, and so sets the exit status
ACTIVITY = "activity"  # a file of the job that changes with each save before a first step
RESERVED = ("kind", "step", "seconds", "seen")  # keys of a record that a script cannot set
_current: ScriptObserver | None = None  # PyTorch's hooks are process-wide


def begin_job(run: Path, script: Mapping[str, object]) -> tuple[Path, int]:
    """Prepare a run directory for a new job. Call it on rank 0 only.

    Args:
        script: The section "script" of config.json.

    Returns:
        The folder for the job's flight records, and the number of steps that it starts from.

    Raises:
        ConfigError: The directory holds something else.
    """
    config = run / "config.json"
    if config.exists() and not count_jobs(run):
        what = "has a config.json that mpidl did not write for a script"
        raise ConfigError(what, file=run, option="--run-dir", remedy="choose a new directory")
    run.mkdir(parents=True, exist_ok=True)
    section = {**script, "jobs": count_jobs(run) + 1}
    text = json.dumps(add_version({"script": section}), indent=1, ensure_ascii=False)
    write_file(config, text.encode(errors="replace") + b"\n")
    latest = CheckpointTracker(run).latest
    step = latest.step
    if not latest.path:
        step = last_step(run)
    job = flight.create_job(run)
    flight.prune_jobs(run)
    remove_tree(run / MARKERS)
    update_verification(run, stall="")
    return job, step


def count_jobs(run: Path) -> int:
    """Return the number of jobs that have begun in a run directory."""
    with suppress(OSError, *UNDECODABLE):
        raw = read_versioned(run / "config.json")
        config = decode_json(raw, dict[str, dict[str, Any]])
        return decode_tree(config.get("script", {}).get("jobs"), int)
    return 0


class ScriptObserver(phases.LoopListener):
    """Observes this rank until `close`. It must be created in the training thread.

    Until the first optimizer step, `_phase` is "setup", and only saves count as progress. From then
    on the monitor thread samples the phase. After `close`, and in a forked process, `_over` is set
    and the hooks do nothing. Only rank 0 has `checkpoints` and `_log`.

    The steps of mpidl's optimizers are shown, and count as progress. They change neither `step`
    nor `has_stepped`, by which the script's own files are judged.

    Args:
        job: The folder from `begin_job`.
        step: Number of steps that earlier jobs have completed.
        hang_timeout: Seconds without a step after which the job is ended; 0 for never.

    Attributes:
        step: Number of completed steps, including the steps of earlier jobs.
        is_stopping: Whether the script has announced that it stops before it has finished.
        has_saved: Whether this rank has saved a file before any optimizer step.
        has_nan_loss: Whether the script has logged a training loss of NaN.
        copies: Compares the weights of the ranks, under `mpidl launch`.
        on_poll: Called by the monitor thread every `POLL` seconds.
        before_step: Called before each step of a PyTorch optimizer.
        on_exit: Called with the job's ending, before this rank ends the job.
    """

    def __init__(
        self,
        job: Path,
        rank: int,
        ranks: int,
        *,
        step: int = 0,
        nodes: int = 1,
        slot: NodeSlot | None = None,
        hang_timeout: float = 0.0,
    ) -> None:
        global _current
        self.job, self.run, self.rank, self.ranks = job, job.parents[1], rank, ranks
        self.step, self.is_stopping = step, False
        self.has_nan_loss = False
        self.has_saved = False
        self._activity = b""
        self._activity_noted = -math.inf
        self._has_reported_stall = False
        self._reached = 0  # the last step of the previous job
        self.on_poll: list[Callable[[], None]] = []
        self.on_exit: Callable[[JobEnding], None] = lambda reason: None
        self.before_step: Callable[[], None] = lambda: None
        sharedfs.refresh(job)
        self.recorder = Recorder(job, rank, ranks, nodes=nodes, slot=slot, is_guest=True)
        self.checkpoints: CheckpointTracker | None = None
        self._log: MetricsLog | None = None
        if not rank:
            self._reached = last_step(self.run)
            self.checkpoints = CheckpointTracker(self.run)
            self._log = MetricsLog(self.run, tensorboard=False)
        self._is_restart = not rank and count_jobs(self.run) > 1
        self._timeout, self._delay = hang_timeout, flight.delay(ranks, nodes)
        self._phase, self._thread = "setup", threading.get_ident()
        self._begun = time.monotonic()
        self._recorded = self._latest = (step, self._begun)  # of the last record, and the last step
        self._rate: float | None = None
        self._has_outage = False
        self._saved_at = 0  # the step of the last sign that the script saves; 0 if there was none
        self._hooked: WeakSet[Any] = WeakSet()
        self._over = threading.Event()
        self.copies: EqualCopiesWatch | None = None
        self._loop_steps = LoopSteps()
        self._has_torch_steps = False
        self._last_save = ""  # the line that the monitor thread has yet to store
        phases.loop_listeners.append(self)
        self._counter = StepCounter(self._stepped, self._before_call, self._after_call)
        self._monitor = threading.Thread(target=self._watch, name="mpidl-observer", daemon=True)
        self._monitor.start()
        os.register_at_fork(after_in_child=self._leave)
        _current = self

    @property
    def has_stepped(self) -> bool:
        """Whether this job has taken a step, with a PyTorch optimizer or in mpidl's trainer."""
        return bool(self._counter.calls or phases.current()[1])

    @property
    def has_trained(self) -> bool:
        """Whether this job has taken a step of any kind."""
        return self.has_stepped or bool(self._loop_steps.calls)

    @property
    def shown_step(self) -> int:
        """The number of completed steps of any kind."""
        return self.step if self._loop_steps.number is None else self._loop_steps.number

    def _leave(self) -> None:
        """Stop observing in a forked process, such as a DataLoader worker."""
        global _current
        self._over, _current = threading.Event(), None
        self.copies = None
        self._over.set()

    def _before_call(self, optimizer: Optimizer) -> None:
        self.before_step()
        if self.copies is not None and self.copies.is_active:
            self.copies.before_step(optimizer)

    def _after_call(self, optimizer: Optimizer) -> None:
        if self.copies is not None and self.copies.is_active:
            self.copies.after_step(optimizer)

    def _stepped(self, optimizer: Any) -> None:
        if self._over.is_set():
            return
        if is_first := not self._has_torch_steps:
            self._has_torch_steps = True
            self._begin_training()
        self.step += 1
        self._loop_steps.add(self._counter)
        if self.shown_step < self.step:  # a restart has restored only PyTorch's count
            self._loop_steps.number = self.step
        if self._log is not None:
            if optimizer not in self._hooked:
                self._hooked.add(optimizer)
                optimizer.register_state_dict_pre_hook(self._note_saving)
            self._rate = host_learning_rate(optimizer)
        self._record_step(is_first=is_first)

    def _record_step(self, *, is_first: bool) -> None:
        step = self.shown_step
        self.recorder.note(self._phase, step + 1)
        if self._log is not None and (is_first or step != self._latest[0]):
            now = time.monotonic()
            self._latest = step, now
            if is_first or now - self._recorded[1] >= min(RECORD, (now - self._begun) / 100):
                self._write_step(is_timed=not is_first)

    def on_step(self, optimizer: object, lr: object, number: int | None) -> None:
        steps = self._loop_steps
        if self._over.is_set():
            return
        if (phases.current()[1] or not steps.calls) and count_callers("mpidl.train"):
            phases.note_progress()  # the trainer records its own steps
            return
        if is_first := not steps.calls:
            self._begin_loop_steps(optimizer)
        steps.calls += 1
        steps.add(optimizer, number)
        if optimizer is not None:
            self._phase = "script"  # the latest sample may be from within this step
        if isinstance(lr, int | float):
            self._rate = lr
        self._record_step(is_first=is_first)

    def _begin_loop_steps(self, optimizer: object) -> None:
        steps = self._loop_steps
        phases.forget(self.recorder.note)
        phases.listen(self._note_phase)
        if self._has_torch_steps:
            steps.number = self.step
            return
        if steps.number is None:  # a loop that resumes by itself restores this count
            steps.number = max(getattr(optimizer, "count", 0) - 1, 0)
        elif not self.rank:
            add_repeated_steps(self.run, max(self._reached - steps.number, 0))
        with suppress(OSError):
            self._loop_marker(self.rank).touch()
        if self.checkpoints is not None:
            self.checkpoints.begin_loop_steps()
        self._write_restart()
        self._phase, self._begun = "script", time.monotonic()

    def _loop_marker(self, rank: int) -> Path:
        """Return the file that exists while all steps of a rank are those of mpidl's optimizers."""
        return self.job / f"loop-{rank}"

    def _note_phase(self, phase: str, step: int) -> None:
        self.recorder.note(phase, step or self.shown_step + 1)  # a fleet step sets no number

    def on_resume(self, step: int) -> None:
        if not self.has_trained:
            self._loop_steps.number = step

    def on_save(self, path: Path) -> None:
        if self._loop_steps.calls and not self._over.is_set():
            self._last_save = f"last saved: {path}, at step {self.shown_step}"
            self.note_activity()

    def _note_saving(self, optimizer: Any) -> None:
        """Mark the step of a checkpoint, whose file is found only later."""
        if not self._over.is_set():
            self._saved_at = self.step
            self.recorder.note("checkpoint", self.shown_step + 1)
            self.recorder.note(self._phase, self.shown_step + 1)

    def find_checkpoint(self) -> bool:
        """Look for a new checkpoint file on rank 0; return whether there is one."""
        with ignoring_outages():
            line, self._last_save = self._last_save, ""
            if line and not self.rank:
                update_verification(self.run, saved=line)
            if self.checkpoints is not None and self.checkpoints.poll(self._saved_at or self.step):
                if self._loop_steps.calls:
                    update_verification(
                        self.run, saved=f"last saved: {self.checkpoints.latest.path}"
                    )
                self.note_activity()
                return True
        return False

    def saved_step(self) -> int:
        """Return the step of the state that the calling thread saves; 0 before the first step."""
        if not self._counter.calls:
            return 0
        if threading.get_ident() == self._thread:
            return self.step
        return self._saved_at or self.step  # training has continued during a background save

    def note_activity(self) -> None:
        """Count a save as progress, if the script has no PyTorch optimizer that would show any."""
        if self.has_stepped:
            return
        if not (self.has_saved or self.has_trained or self._over.is_set()):
            self.recorder.note("script", 0)
        self.has_saved = True
        if time.monotonic() > self._activity_noted + POLL / 2:
            self._activity_noted = time.monotonic()
            with suppress(OSError):
                (self.job / ACTIVITY).write_text(os.urandom(8).hex())

    def _has_new_activity(self) -> bool:
        before = self._activity
        with suppress(OSError):
            self._activity = sharedfs.read_current(self.job / ACTIVITY)
        return self._activity != before

    def _begin_training(self) -> None:
        if self._loop_steps.calls:
            with suppress(OSError):
                self._loop_marker(self.rank).unlink()
        if self.checkpoints is not None:
            with ignoring_outages():
                try_twice(partial(self.checkpoints.begin_steps, self.step))
            add_repeated_steps(self.run, max(self._reached - self.step, 0))
        self._write_restart()
        self._phase, self._begun = "script", time.monotonic()

    def _write_restart(self) -> None:
        if self._is_restart and self._log is not None:
            self._is_restart = False
            self._log.add("resume", self.shown_step, {"ranks": self.ranks})

    def _write_step(self, *, is_timed: bool = True) -> None:
        """Write the latest step's record, with the mean step time since the previous record."""
        (before, then), (step, now) = self._recorded, self._latest
        self._recorded = self._latest
        values = {"seconds": now - self._begun, **_memory()}
        if is_timed and step > before:  # a further loop counts from 0
            values["step_ms"] = 1e3 * (now - then) / (step - before)
        if self._rate is not None:
            values["lr"] = self._rate
        self.write("step", values)

    def write(self, kind: str, values: dict[str, Any]) -> None:
        """Add a record of the current step to metrics.jsonl, if this is rank 0."""
        self._write_restart()
        if self._log is not None:
            self._log.add(kind, self.shown_step, values)

    def restart_at(self, step: int) -> None:
        """Continue counting from the step that the script has restored."""
        self.step, self._is_restart = step, self._is_restart or step > 0
        self._recorded = self._latest = (step, time.monotonic())

    def _watch(self) -> None:
        """Sample the phase until `close`, and look for stalls and checkpoints now and then."""
        clock, jitter = StallClock(self._progress()), random.Random(0)
        polled = scanned = checked = time.monotonic()
        # Uneven intervals do not lock onto one phase of a periodic step.
        while not self._over.wait(flight.SAMPLE * jitter.uniform(0.5, 1.5)):
            if self._phase != "setup":
                self._enter(phase_of(sys._current_frames().get(self._thread)))
            if (now := time.monotonic()) - polled < POLL:
                continue
            # A job that was suspended has not stalled.
            clock.advance(self._progress(), min(now - polled, 2 * POLL))
            is_waiting = has_waited_since(polled)
            polled = now
            with ignoring_outages():
                self._announce_outage(is_waiting)
                if now >= scanned:
                    self.find_checkpoint()
                    scanned = now + 100 * (time.monotonic() - now)  # at most 1 % of the time
                for poll in self.on_poll:
                    poll()
                # The delay spares the file server in a large job.
                if clock.idle and now - checked >= self._delay:
                    checked = now
                    self._check_stall(clock)
                if not clock.idle:
                    self._end_stall()

    def _announce_outage(self, is_waiting: bool) -> None:
        """Keep a file for as long as this rank waits for a file system, which is no stall."""
        marker = self.job / f"outage-{self.rank}"
        with suppress(OSError):
            if is_waiting and not self._has_outage:
                marker.touch()
            elif self._has_outage and not is_waiting:
                marker.unlink(missing_ok=True)
            self._has_outage = is_waiting

    def _end_stall(self) -> None:
        if self._has_reported_stall:
            self._has_reported_stall = False
            update_verification(self.run, stall="")

    def _progress(self) -> object:
        return self._counter.calls, self._loop_steps.calls, phases.current(), phases.progress()

    def _enter(self, phase: str) -> None:
        if phase != self._phase:
            self._phase = phase
            self.recorder.note(phase, self.shown_step + 1)

    def _check_stall(self, clock: StallClock) -> None:
        """Follow a rank that has ended the job; else report a long pause, or end the job."""
        if (ended := ending.read_job_ending(self.job)) and ended.rank != self.rank:
            self.follow(ended)
        if not self.has_stepped and self._has_new_activity():
            clock.idle = 0.0
        is_fatal, progress = 0 < self._timeout < clock.idle, self._progress()
        if not (clock.is_unusual() or is_fatal):
            return
        if any(self.job.glob("outage-*")):
            clock.idle = 0.0
            return
        self.recorder.dump_stacks()
        # One rank reads all records, after the other ranks have dumped their stacks too.
        mark = JobEnding(0, self.rank)
        reads = ending.claim(self.job / f"stall-{self.shown_step}-{is_fatal:d}", mark)
        if not reads or self._over.wait(2 * POLL + 2 * self._delay):
            return
        flights = flight.read_all(self.job)
        lowest = min((record.last.step for record in flights if not record.end), default=0)
        if self._has_another_task(flights):
            return
        if any(record.end == "stopped" for record in flights) and not is_fatal:
            return  # the others wait for a rank that has saved for the time limit
        if self._progress() != progress:
            with suppress(OSError):
                (self.job / f"stall-{self.shown_step}-{is_fatal:d}").unlink()
            return
        text, behind = describe_stall(flights, clock.idle)
        if is_fatal:
            text += "\n  the job ends (--hang-timeout)"
            self.recorder.end("watchdog", text, behind or [self.rank])
            self.end_job(JobEnding(LOST, self.rank, text))
        elif ending.claim(self.job / f"report-{lowest}", mark):
            logger.warning(f"{text}\n  the job continues, as this may be an evaluation")
            self._has_reported_stall = True
            update_verification(
                self.run, stall=f"at {time.strftime('%F %R')}, {text.splitlines()[0]}"
            )

    def _has_another_task(self, flights: list[flight.Flight]) -> bool:
        """Return whether other ranks do the training, so that this one's pause means nothing."""
        stepping = (record.rank for record in flights if record.last.step)
        return not self.has_stepped and any(
            not (self.has_trained and sharedfs.exists(self._loop_marker(rank))) for rank in stepping
        )

    def end_job(self, reason: JobEnding) -> NoReturn:
        """End this process at once, and with it the job. Any thread may call this method."""
        if not ending.claim(self.job / ending.NAME, reason):
            self.follow(ending.read_job_ending(self.job) or reason)
        if reason.status == STOPPED:
            self.recorder.end("stopped")
            self._wait(self._have_all_ended, GRACE)
        else:
            logger.error(reason.text)
        self.on_exit(reason)
        os._exit(reason.status)

    def follow(self, reason: JobEnding) -> NoReturn:
        """Exit silently after the rank that has ended the job, unless the launcher is faster."""
        if reason.status == STOPPED:
            self.recorder.end("stopped")
        deadline = time.monotonic() + 2 * GRACE + 2 * self._delay
        while time.monotonic() < deadline and not self.recorder.stacks.has_deferred_sigterm:
            time.sleep(POLL / 10)
        time.sleep(POLL)  # the signal may be from a preemption, before that rank has exited
        wait_for_saves(self.run)
        os._exit(reason.status)

    def wait_until_saved(self, seconds: float) -> None:
        """Wait up to `seconds` for ranks that still save, as the first exit with 75 kills them."""
        if self.rank:
            self._wait(lambda: sharedfs.exists(self.job / "saved"), seconds)
            return
        self._wait(lambda: self._have_all_ended(or_blocked=True), seconds)
        with suppress(OSError):
            (self.job / "saved").touch()

    def _have_all_ended(self, *, or_blocked: bool = False) -> bool:
        flights = flight.read_all(self.job)
        return len(flights) >= self.ranks and all(
            rank.end or (or_blocked and rank.may_wait and rank.seen - rank.last.time > GRACE)
            for rank in flights
        )

    def _wait(self, condition: Callable[[], bool], seconds: float) -> None:
        deadline = time.monotonic() + seconds + 2 * min(self._delay, GRACE)
        while time.monotonic() < deadline:
            with ignoring_outages():
                if condition():
                    return
            time.sleep(0.05 + min(self._delay / 4, GRACE))

    def close(self, how: str, reason: str = "", frame: Any = None) -> None:
        """Record how the script has ended, and stop observing. Later calls have no effect.

        Args:
            how: One of `flight.ENDS`.
            reason: The error, if there is one.
            frame: The innermost frame of that error.
        """
        global _current
        if self._over.is_set():
            return
        self._over.set()
        phases.loop_listeners.remove(self)
        phases.forget(self._note_phase)
        self._monitor.join()  # first, or the monitor could overwrite the final phase
        if how == "error":
            if self._phase != "setup":
                self._enter(phase_of(frame))
            self.recorder.end(how, reason, [self.rank])
        else:
            self._end_stall()
            step = self._loop_steps.number or self.step * self.has_stepped
            self.recorder.note("finish", phases.current()[1] or step)
            self.recorder.end(how, reason, ())
        self.find_checkpoint()
        if self._log is not None:
            if self._latest != self._recorded:
                self._write_step()
            self._log.close()
        self.recorder.close()
        _current = None


def _memory() -> dict[str, float]:
    """Return the peak memory of this process and of its GPU."""
    values = {"memory_gib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20}
    if (gpu := current_gpu()) is not None:
        values["gpu_memory_gib"] = device_module(gpu).max_memory_allocated(gpu) / 2**30
    return values


def observe(
    folder: str | Path, rank: int = 0, size: int = 1, *, share: Callable[[str], str] = str
) -> Path:
    """Start observing a script that `mpidl launch` did not start. Collective.

    Args:
        folder: The run directory.
        rank: The rank of this process.
        size: Number of ranks.
        share: Returns rank 0's argument on all ranks.

    Returns:
        The run directory, which is the one of `mpidl launch` if the script is observed already.
    """
    if _current is not None:
        return _current.run
    script = {"name": sys.argv[0], "arguments": hide_secrets(sys.argv[1:])}
    job, step = ("", 0) if rank else begin_job(Path(folder).absolute(), script)
    job, step = json.loads(share(json.dumps([str(job), step])))
    nodes = 1 if os.environ.get("LOCAL_WORLD_SIZE") == str(size) else size  # an upper bound
    observer = ScriptObserver(Path(job), rank, size, step=step, nodes=nodes)
    atexit.register(_close_at_exit, observer)
    return observer.run


def _close_at_exit(observer: ScriptObserver) -> None:
    if (error := getattr(sys, "last_value", None)) is not None:
        observer.close("error", ending.summarize_failure(error))
    elif observer.is_stopping:
        observer.close("stopped")
    else:
        observer.close("finished")


def log_metrics(*, split: str = "train", **metrics: Any) -> None:
    """Add a script's own metrics to its run directory, at the current optimizer step.

    Only the calls of rank 0 count, and nothing is communicated. Outside `mpidl launch` the call has
    no effect. Reading a GPU tensor waits for the GPU.

    Args:
        split: "train", "validation" or "test".
        metrics: Numbers, or tensors with one element. `mpidl top` shows the one named `loss`.

    Raises:
        ConfigError: A value is not a number, or `split` is unknown.

    Example:
        >>> import mpidl
        >>> mpidl.log_metrics(loss=0.25, accuracy=0.9)
    """
    if split not in ("train", "validation", "test"):
        raise ConfigError(f"split must be train, validation or test, got {split!r}")
    if _current is None or _current.rank:
        return
    kind = "step"
    values: dict[str, Any] = {}
    if split != "train":
        kind = "evaluation"
        values["split"] = split
    for name, value in metrics.items():
        try:
            number = float(value.item() if hasattr(value, "item") else value)
        except (TypeError, ValueError, RuntimeError) as error:
            what = f"{name} must be a single number, got {type(value).__name__}"
            raise ConfigError(what, where="log_metrics") from error
        values[f"script_{name}" if name in RESERVED else name] = number
    _current.write(kind, values)
    if split == "train" and math.isnan(values.get("loss", 0)) and not _current.has_nan_loss:
        _current.has_nan_loss = True
        report_finding(f"the loss is NaN at step {_current.shown_step}", is_warning=True)


def report_finding(text: str, *, is_warning: bool = False, field: str = "latest") -> None:
    """Print a line about the training state, and store it in the run directory on rank 0."""
    if is_warning:
        logger.warning(text)
    else:
        logger.notice(text)
    if _current is not None and not _current.rank:
        store_finding(_current.run, text, is_warning=is_warning, field=field)


def observed_step() -> int:
    """Return the number of steps that the observed script has completed, or 0."""
    if _current is None:
        return 0
    return _current.step


def note_checkpoint(path: str | Path, step: int | None = None) -> None:
    """Record on rank 0 that a checkpoint is complete, so that a job may restart from it.

    Args:
        step: The result of `observed_step` when a background write began.
    """
    if _current is not None and _current.checkpoints is not None:
        _current.checkpoints.note(str(Path(path).absolute()), step or _current.step)


def note_resume(step: int) -> None:
    """Record that the script has restored a checkpoint from after `step` optimizer steps."""
    if _current is not None:
        _current.restart_at(step)


def note_verified_step(step: int) -> None:
    """Record the step at which a restart has turned out to be, unless its checkpoint is known."""
    if _current is None:
        return
    tracker = _current.checkpoints
    if tracker is not None and not tracker.latest.path and step < observed_step():
        note_resume(step)


def note_stop() -> None:
    """Record that the script stops before it has finished; `mpidl launch` then exits with 75."""
    if _current is not None:
        _current.is_stopping = True
