"""Checks the error with which a job fails."""

from __future__ import annotations

from mpidl.errors import LOST
from tests.jobs.helpers import Job
from tests.support.raising import REMEDY


def expect(job: Job, *words: str) -> None:
    """One message with these words, no success, no hang."""
    assert job.status not in (0, LOST, 124, 137), job.err
    assert job.err.count("mpidl: error") == 1, job.err
    for word in (*words, REMEDY):
        assert word in job.err, f"{word!r} is missing in:\n{job.err}"
    assert "Traceback" not in job.err, job.err
