"""This process's place in the job and its CuPy GPU, for code that knows nothing of MPI."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass

from mpidl.environment import RANK_VARIABLES


@dataclass
class ProcessPlace:
    """The place of this process in the default communicator, which `mpidl.init` fills in.

    Attributes:
        rank: Its rank; None before `init`.
        local_rank: Its index among the communicator's ranks on its node.
        node_index: Its index among all the job's processes on its node.
        ops_gpu: The GPU that is current only because `create_ops` has switched to it.
    """

    rank: int | None = None
    local_rank: int = 0
    node_index: int = 0
    ops_gpu: int | None = None

    def find_rank(self) -> int:
        """Return `rank`. In an mpi4py program that has not called `init`, ask the launcher."""
        if self.rank is not None:
            return self.rank
        values = (os.environ.get(name, "") for name in RANK_VARIABLES)
        return int(next(filter(str.isdecimal, values), 0))


this_process = ProcessPlace()


def current_cupy_gpu() -> int:
    """Return this thread's current GPU, which is 0 unless the program or mpidl has selected one."""
    try:
        return int(sys.modules["cupy"].cuda.runtime.getDevice())
    except Exception:  # CuPy is not imported, or has no driver
        return 0
