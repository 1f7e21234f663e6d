"""A mock scheduler that records its calls."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from mpidl.cli.main import main

SINFO = (
    "gpu|1:00:00|2|8|1000|gpu:2|up\ncpu*|2:00:00|4|16|1000|(null)|up\n"
    "mixed|1:00:00|9|8|1000|(null)|up\nmixed|1:00:00|2|16|1000|gpu:4|up\n"
)
TOOLS = {
    "sbatch": 'echo "$@" >>calls; [ ! -e refuse ] || { echo "bad-account" >&2; exit 1; }\n'
    "echo $((100 + $(wc -l <calls)))",
    "sinfo": f"printf '{SINFO}'",
    "sacct": "cat states 2>/dev/null",
    "squeue": "",
    "scontrol": "",
    "srun": "",
}


@pytest.fixture
def folder(run_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A run, in the working directory."""
    for name, text in TOOLS.items():
        (run_folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (run_folder / name).chmod(0o755)
    monkeypatch.chdir(run_folder)
    monkeypatch.setenv("PATH", f"{run_folder}:{os.environ['PATH']}")
    monkeypatch.setenv("MPIDL_JOBS", str(run_folder / "jobs"))
    monkeypatch.setenv("MPIDL_CLUSTER", str(run_folder / "cluster.toml"))
    return run_folder


def calls(folder: Path) -> list[str]:
    path = folder / "calls"
    return path.read_text().splitlines() if path.exists() else []


def listed(capsys: pytest.CaptureFixture[str]) -> list[dict[str, object]]:
    capsys.readouterr()
    assert main(["jobs", "--json"]) == 0
    found: list[dict[str, object]] = json.loads(capsys.readouterr().out)["jobs"]
    return found
