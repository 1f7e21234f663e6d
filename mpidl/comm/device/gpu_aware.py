"""Detects GPU-aware MPI by querying the library and running a self-test."""

from __future__ import annotations

import ctypes
import subprocess
import sys
from contextlib import suppress
from functools import cache
from typing import Any

from mpidl.base.environment import GPU_AWARE, outside_job
from mpidl.comm import mpi

PATIENCE = 60  # timeout of the self-test in seconds
CUDA = 0  # MPIX_GPU_SUPPORT_CUDA of MPICH and its derivatives
_BEGUN = "begun"
_TRIAL = f"""
import sys
from mpi4py import MPI
import cupy
comm = MPI.COMM_WORLD
print("{_BEGUN}", flush=True)
count = cupy.cuda.runtime.getDeviceCount()
cupy.cuda.Device((int(sys.argv[1]) + comm.rank) % count).use()
other = comm.size - 1 - comm.rank
for length in (1 << 10, 1 << 20):
    sent, received = (cupy.full(length, rank, "f4") for rank in (comm.rank, -1))
    cupy.cuda.get_current_stream().synchronize()
    comm.Sendrecv(sent, other, 1, received, other, 1)
    assert bool((received == other).all())
"""


def wanted() -> bool | None:
    """Return True if MPIDL_GPU_AWARE is 1, False if it is 0, and None otherwise."""
    return GPU_AWARE.value == "1" if GPU_AWARE.value in ("0", "1") else None


def claimed() -> bool:
    """Return whether the MPI library reports CUDA support.

    MPI must be initialized; otherwise MPICH terminates the process.
    """
    MPI = mpi.load()
    if "cuda" in (MPI.COMM_WORLD.Get_info().Get("mpi_memory_alloc_kinds") or ""):  # MPI 4.1
        return True
    # the symbols of libmpi are not global in a Python process: mpi4py's module finds them
    library = ctypes.CDLL(MPI.__file__)
    # MPICH first: it also exports Open MPI's function, which terminates the process in MPICH 3.4
    for ask in (_ask_mpich, _ask_open_mpi):
        with suppress(AttributeError):  # another library's function
            return bool(ask(library))
    return False


def _ask_open_mpi(library: Any) -> int:
    return int(library.MPIX_Query_cuda_support())


def _ask_mpich(library: Any) -> int:
    answer = ctypes.c_int(0)
    failed = library.MPIX_GPU_query_support(CUDA, ctypes.byref(answer))
    return 0 if failed else answer.value


@cache
def tried(device: int) -> bool:
    """Test GPU-aware MPI by sending a GPU array, and return whether it arrives intact.

    The test runs in subprocesses, because an MPI that wrongly reports CUDA support crashes (mpi4py
    issues 36, 58, 115). It uses two processes if a launcher is available, else one that sends to
    itself.

    Args:
        device: Index of this rank's GPU. The second process uses the next GPU.
    """
    trial = [sys.executable, "-c", _TRIAL, str(device)]
    pair = _run(["mpiexec", "-n", "2", *trial])
    done = pair if pair is not None and _BEGUN in pair.stdout else _run(trial)
    return done is not None and done.returncode == 0


def _run(command: list[str]) -> subprocess.CompletedProcess[str] | None:
    alone = outside_job("SLURM_")  # mpiexec would start its processes through SLURM
    try:
        return subprocess.run(
            command, env=alone, capture_output=True, text=True, timeout=PATIENCE, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
