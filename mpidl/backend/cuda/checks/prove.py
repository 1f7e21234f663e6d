"""Gets the results of GPU self-tests from the cache, and runs the tests that it lacks.

A test runs in a subprocess if a fallback needs this process intact: before the GPU is opened, and
for fast paths. Other tests run in this process, which saves seconds and a CUDA context. So do all
tests if the subprocess cannot open the GPU, as in exclusive mode.
"""

from __future__ import annotations

import queue
import subprocess
import sys
import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress

import msgspec

from mpidl.backend.cuda.checks.needs import BASIC_NEEDS, GpuTrial, Need, list_all_needs, list_trials
from mpidl.backend.cuda.checks.trials import AGAIN, BUSY, MARK, format_request, run_trial
from mpidl.backend.cuda.checks.verdict import (
    COMPILING,
    GpuVerdict,
    TrialResult,
    alone,
    identity,
    load_verdict,
    locate_gpu,
    save_verdict,
)
from mpidl.base.accelerator.process import using_gpu
from mpidl.base.accelerator.streams import using_stream
from mpidl.base.environment import outside_job
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.errors import UNDECODABLE, BackendError

COMMAND = (sys.executable, "-m", "mpidl.backend.cuda.checks.trials")
PATIENCE = 60.0  # timeout of one test in seconds, including kernel compilation
RESTARTS = 24  # a kernel that crashes does so in each of its variants


class ExclusiveGpuError(BackendError):
    """The GPU is in exclusive mode, and this process or another one is using it."""


