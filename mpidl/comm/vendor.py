"""Identifies the MPI implementation and checks whether mpidl is tested with it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

# The oldest and the newest releases that tests/jobs/exchange/test_mpis.py covers
TESTED = {
    "Open MPI": ((4, 1), (5, 0)),
    "MPICH": ((3, 4), (5, 0)),
    "Intel MPI": ((2021, 10), (2021, 19)),
}
# Ranks crash in MPI_Sendrecv with MPI_PROC_NULL, which the tree algorithms use
CRASHING = {"Intel MPI": ((2021, 6),)}
STANDARD = 3, 0  # the oldest version of the MPI standard that has what mpidl calls
SURVIVES = 5  # the first Open MPI whose mpirun has --with-ft
# What `mpirun --version` prints; Hydra is also the launcher of MVAPICH
_LAUNCHERS = {
    "Open MPI": r"\((?:Open MPI|OpenRTE)\) (\d+(?:\.\d+)*)",
    "Intel MPI": r"Intel\(R\) MPI Library.*?Version (\d+(?:\.\d+)*)",
    "MPICH": r"HYDRA build details:\s*Version:\s*(\d+(?:\.\d+)*)",
    "HPE PALS": r"mpiexec version (\d+(?:\.\d+)*)",
}


@dataclass(frozen=True)
class MpiVersion:
    """The name and version of an MPI library or of its launcher (mpirun).

    Attributes:
        name: Name as mpi4py writes it: "Open MPI", "MPICH" or "Intel MPI".
        version: Version numbers, most significant first.
    """

    name: str
    version: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.name} {'.'.join(map(str, self.version))}"

    @property
    def is_tested(self) -> bool:
        """Whether the version is within the range that mpidl is tested with."""
        oldest, newest = TESTED.get(self.name, ((1,), (0,)))
        return oldest <= self.version[:2] <= newest

    @property
    def crashes(self) -> bool:
        """Whether ranks are known to crash with this release."""
        return self.version[:2] in CRASHING.get(self.name, ())

    @property
    def survives(self) -> bool:
        """Whether its mpirun keeps the job running after a rank fails."""
        return self.name == "Open MPI" and self.version >= (SURVIVES,)

    def starts(self, library: MpiVersion) -> bool:
        """Return whether this launcher can start a job whose ranks use `library`.

        Open MPI uses the PMIx protocol; MPICH and its derivatives use PMI.
        """
        return (self.name == "Open MPI") == (library.name == "Open MPI")


def identify_library(name: str, version: Sequence[int], text: str) -> MpiVersion:
    """Return the name and version of an MPI library, telling Cray MPICH from plain MPICH.

    Args:
        name: Vendor name from `mpi4py.MPI.get_vendor`.
        version: Version numbers from the same function.
        text: Result of `MPI_Get_library_version`.
    """
    if match := re.search(r"CRAY MPICH version (\d+)\.(\d+)\.(\d+)", text):
        return MpiVersion("Cray MPICH", tuple(map(int, match.groups())))
    return MpiVersion(name, tuple(version))


def read_launcher(text: str) -> MpiVersion | None:
    """Parse the output of `mpirun --version`; return None if the MPI is unknown."""
    for name, pattern in _LAUNCHERS.items():
        if match := re.search(pattern, text):
            return MpiVersion(name, tuple(map(int, match[1].split("."))))
    return None


def list_tested() -> str:
    """Format the tested versions, such as "Open MPI 4.1 to 5.0, MPICH 3.4 to 5.0"."""
    return ", ".join(
        f"{name} {' to '.join('.'.join(map(str, version)) for version in span)}"
        for name, span in TESTED.items()
    )


def advise(library: MpiVersion | None, standard: Sequence[int] = STANDARD) -> str:
    """Return a one-line compatibility warning for an MPI library, or "" if there is none.

    Args:
        library: Name and version of the MPI; None for an unknown one.
        standard: The version of the MPI standard that the library implements.
    """
    if tuple(standard) < STANDARD:
        return (
            "mpidl needs MPI 3.0 for runs of several ranks; single commands without mpirun work: "
            f"load a newer MPI (tested: {list_tested()})"
        )
    if library is not None and library.crashes:
        return (
            f"known to crash in runs of several ranks: load a newer one (tested: {list_tested()})"
        )
    if library is not None and library.is_tested:
        return ""
    return (
        f"not tested with mpidl (tested: {list_tested()}); training needs no more than MPI 3.0, "
        "fault tolerance (fault.mode) needs Open MPI 5"
    )
