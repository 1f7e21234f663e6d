"""Submits jobs to the local SLURM, and follows them."""

from __future__ import annotations

import json
import subprocess
import time
from pathlib import Path
from typing import Any

from tests.support.cluster.slurm import wait_until_dequeued


def mpidl(env: dict[str, str], folder: Path, *args: str) -> dict[str, Any]:
    """Run a command on the login node; its JSON."""
    done = subprocess.run(
        ["mpidl", args[0], "--json", *args[1:]],
        env={**env, "MPIDL_JOBS": str(folder / "jobs"), "MPIDL_CLUSTER": str(folder / "c.toml")},
        cwd=folder, capture_output=True, text=True, check=False, timeout=200,
    )  # fmt: skip
    assert done.stdout, done.stderr
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


def follow(
    env: dict[str, str], folder: Path, job: str, is_long: bool = False
) -> list[dict[str, Any]]:
    """Wait for the end of all tasks; what `mpidl jobs` says then."""
    if not is_long:
        wait_until_dequeued(env, job)  # much cheaper than polling with `mpidl jobs`
    end = time.monotonic() + (1500 if is_long else 200)
    while time.monotonic() < end:
        found: list[dict[str, Any]] = mpidl(env, folder, "jobs", job)["jobs"]
        if all(one["state"]["phase"] not in ("waiting", "running") for one in found):
            return found
        time.sleep(5 if is_long else 1)
    raise AssertionError(f"job {job} did not end: {found}")
