"""A small data set and a small run."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.jobs.helpers import POOLS
from tests.support.jobs.small_run import run_folder  # noqa: F401


@pytest.fixture(scope="session", autouse=True)
def pools() -> Iterator[None]:
    """At the end of the tests all ranks that stayed for them leave MPI in order."""
    yield
    POOLS.close()
