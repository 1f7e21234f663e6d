"""What all tests under mpirun share."""

import sys
from collections.abc import Iterator

import pytest

from tests.jobs.pool import drawing


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Print a failure at once: the ranks may now diverge, and the job abort before the summary."""
    if report.failed:
        print(f"\nFAILED {report.nodeid}\n{report.longreprtext}", file=sys.stderr, flush=True)


@pytest.fixture(autouse=True, scope="session")
def _without_curves() -> Iterator[None]:
    with drawing(curves=False):
        yield
