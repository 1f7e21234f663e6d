"""Fixtures for the tests of the manual."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.manual.pages import TABLE_CHAPTER, find_block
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


@pytest.fixture
def plants(terminal):
    """Leave the folder as the guide's chapter 3 does, including its finished run."""
    terminal.save("make_data.py", find_block(TABLE_CHAPTER, "columns = 2"))
    terminal.run_pooled(find_block(TABLE_CHAPTER, "look plants.csv"))
    terminal.transcript = ""
