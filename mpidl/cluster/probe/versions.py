"""Detects library versions with known defects."""

from __future__ import annotations

import ctypes
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from mpidl.cluster.schedulers.base import answer
from mpidl.comm import mpi
from mpidl.doctor.finding import Finding
from mpidl.doctor.probe import mapped_libraries
from mpidl.errors import PlatformError

Version = tuple[int, ...]


@dataclass(frozen=True)
class Defect:
    """A known defect in a range of library versions.

    Attributes:
        library: Library name, as returned by `find_libraries`.
        fixed: First version that fixes the defect.
        advice: Workaround if the library cannot be upgraded.
        beside: Another library that must be present for the defect to occur; empty if none.
    """

    library: str
    first: Version
    fixed: Version
    what: str
    advice: str
    source: str
    beside: str = ""


_IO = "parallel writes of HDF5 files can corrupt them"
_ROMIO = "export OMPI_MCA_io=^ompio in cluster.setup"
_IO_SOURCE = "github.com/open-mpi/ompi/issues/6285"
DEFECTS = (
    Defect("Open MPI", (2,), (3, 0, 4), _IO, _ROMIO, _IO_SOURCE),
    Defect("Open MPI", (3, 1), (3, 1, 4), _IO, _ROMIO, _IO_SOURCE),
    Defect("Open MPI", (4, 0), (4, 0, 1), _IO, _ROMIO, _IO_SOURCE),
    Defect(
        "Open MPI",
        (4, 1),
        (4, 1, 5),
        "one-sided messages can arrive damaged (osc/rdma)",
        "do not use the strategies hogwild and parameter_server",
        "release notes of Open MPI 4.1.5",
    ),
    Defect(
        "Open MPI",
        (5, 0, 5),
        (5, 0, 6),
        "tests of parallel HDF5 fail with it",
        'set data.driver = "posix"',
        "github.com/HDFGroup/hdf5/pull/5151",
    ),
    Defect(
        "UCX",
        (1, 8),
        (1, 9),
        "messages can arrive damaged where TCP and shared memory are both used",
        "export OMPI_MCA_pml=ob1 in cluster.setup",
        "known issues in the README of UCX",
    ),
    Defect(
        "mpi4py",
        (4, 0),
        (4, 0, 3),
        "messages from GPU memory free it twice",
        "export MPIDL_BACKEND=numpy in cluster.setup",
        "release notes of mpi4py 4.0.3, github.com/mpi4py/mpi4py/issues/609",
        beside="NVIDIA driver",
    ),
    Defect(
        "NVIDIA driver",
        (0,),
        (525, 60, 13),
        "it is too old for CUDA 12, so that ranks compute on the CPU",
        "ask the site for nodes with a newer one",
        "release notes of CUDA 12, table 2",
    ),
)


def find_libraries() -> tuple[str, ...]:
    """Return the loaded libraries and their versions, such as "HDF5 1.14.5". Requires MPI."""
    import h5py
    import mpi4py

    name, version = mpi.load().get_vendor()
    libraries = [
        f"{name} {'.'.join(map(str, version))}",
        f"mpi4py {mpi4py.__version__}",
        f"h5py {h5py.version.version}",
        f"HDF5 {h5py.version.hdf5_version}",
        *(f"UCX {version}" for version in _ucx()),
        *(f"NVIDIA driver {version}" for version in _drivers()),
    ]
    return tuple(libraries)


def _ucx() -> Iterator[str]:
    """Yield the UCX version if MPI has loaded UCX."""
    for path in mapped_libraries(r"/libucp[.-]")[:1]:
        numbers = [ctypes.c_uint() for _ in range(3)]
        with suppress(OSError, AttributeError):
            ctypes.CDLL(path).ucp_get_version(*map(ctypes.byref, numbers))
            yield ".".join(str(number.value) for number in numbers)


def _drivers() -> list[str]:
    """Return a list with the NVIDIA driver version, or [] if there is no driver."""
    if shutil.which("nvidia-smi") is None:
        return []
    with suppress(PlatformError):
        query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
        return re.findall(r"^\d[\d.]+$", answer(query).stdout, re.MULTILINE)[:1]
    return []


def check_versions(libraries: Iterable[str]) -> list[Finding]:
    """Return a finding that lists `libraries`, and one for each known defect.

    Args:
        libraries: Names and versions, such as "Open MPI 4.1.4".
    """
    names = list(dict.fromkeys(libraries))
    known = {name.rpartition(" ")[0] for name in names}
    findings = [Finding("libraries of jobs", ", ".join(names))]
    for name in names:
        library, _, text = name.rpartition(" ")
        version = tuple(map(int, re.findall(r"\d+", text)))
        findings += [
            Finding(
                library,
                f"{text}: {defect.what} ({defect.source})",
                "problem",
                f"use version {'.'.join(map(str, defect.fixed))} or newer; else {defect.advice}",
            )
            for defect in DEFECTS
            if defect.library == library
            and defect.first <= version < defect.fixed
            and (not defect.beside or defect.beside in known)
        ]
    return findings
