"""Seeded combinations of ordinary settings, judged by independent references (`judge.py`)."""

import pytest

pytest.register_assert_rewrite("tests.jobs.sweep.judge")
