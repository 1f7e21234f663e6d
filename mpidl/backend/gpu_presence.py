"""Detects the GPUs of a job without CuPy, which may be missing or broken."""

from __future__ import annotations

import os
from pathlib import Path

from mpidl.environment import JOB_ID_VARIABLES

DEVICES = Path("/dev")
# Lists of GPU ids in which schedulers report an allocation
_ID_VARIABLES = ("SLURM_JOB_GPUS", "SLURM_STEP_GPUS")
_NO_DEVICES = ("", "-1", "NoDevFiles")  # values of CUDA_VISIBLE_DEVICES


def has_allocated_gpus() -> bool:
    """Return whether the scheduler has allocated GPUs to this job on this node."""
    if os.environ.get("SLURM_GPUS_ON_NODE", "0") not in ("", "0"):
        return True
    if any(map(os.environ.get, _ID_VARIABLES)):
        return True
    in_job = any(map(os.environ.get, JOB_ID_VARIABLES))
    return in_job and os.environ.get("CUDA_VISIBLE_DEVICES", "") not in _NO_DEVICES


def has_gpus() -> bool:
    """Return whether this process was allocated GPUs, or may use an NVIDIA GPU of its node."""
    if has_allocated_gpus():
        return True
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is not None:
        return visible not in _NO_DEVICES
    # Device cgroups, with which schedulers hide the GPUs of other jobs, also apply to access(2).
    return any(os.access(path, os.R_OK | os.W_OK) for path in DEVICES.glob("nvidia[0-9]*"))
