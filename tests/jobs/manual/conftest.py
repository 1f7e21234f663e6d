"""Fixtures for the tests of the manual."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.manual.pages import find_block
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
    """Write the dataset and the run.toml of the guide's chapter 7."""
    page = "docs/guide/data.md"
    terminal.save("make_data.py", find_block(page, "columns = 2"))
    terminal.run_pooled(find_block(page, "look plants.csv").text.partition("mpirun")[0])
