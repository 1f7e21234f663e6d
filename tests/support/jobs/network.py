"""Two simulated hosts for jobs that cross a network."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.hosts import Hosts


@pytest.fixture(scope="module")
def two_hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """For training: each rank costs the start of a process."""
    with Hosts(tmp_path_factory.getbasetemp(), 2, mbit=200) as made:
        yield made