class _Line(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A record that the `trials` process prints before and after each test."""

    begin: str = ""
    end: str = ""
    gap: float = 0.0
    seconds: float = 0.0
    without: float = 0.0
    problem: str = ""
    compiles: bool = True

    @property
    def finding(self) -> TrialResult:
        """The `TrialResult` that this line reports. Valid for a line printed after a test."""
        fields = msgspec.structs.asdict(self)
        del fields["begin"]
        return TrialResult(name=fields.pop("end"), **fields)


def prove(
    device: int,
    needs: Sequence[Need] = BASIC_NEEDS,
    *,
    again: bool = False,
    disabled: Collection[str] = (),
    is_open: bool = False,
) -> GpuVerdict:
    """Return the results of the self-tests for `needs`, and no others.

    Args:
        again: Run the tests of all families, even if their results are cached.
        disabled: Fast paths that are known to fail, and are not tested.
        is_open: Whether the GPU is current in this thread, and is known to respond.

    Raises:
        BackendError: The GPU does not respond, or a test is missing during a graph capture.
    """
    from cupy.cuda import get_current_stream, runtime

    from mpidl.backend.cupy_ops import half_types

    gpu, place = identity(device), locate_gpu(device)
    properties = runtime.getDeviceProperties(device)  # `Device` would open the GPU for this
    capability = properties["major"], properties["minor"]
    trials = list_trials(list_all_needs(half_types(capability)) if again else needs, capability)
    trials = [trial for trial in trials if trial.subject.removeprefix("way ") not in disabled]

    def look_up() -> tuple[dict[str, TrialResult], list[GpuTrial]]:
        """Return the cached results, and the tests that must still run."""
        names, cached = {trial.name for trial in trials}, None if again else load_verdict(gpu)
        known = {f.name: f for f in (cached.findings if cached else ()) if f.name in names}
        return known, [t for t in trials if not (t.name in known and known[t.name].is_final(place))]

    results, missing = look_up()
    if missing and is_open and get_current_stream().is_capturing():
        raise BackendError(
            f"{missing[0].name} has not been tested, which is impossible during a graph capture",
            where="GPU self-test",
            remedy="run the work once before capturing it",
        )
    if missing:
        is_isolated = not is_open or any(trial.subject.startswith("way ") for trial in missing)
        # A failure is confirmed without the lock: all ranks of a job would queue for it.
        is_new = any(trial.name not in results for trial in missing)
        with alone(gpu) if is_isolated and is_new else nullcontext():
            results, missing = look_up()  # another rank may have run them meanwhile
            done = [f for f in results.values() if f.is_final(place)]
            for finding in _try_all(device, missing, done, disabled, is_isolated, is_open):
                earlier = results.get(finding.name, finding).failed_on
                failed_on = (*earlier, place) if finding.is_reproducible else ()
                results[finding.name] = msgspec.structs.replace(finding, failed_on=failed_on)
            if missing:
                save_verdict(GpuVerdict(gpu, tuple(results.values())))
    return GpuVerdict(gpu, tuple(results.values()))


def _try_all(
    device: int,
    trials: Sequence[GpuTrial],
    done: list[TrialResult],
    disabled: Collection[str],
    is_isolated: bool,
    is_open: bool,
) -> Iterator[TrialResult]:
    """Run tests, restarting the subprocess if one kills it, and append the results to `done`."""
    if is_isolated and trials:
        logger.notice(f"testing kernels on GPU {device} (once per GPU model and software version)")
    for _ in range(RESTARTS):
        finished = {finding.name for finding in done}
        remaining = [trial for trial in trials if trial.name not in finished]
        if not remaining:
            return
        avoided = [*disabled, *GpuVerdict("", tuple(done)).unused]
        request = format_request(remaining, avoided, compiles=COMPILING not in finished)
        try:
            if is_isolated:
                findings: Iterable[TrialResult] = _Trials(device, request)
            else:
                findings = _try_here(device, remaining, avoided)
            for finding in findings:
                done.append(finding)
                if finding.name != COMPILING:
                    yield finding
        except BackendError as error:
            if not (is_open or isinstance(error, ExclusiveGpuError)):
                raise
            is_isolated = False
    yield TrialResult(name="the GPU", problem=f"the self-test process crashed {RESTARTS} times")


def _try_here(
    device: int, trials: Sequence[GpuTrial], disabled: Collection[str]
) -> list[TrialResult]:
    """Run tests in this process, on a stream that does not wait for the program's work."""
    from cupy.cuda import Stream

    from mpidl.backend.cupy_ops import CupyOps

    with using_gpu(device), using_stream(Stream(non_blocking=True)):
        ops = CupyOps(device)
        ops.fast_paths.update(dict.fromkeys(disabled, False))
        return [
            TrialResult(name=trial.name, **run_trial(ops, trial, lambda **record: None))
            for trial in trials
        ]


class _Trials:
    """A subprocess that runs GPU self-tests. Iterating over it yields the test results."""

    def __init__(self, device: int, request: str) -> None:
        self._process = subprocess.Popen(
            [*COMMAND, str(device), request],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            stdin=subprocess.DEVNULL,
            text=True,
            env=outside_job(),
        )
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._errors: list[str] = []
        for target in (self._read, self._read_errors):
            threading.Thread(target=target, daemon=True).start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put(None)

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        for line in self._process.stderr:
            self._errors = [*self._errors[-5:], line.strip()]

    def __iter__(self) -> Iterator[TrialResult]:
        now = "start"
        try:
            while (line := self._next()) is not None:
                now = line.begin
                if not line.begin and line.end != "start":
                    yield line.finding
            status = self._process.wait(PATIENCE)
            if status == BUSY:
                raise ExclusiveGpuError("the GPU is in exclusive mode", where="GPU self-test")
            problem = "" if status in (0, AGAIN) else self._describe_exit(status)
        except (queue.Empty, subprocess.TimeoutExpired):
            problem = f"timed out after {PATIENCE:.0f} s"
        finally:
            with suppress(OSError):
                self._process.kill()
            self._process.wait()
        if problem and now in ("", "start"):
            raise BackendError(f"the GPU does not respond: {problem}", where="GPU self-test")
        if problem:
            yield TrialResult(name=now, problem=problem)

    def _next(self) -> _Line | None:
        """Return the next record, or None when the subprocess has closed its output."""
        while (text := self._lines.get(timeout=PATIENCE)) is not None:
            if text.startswith(MARK):
                with suppress(*UNDECODABLE):
                    return decode_json(text.removeprefix(MARK), _Line)
        return None

    def _describe_exit(self, status: int) -> str:
        words = next((line for line in reversed(self._errors) if line), "")
        how = f"killed by signal {-status}" if status < 0 else f"exit status {status}"
        return f"its process ended ({how}{': ' + words if words else ''})"
