"""Fixtures for the tests of the manual."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.manual.slurm import MockSlurm
from tests.jobs.manual.terminal import Terminal


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    session = Terminal(tmp_path)
    yield session
    session.close()


@pytest.fixture
def slurm(terminal: Terminal) -> Iterator[MockSlurm]:
    cluster = MockSlurm(terminal)
    yield cluster
    cluster.close()
