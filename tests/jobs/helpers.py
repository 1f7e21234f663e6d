"""Whole jobs as a user runs them: `mpirun -n N mpidl ...`, always with a time limit."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.jobs.pool import WARM_SCRIPTS, Pools
from tests.paths import ROOT
from tests.support.account import MPI_VARIABLES

LIMIT = 400  # seconds of a job; three at a time on a slow machine take a while
MODULE = f"model.name={ROOT}/tests/support/own_modules.py:Net"  # a setting: a model of PyTorch
LEFT_OUT = "OMPI_COMM", "PMIX", "PYTEST_", "MPIDL_"
# What libraries set in this process later is not for jobs: they would need ranks of their own
BEGINNING = {key: value for key, value in os.environ.items() if not key.startswith(LEFT_OUT)}

FRESH = os.environ.get("MPIDL_TEST_POOL") == "0"
STARTUP = str(ROOT / "tests/jobs/startup")  # has a sitecustomize.py; not used if FRESH


@dataclass
class Job:
    """A finished job."""

    status: int
    out: str
    err: str

    @property
    def result(self) -> dict[str, Any]:
        """What --json printed."""
        lines = [line for line in self.out.splitlines() if line.startswith("{")]
        assert lines, f"no JSON on stdout; stderr:\n{self.err}"
        found: dict[str, Any] = json.loads(lines[-1])
        return found


def environment(**extra: str) -> dict[str, str]:
    """Return the environment of a job."""
    bin_folder = str(Path(sys.executable).parent)
    own = {
        key: value
        for key, value in os.environ.items()
        if key.startswith(("MPIDL_", WARM_SCRIPTS)) and key != "MPIDL_BACKEND"
    }
    paths = filter(None, ("" if FRESH else STARTUP, BEGINNING.get("PYTHONPATH")))
    return (
        {"OMPI_MCA_pml": "ob1"}  # probing for the alternatives takes 0.1 s in each rank
        | BEGINNING
        | own
        | MPI_VARIABLES
        | {"PATH": f"{bin_folder}:{BEGINNING['PATH']}", "PYTHONPATH": os.pathsep.join(paths)}
        # Python 3.11 leaves bytecode cut short where a test lets the disk be full
        | {"PYTHONDONTWRITEBYTECODE": "1"}
        | extra
    )


def require(package: str) -> None:
    """Skip the test if a package that only its jobs import is not installed."""
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")


def has_line(output: str, *terms: str) -> bool:
    """Return whether a single line of the output contains all terms."""
    return any(all(term in line for term in terms) for line in output.splitlines())


def resumed_step(output: str, source: str = "") -> int | None:
    """Return the step at which a job first resumed, from `source` if given, or None."""
    match = re.search(rf"resuming\D*(\d+).*{re.escape(source)}", output)
    return int(match[1]) if match else None


def epochs_done(output: str) -> int | None:
    """Return the number of epochs in the final line of a training run, or None."""
    match = re.search(r"done after (\d+)", output)
    return int(match[1]) if match else None


def start(
    ranks: int, *args: str, launcher: tuple[str, ...] = (), limit: int = LIMIT, **extra: str
) -> subprocess.Popen[str]:
    """Start a job and return at once; launcher: options of mpirun; limit: seconds."""
    limited = "timeout", "--kill-after=10", str(limit)
    command = [*limited, "mpirun", *launcher, "-n", str(ranks), *args]
    return subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(**extra),
        start_new_session=True,
    )


def finish(process: subprocess.Popen[str]) -> Job:
    """Wait for a started job; a hang is an error."""
    out, err = process.communicate(timeout=LIMIT + 20)
    assert process.returncode != 124, f"the job hung\n{out}\n{err}"
    return Job(process.returncode, out, err)


POOLS = Pools()


def mpidl(ranks: int, *args: str, curves: bool = False, **extra: str) -> Job:
    """Run `mpidl ARGS` on ranks of a pool (tests/jobs/pool.py), which draw curves if asked to.

    With MPIDL_TEST_POOL=0, each command starts new ranks.
    """
    if FRESH:
        return finish(start(ranks, "mpidl", *args, **extra))
    return Job(*POOLS.run(ranks, args, environment(**extra), curves=curves))


def wait_until(happened: Callable[[], object], over: Callable[[], object] = bool) -> None:
    """Look every 10 ms whether something has happened.

    Raises:
        AssertionError: It has not in LIMIT seconds, or before `over()`.
    """
    deadline = time.monotonic() + LIMIT
    while not happened():
        assert not over() and time.monotonic() < deadline, "it did not happen"
        time.sleep(0.01)


def signal_mpirun(process: subprocess.Popen[Any], number: int) -> None:
    """Send a signal to the mpirun of a job, which passes it on to the ranks."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    os.kill(int(children[0]), number)  # `timeout` is above it


def mpidl_until(happened: Callable[[], object], ranks: int, *args: str) -> Job:
    """As `mpidl`; the ranks get SIGUSR1 once something has happened."""
    process: subprocess.Popen[Any]
    process = start(ranks, "mpidl", *args) if FRESH else POOLS.get(ranks, environment()).process
    ended = threading.Event()

    def strike() -> None:
        with suppress(AssertionError):  # then the job has ended by itself: its status says so
            wait_until(happened, ended.is_set)
            signal_mpirun(process, signal.SIGUSR1)

    thread = threading.Thread(target=strike)
    thread.start()
    try:
        return finish(process) if FRESH else mpidl(ranks, *args)
    finally:
        ended.set()
        thread.join()
