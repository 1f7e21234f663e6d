"""What all tests under mpirun share."""

from collections.abc import Iterator

import pytest

from tests.jobs.pool import drawing


@pytest.fixture(autouse=True, scope="session")
def _without_curves() -> Iterator[None]:
    with drawing(curves=False):
        yield
