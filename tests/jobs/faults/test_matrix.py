"""A sample of the fault matrix; `make test-faults` plays all of it, many times."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.jobs.faults.matrix import play
from tests.jobs.faults.rows import ROWS

pytestmark = pytest.mark.needs("cluster")

SAMPLE = (
    "kill -9, all-reduce, rank 1",
    "kill -9, reduce-scatter, rank 0",
    "kill -9, all-gather, rank 1",
    "disk full at a checkpoint",
)


@pytest.mark.slow
@pytest.mark.parametrize("name", SAMPLE)
def test_the_job_ends_in_time_is_explained_and_resumes(run_folder: Path, name: str) -> None:
    row = next(row for row in ROWS if row.name == name)
    assert play(row, run_folder).problems == ()
