"""A sample of the failure points of sweep.py."""

from __future__ import annotations

import shutil

import pytest

from tests.jobs.outages.sweep import start


def test_jobs_outlast_failed_file_calls():
    pytest.importorskip("torch")
    pytest.importorskip("tensorboardX")
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    assert start(0, 12) == 0
