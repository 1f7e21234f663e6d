"""Tests of mpidl on a real GPU: python scripts/test_gpu.py (make test-gpu)

First every kernel and way is tried on the GPU, as before a run (`mpidl doctor --gpu`). Then the
tests of the backend, layers, optimizers and models run on it, if pytest and hypothesis are
installed. It needs Python, NumPy and CuPy besides; no network, no MPI, and no installed mpidl.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
sys.path[:0] = [str(ROOT)]
from scripts.bench.gpu.bare import has, prepare  # noqa: E402

FOLDERS = "backend nn optim models compression train/step"
FOLDERS += " train/test_torch_step.py"
CHOSEN = "(cupy or gpu or cuda or 16_bit or mixed_precision or passes or device) and not prove"


class Lent:
    """Runs the tests that a bare machine can run, in limited time.

    Args:
        end: When to begin no other test, in the time of `time.monotonic`.
    """

    def __init__(self, end: float) -> None:
        self._end = end
        self._session: Any = None

    @property
    def failed(self) -> int:
        """How many tests have failed."""
        return int(self._session.testsfailed)

    def pytest_make_collect_report(self, collector: Any) -> Iterator[None]:
        """Leave out files whose packages are missing."""
        report = (yield).get_result()  # type: ignore[attr-defined]
        missing = re.search(r"No module named '[\w.]+'", str(report.longrepr))
        if report.outcome == "failed" and missing:
            report.outcome = "skipped"
            report.longrepr = (str(collector.path), 0, missing[0])

    def pytest_runtest_logfinish(self) -> None:
        """Look at the clock."""
        if time.monotonic() > self._end:
            self._session.shouldstop = "the time is over (--minutes): the rest has not run"

    def pytest_sessionstart(self, session: Any) -> None:
        """Keep what can be stopped."""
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
    return parser.parse_args()


def try_all() -> bool:
    """Print what trials find; whether all is well."""
    from mpidl.backend.cuda.checks import prove
    from mpidl.doctor.gpu import examine_gpus

    dry = ["--dry"] if "--dry" in sys.argv else []
    prove.COMMAND = (sys.executable, __file__, *dry, "--trials")
    findings = examine_gpus()
    for finding in findings:
        print(f"{finding.state:8} {finding.name}: {finding.value}", flush=True)
    return all(finding.state != "problem" for finding in findings)


def run_tests(chosen: str, end: float) -> bool:
    """Run the tests that can run here; whether none has failed."""
    missing = [name for name in ("pytest", "hypothesis") if not has(name)]
    if missing:
        print(f"the tests themselves need {' and '.join(missing)}: only trials have run")
        return True
    import pytest

    pytest.hookimpl(hookwrapper=True)(Lent.pytest_make_collect_report)
    os.environ["MPIDL_TEST_BARE"] = "1"  # see tests/conftest.py
    folders = [str(ROOT / "tests" / "unit" / name) for name in FOLDERS.split()]
    plain = [] if has("pytest_timeout") else ["-o", "timeout="]
    options = ["-q", "-W", "ignore", "--tb=short", "--rootdir", str(ROOT), *plain, "-k", chosen]
    lent = Lent(end)
    pytest.main([*options, *folders], plugins=[lent])
    return lent.failed == 0


def main() -> int:
    args = parse()
    end = time.monotonic() + 60 * args.minutes
    replaced = prepare()
    if args.dry:
        from tests.standin import fake_cupy

        fake_cupy.install()
    if args.trials:
        from mpidl.backend.cuda.checks import trials

        trials.LARGE = 1 if args.dry else trials.LARGE
        return trials.run(int(args.trials[0]), frozenset(args.trials[1:]))
    if replaced:
        print(f"without {', '.join(replaced)}: plain replacements")
    from mpidl.backend.select import find_problem

    problem = find_problem()
    if problem is not None:
        sys.exit(f"no GPU to test: {problem.what}; {problem.remedy}")
    if not args.dry:
        os.environ["MPIDL_TEST_GPU"] = "1"
    sound = try_all()
    return int(not run_tests(args.chosen, end) or not sound)


if __name__ == "__main__":
    sys.exit(main())
