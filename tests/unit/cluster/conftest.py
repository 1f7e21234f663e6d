"""One real SLURM for all tests that need it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.helpers import environment
from tests.paths import ROOT

CLUSTER = ROOT / "scripts" / "slurm" / "local_cluster.sh"


@pytest.fixture(scope="session")
def slurm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The environment of a client of a SLURM that was started for these tests."""
    missing = [name for name in ("slurmctld", "slurmd", "munged") if not shutil.which(name)]
    if missing or os.geteuid() != 0:
        pytest.skip(f"a real SLURM needs root and slurm-wlm, munge (missing: {missing or 'root'})")
    folder = tmp_path_factory.mktemp("slurm")
    subprocess.run([str(CLUSTER), "start", str(folder)], check=True, timeout=60)
    try:
        venv = Path(sys.executable).parent.parent
        yield environment(SLURM_CONF=str(folder / "slurm.conf"), MPIDL_VENV=str(venv))
    finally:
        subprocess.run([str(CLUSTER), "stop", str(folder)], check=True, timeout=60)
