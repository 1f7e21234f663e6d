"""Run the GPU self-test (`trials`) in a subprocess before the GPU is first used."""

from __future__ import annotations

import queue
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from mpidl.backend.cuda.checks.trials import AGAIN, MARK
from mpidl.backend.cuda.checks.verdict import (
    GpuVerdict,
    TrialResult,
    alone,
    identity,
    load_verdict,
    save_verdict,
)
from mpidl.environment import outside_job
from mpidl.errors import UNDECODABLE, BackendError
from mpidl.log import logger

COMMAND = (sys.executable, "-m", "mpidl.backend.cuda.checks.trials")
PATIENCE = 60.0  # timeout of one test in seconds, including kernel compilation
RESTARTS = 8


class _Line(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A record that the `trials` process prints before and after each test."""

    begin: str = ""
    end: str = ""
    gap: float = 0.0
    seconds: float = 0.0
    without: float = 0.0
    problem: str = ""

    @property
    def finding(self) -> TrialResult:
        """The `TrialResult` in this record, which was printed after the test finished."""
        numbers = {"gap": self.gap, "seconds": self.seconds, "without": self.without}
        return TrialResult(name=self.end, problem=self.problem, **numbers)


def prove(device: int, *, again: bool = False) -> GpuVerdict:
    """Return the self-test results of a GPU, running the self-test if they are not cached.

    This process must not have used the GPU yet.

    Args:
        again: Rerun the self-test even if results are cached.

    Raises:
        BackendError: The GPU does not respond.
    """
    gpu = identity(device)
    if not again and (cached := load_verdict(gpu)) is not None:
        return cached
    with alone(gpu):
        if not again and (cached := load_verdict(gpu)) is not None:
            return cached
        logger.notice(
            f"testing the kernels on GPU {device} (once per machine and software version); "
            "this can take a few minutes"
        )
        verdict = GpuVerdict(gpu, tuple(_try_all(device)))
        save_verdict(verdict)
    return verdict


def _try_all(device: int) -> Iterator[TrialResult]:
    """Run all tests, restarting the subprocess for the remaining tests if one kills it."""
    done: list[str] = []
    for _ in range(RESTARTS):
        process = _Trials(device, done)
        for finding in process:
            done.append(finding.name)
            yield finding
        if process.complete:
            return
    yield TrialResult(name="the GPU", problem=f"the self-test process crashed {RESTARTS} times")


class _Trials:
    """One `trials` subprocess. Iterating yields its test results."""

    def __init__(self, device: int, done: list[str]) -> None:
        self.complete = False
        self._process = subprocess.Popen(
            [*COMMAND, str(device), *done],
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
                if line.begin:
                    now = line.begin
                elif line.end != "start":
                    now = ""
                    yield line.finding
                else:
                    now = ""
            status = self._process.wait(PATIENCE)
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
                    return msgspec.json.decode(text.removeprefix(MARK), type=_Line)
        return None

    def _describe_exit(self, status: int) -> str:
        words = next((line for line in reversed(self._errors) if line), "")
        how = f"killed by signal {-status}" if status < 0 else f"exit status {status}"
        return f"its process ended ({how}{': ' + words if words else ''})"
