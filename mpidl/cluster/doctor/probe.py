"""A program that initializes MPI, imports h5py, and prints their properties as JSON.

The probe is a separate process, so that `mpidl doctor` survives an MPI that crashes or hangs.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from mpidl.base.environment import outside_job
from mpidl.comm import mpi
from mpidl.comm.device import gpu_aware
from mpidl.comm.vendor import MpiVersion
from mpidl.errors import PlatformError

PROBE_SECONDS = 60
LIBMPI = r"/libmpi(ch)?\.so|/libmpi_(gnu|cray|nvidia|intel|amd|aocc)\w*\.so"
GTL = r"/libmpi_gtl_"
MARK = "PROBE"  # before the JSON: MPI libraries print to stdout too


def run_probe() -> dict[str, Any]:
    """Run this module in a child process.

    Returns:
        The child's result of `examine_process`, or {"error": reason} if it failed.
    """
    try:
        done = subprocess.run(
            [sys.executable, "-m", __name__],
            capture_output=True,
            text=True,
            timeout=PROBE_SECONDS,
            env=outside_job(),
            check=False,
        )
    except subprocess.TimeoutExpired:
        return {"error": f"initializing MPI did not finish within {PROBE_SECONDS} s"}
    line = next((line for line in done.stdout.splitlines() if line.startswith(MARK)), None)
    if line is None:
        lines = [line.strip() for line in done.stderr.splitlines() if line.strip()]
        causes = [line for line in lines if "GTL" in line] or lines[-1:]  # Cray MPICH aborts
        return {"error": causes[0] if causes else f"exit status {done.returncode}"}
    report: dict[str, Any] = json.loads(line.removeprefix(MARK))
    return report


def examine_process() -> dict[str, Any]:
    """Initialize MPI, import h5py, and describe both.

    Returns:
        A dict with these keys:

        - name, numbers, version: vendor, version numbers and version string of the MPI library
        - standard: the version of the MPI standard that it implements
        - thread: the provided thread support level
        - ft: whether a job can survive rank failures (ULFM)
        - gpu: whether MPI is GPU-aware
        - h5py: h5py version, HDF5 version and whether it is parallel; or h5py_error
        - libmpi: paths of the MPI libraries loaded in this process
        - gtl: paths of the loaded GPU transport layers of Cray MPICH
    """
    MPI = mpi.initialize()
    levels = {
        MPI.THREAD_SINGLE: "single",
        MPI.THREAD_FUNNELED: "funneled",
        MPI.THREAD_SERIALIZED: "serialized",
        MPI.THREAD_MULTIPLE: "multiple",
    }
    name, version = MPI.get_vendor()
    report: dict[str, Any] = {
        "name": name,
        "numbers": version,
        "version": " ".join(MPI.Get_library_version().split("\n")[0].strip("\0 ,").split()),
        "standard": MPI.Get_version(),
        "thread": levels[MPI.Query_thread()],
        "ft": MpiVersion(name, version).survives and _has_ulfm(MPI),
        "gpu": gpu_aware.claimed(),  # the same query as in training
    }
    try:
        import h5py

        parallel = bool(h5py.get_config().mpi)
        report["h5py"] = [h5py.version.version, h5py.version.hdf5_version, parallel]
    except ImportError as error:
        report["h5py_error"] = str(error)
    return report | {"libmpi": mapped_libraries(LIBMPI), "gtl": mapped_libraries(GTL)}


def mapped_libraries(pattern: str) -> list[str]:
    """Return the paths of the loaded libraries that match a regular expression."""
    try:
        lines = Path("/proc/self/maps").read_text().splitlines()
    except OSError:
        return []
    return sorted({line.split(maxsplit=5)[-1] for line in lines if re.search(pattern, line)})


def _has_ulfm(MPI: Any) -> bool:
    """Return whether the ULFM fault-tolerance functions work."""
    try:
        comm = MPI.COMM_SELF.Dup()
        comm.Is_revoked()
        comm.Free()
    except (NotImplementedError, AttributeError, MPI.Exception):
        return False
    return True


if __name__ == "__main__":
    try:
        print(MARK + json.dumps(examine_process()))
    except PlatformError as error:
        print(MARK + json.dumps({"error": " ".join(error.what.split())}))
