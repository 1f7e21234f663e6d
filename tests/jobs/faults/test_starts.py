"""A sample of what starts.py does a thousand times."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.jobs.helpers import environment

pytestmark = pytest.mark.needs("cluster")


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give jobs a /dev/shm of their own")
def test_jobs_that_are_killed_leave_nothing_behind() -> None:
    command = [sys.executable, "-m", "tests.jobs.faults.starts", "--repeats=2"]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=200)
    assert done.returncode == 0 and done.stdout.count("1 jobs, 0 ") == 2, done.stdout
