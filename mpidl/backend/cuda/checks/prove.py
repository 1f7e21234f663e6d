"""Run the GPU self-test (`trials`) in a subprocess before the GPU is first used."""

from __future__ import annotations

import queue
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from mpidl.backend.cuda.checks.trials import AGAIN, BUSY, DISABLED, MARK
from mpidl.backend.cuda.checks.verdict import (
    GpuVerdict,
    TrialResult,
    alone,
    identity,
    load_verdict,
    locate_gpu,
    save_verdict,
)
from mpidl.base.environment import outside_job
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.errors import UNDECODABLE, BackendError

COMMAND = (sys.executable, "-m", "mpidl.backend.cuda.checks.trials")
PATIENCE = 60.0  # timeout of one test in seconds, including kernel compilation
RESTARTS = 8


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


def prove(device: int, *, again: bool = False) -> GpuVerdict:
    """Return a GPU's self-test results, from the cache or by running the remaining tests.

    Args:
        again: Rerun all tests even if results are cached.

    Raises:
        BackendError: The GPU does not respond.
        ExclusiveGpuError: The subprocess cannot open the GPU.
    """
    gpu = identity(device)
    cached = None if again else load_verdict(gpu)
    if cached is None:
        with alone(gpu):
            if again or (cached := load_verdict(gpu)) is None:
                logger.notice(
                    f"testing the kernels on GPU {device} (once per GPU model and software "
                    "version); this can take a few minutes"
                )
                return _complete(device, GpuVerdict(gpu))
    place = locate_gpu(device)
    if all(finding.is_final(place) for finding in cached.findings):
        return cached
    return _complete(device, cached)  # without the lock: all ranks of a job would queue for it


def _complete(device: int, earlier: GpuVerdict) -> GpuVerdict:
    """Rerun the tests whose results in `earlier` are missing or unconfirmed, and cache them."""
    place = locate_gpu(device)
    findings = [finding for finding in earlier.findings if finding.is_final(place)]
    failures = {finding.name: finding.failed_on for finding in earlier.findings}
    for finding in _try_all(device, list(findings)):
        failed_on = (*failures.get(finding.name, ()), place) if finding.is_reproducible else ()
        findings.append(msgspec.structs.replace(finding, failed_on=failed_on))
    verdict = GpuVerdict(earlier.gpu, tuple(findings))
    save_verdict(verdict)
    return verdict


def _try_all(device: int, done: list[TrialResult]) -> Iterator[TrialResult]:
    """Run all tests except `done`, restarting the subprocess if a test kills it."""
    for _ in range(RESTARTS):
        process = _Trials(device, done)
        for finding in process:
            done.append(finding)
            yield finding
        if process.complete:
            return
    yield TrialResult(name="the GPU", problem=f"the self-test process crashed {RESTARTS} times")


class _Trials:
    """A subprocess that runs the GPU self-test. Iterating over it yields the test results."""

    def __init__(self, device: int, done: list[TrialResult]) -> None:
        self.complete = False
        skipped = [finding.name for finding in done]
        skipped += [DISABLED + finding.name for finding in done if finding.reason]
        self._process = subprocess.Popen(
            [*COMMAND, str(device), *skipped],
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
            self.complete = status == 0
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
