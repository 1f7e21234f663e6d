"""Tests of mpidl on a real GPU: python scripts/test_gpu.py (make test-gpu)

1. Whole training steps of four small models are compared with the CPU: eager, captured and
   replayed, with a smaller last batch and a validation.
2. The self-test tries every kernel and fast path, as before a run (`mpidl doctor --gpu`).
3. The unit tests of steps, models, optimizers, layers and the backend run on the GPU.

Parts 1 and 2 need Python 3.11, NumPy, ml_dtypes and CuPy; no network, no MPI, and no installed
mpidl. Part 3 also needs pytest and hypothesis, and for some of its files mpidl's dependencies.

The exit status is 0 if everything ran and passed, 1 after a failure, and 2 if a part did not run.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
sys.path[:0] = [str(ROOT)]
from scripts.bench.gpu.bare import has, prepare  # noqa: E402

FOLDERS = "train/step train/test_torch_step.py models task optim compression nn backend"
PASSED, FAILED, INCOMPLETE = range(3)
# Deep batch norms over a few values amplify rounding errors, so these models are shallower.
STABLE: dict[str, Any] = {
    "ResNet-50": {"model": "resnet", "batch": 8, "options": {"width": 8, "depth": 10}},
    "GPT-2 small": {"options": {"width": 64, "depth": 2, "heads": 2, "tied": True}},
}
CHOSEN = "(cupy or gpu or cuda or 16_bit or mixed_precision or passes or device) and not prove"


class BareMachine:
    """A pytest plugin that runs the tests that this machine can run, in limited time.

    Args:
        end: When to begin no other test, in the time of `time.monotonic`.

    Attributes:
        missing: The packages for whose lack a file was skipped.
        finished: Number of tests that have run.
    """

    def __init__(self, end: float) -> None:
        self.missing: set[str] = set()
        self.finished = 0
        self._end = end
        self._session: Any = None

    def judge(self, pytest_status: int) -> int:
        """Print what has not run, and return the exit status."""
        remaining = self._session.testscollected - self.finished if self._session else 0
        if self.missing:
            print(f"incomplete: some test files need {', '.join(sorted(self.missing))}")
        if remaining:
            print(f"incomplete: {remaining} test(s) have not run; raise --minutes")
        is_stopped = remaining and time.monotonic() > self._end
        if (pytest_status and not is_stopped) or self._session.testsfailed:
            return FAILED
        return INCOMPLETE if self.missing or remaining else PASSED

    def pytest_make_collect_report(self, collector: Any) -> Iterator[None]:
        """Skip files whose packages are missing."""
        report = (yield).get_result()  # type: ignore[attr-defined]
        missing = re.search(r"No module named '(\w+)", str(report.longrepr))
        if report.outcome == "failed" and missing:
            self.missing.add(missing[1])
            report.outcome = "skipped"
            report.longrepr = (str(collector.path), 0, f"needs {missing[1]}")

    def pytest_runtest_logfinish(self) -> None:
        """Count a test, and stop if the time is over."""
        self.finished += 1
        if time.monotonic() > self._end and self.finished < self._session.testscollected:
            self._session.shouldstop = "the time is over"

    def pytest_sessionstart(self, session: Any) -> None:
        """Keep the session, which can be stopped."""
        self._session = session


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--minutes", type=float, default=7, help="for all of it (default: %(default)s)")
    add("--dry", action="store_true", help="on the stand-in for a GPU: whether this script works")
    add("-k", dest="chosen", default=CHOSEN, help="which tests, as for pytest")
    add("--trials", nargs="+", help=argparse.SUPPRESS)  # how this script starts itself
    add("--steps", help=argparse.SUPPRESS)
    return parser.parse_args()


def compare_steps(name: str) -> bool:
    """Train a small model on the GPU and on the CPU; print and return whether the losses agree."""
    import numpy as np

    from mpidl.backend.cupy_ops import CupyOps
    from mpidl.backend.numpy_ops import NumpyOps
    from scripts.bench.gpu.steps import SMALL, Session, build, run_epoch

    example, gpu = SMALL[name], CupyOps()
    example = replace(example, **STABLE.get(name, {}))

    def train(ops: Any, dtype: Any) -> Any:
        session = Session(example, build(example, ops, dtype))
        return np.array(
            run_epoch(session, example.batch, 6, 1) + run_epoch(session, example.batch, 2, 1)
        )

    expected, agrees = train(NumpyOps(), np.float32), True
    for dtype, tolerance in (np.dtype(np.float32), 2e-3), (gpu.half_types[-1], 5e-2):
        error = float(np.abs(train(gpu, dtype) / expected - 1).max())
        state = "ok" if error <= tolerance else "problem"
        print(f"{state:8} steps of {name}, {dtype}: losses differ by {error:.1e}", flush=True)
        agrees &= state == "ok"
    return agrees


def try_steps(end: float) -> int:
    """Compare whole steps, each model in its own process, because a GPU fault ends a process."""
    from scripts.bench.gpu.steps import SMALL

    dry = ["--dry"] if "--dry" in sys.argv else []
    statuses = []
    for name in SMALL:
        command = [sys.executable, __file__, *dry, "--steps", name]
        try:
            done = subprocess.run(command, timeout=max(end - time.monotonic(), 0), check=False)
        except subprocess.TimeoutExpired:
            print(f"incomplete: the steps of {name} did not end in time; raise --minutes")
            statuses.append(INCOMPLETE)
            continue
        if done.returncode:
            print(f"problem  steps of {name}: exit status {done.returncode}", flush=True)
        statuses.append(FAILED if done.returncode else PASSED)
    return worst(statuses)


def worst(statuses: list[int]) -> int:
    """Combine exit statuses; a failure outranks an incomplete part."""
    return FAILED if FAILED in statuses else max(statuses)


def try_all() -> bool:
    """Print what trials find; whether all is well."""
    from mpidl.backend.cuda.checks import prove
    from mpidl.cluster.doctor.gpu import examine_gpus

    dry = ["--dry"] if "--dry" in sys.argv else []
    prove.COMMAND = (sys.executable, __file__, *dry, "--trials")
    findings = examine_gpus()
    for finding in findings:
        print(f"{finding.state:8} {finding.name}: {finding.value}", flush=True)
    return all(finding.state != "problem" for finding in findings)


def run_tests(chosen: str, end: float) -> int:
    """Run the unit tests that can run here, and return the exit status."""
    missing = [name for name in ("pytest", "hypothesis") if not has(name)]
    if missing:
        print(f"incomplete: the unit tests need {' and '.join(missing)}")
        return INCOMPLETE
    import pytest

    pytest.hookimpl(hookwrapper=True)(BareMachine.pytest_make_collect_report)
    os.environ["MPIDL_TEST_BARE"] = "1"  # see tests/conftest.py
    folders = [str(ROOT / "tests" / "unit" / name) for name in FOLDERS.split()]
    plain = [] if has("pytest_timeout") else ["-o", "timeout="]
    options = ["-q", "-W", "ignore", "--tb=short", "--rootdir", str(ROOT), *plain, "-k", chosen]
    options += ["--all", "--workers=0"]
    plugin = BareMachine(end)
    return plugin.judge(pytest.main([*options, *folders], plugins=[plugin]))


def main() -> int:
    args = parse()
    end = time.monotonic() + 60 * args.minutes
    replaced = prepare()
    if args.dry:
        from tests.gpu.mock_cupy import fake_cupy

        fake_cupy.install()
    if args.trials:
        from mpidl.backend.cuda.checks import trials

        trials.LARGE = 1 if args.dry else trials.LARGE
        return trials.run(int(args.trials[0]), frozenset(args.trials[1:]))
    if args.steps:
        return PASSED if compare_steps(args.steps) else FAILED
    if replaced:
        print(f"without {', '.join(replaced)}: plain replacements")
    from mpidl.backend.select import find_problem

    problem = find_problem()
    if problem is not None:
        sys.exit(f"no GPU to test: {problem.what}; {problem.remedy}")
    if not args.dry:
        os.environ["MPIDL_TEST_GPU"] = "1"
    statuses = [try_steps(end), PASSED if try_all() else FAILED, run_tests(args.chosen, end)]
    status = worst(statuses)
    print(("passed", "FAILED", "INCOMPLETE")[status])
    return status


if __name__ == "__main__":
    sys.exit(main())
