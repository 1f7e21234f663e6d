"""A sample of the failure points of sweep.py."""

from __future__ import annotations

import shutil

import pytest

from tests.jobs.outages.injector import call_with_injector
from tests.jobs.outages.sweep import start

pytestmark = [
    pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler"),
    pytest.mark.slow,
]


def test_no_failed_read_looks_like_damage():
    assert call_with_injector("reads", "fail_each_read()") == 0


def test_jobs_outlast_failed_file_calls():
    pytest.importorskip("torch")
    pytest.importorskip("tensorboardX")
    assert start(0, 12) == 0
