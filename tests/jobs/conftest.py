"""A small data set and a small run."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.jobs.helpers import POOLS, environment
from tests.jobs.pool import WARM_SCRIPTS
from tests.suite.warm.control import find_servers
from tests.suite.warm.stub import SERVERS
from tests.support.jobs.small_run import run_folder  # noqa: F401


@pytest.fixture(scope="session", autouse=True)
def pools() -> Iterator[None]:
    """At the end of the tests all ranks that stayed for them leave MPI in order."""
    yield
    POOLS.close()


@pytest.fixture
def warm_scripts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each `python FILE.py` of this test continue in a fork that has PyTorch loaded."""
    if folder := find_servers(request.config).get(SERVERS):
        monkeypatch.setenv(WARM_SCRIPTS, folder)
        monkeypatch.setenv("PYTHONPATH", environment()["PYTHONPATH"])
