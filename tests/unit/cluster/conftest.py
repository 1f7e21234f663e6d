"""One real SLURM for all tests that need it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.helpers import environment
from tests.support.cluster.slurm import local_slurm


@pytest.fixture(scope="session")
def slurm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The environment of a client of a SLURM that was started for these tests."""
    with local_slurm(tmp_path_factory.mktemp("slurm")) as configuration:
        venv = Path(sys.executable).parent.parent
        yield environment(SLURM_CONF=str(configuration), MPIDL_VENV=str(venv))
