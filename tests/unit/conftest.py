"""Fixtures of all unit tests."""

import pytest

from tests.jobs.pool import drawing


@pytest.fixture(autouse=True, scope="module")
def _without_curves():
    """Skip training.png, which takes two thirds of the time of a small run."""
    with drawing(curves=False):
        yield


@pytest.fixture
def curves(monkeypatch):
    """Let the runs of this test draw training.png."""
    from mpidl.report.charts import plot_run

    monkeypatch.setattr("mpidl.train.observers.metrics.plot_run", plot_run)
