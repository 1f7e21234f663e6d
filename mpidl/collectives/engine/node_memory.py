"""Memory that all ranks of a node map: a file that has no name any more once all have it.

Not a window of MPI (`MPI.Win.Allocate_shared`): those work no longer once a rank is lost.
"""

from __future__ import annotations

import mmap
import os
import resource
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from mpidl.comm import objects
from mpidl.errors import CollectiveError, os_remedy

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

_SHARED = Path("/dev/shm")
FOLDER = _SHARED if _SHARED.is_dir() else Path(tempfile.gettempdir())


def has_room(nbytes: int) -> bool:
    """Whether this process may make such a file. Writing to memory that is not there kills it."""
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    free = shutil.disk_usage(FOLDER).free
    return nbytes <= (free if limit == resource.RLIM_INFINITY else min(free, limit))


def map_together(comm: MPITypes.Intracomm, nbytes: int) -> list[NDArray[np.uint8]]:
    """Zeroed memory of each rank, mapped by all. Collective among the ranks of a node.

    Args:
        comm: The ranks of the node.
        nbytes: Size of each rank's part in bytes.

    Returns:
        (nbytes,) of each rank, in rank order.

    Raises:
        CollectiveError: A rank cannot map it; on all ranks.
    """
    rank, size = comm.Get_rank(), comm.Get_size()
    path, problem = "", 0
    if rank == 0:
        descriptor, path = tempfile.mkstemp(prefix="mpidl-", dir=FOLDER)
        os.close(descriptor)
    try:
        path = objects.bcast(comm, path, str)
        memory = None
        try:
            memory = _map(path, size * nbytes)
        except OSError as error:
            problem = error.errno or 1
        worst = int(objects.largest(comm, problem))
    finally:
        if rank == 0:
            Path(path).unlink()
    if worst or memory is None:
        raise CollectiveError(
            f"the ranks of a node cannot share memory: {os.strerror(worst)}",
            file=FOLDER,
            remedy=os_remedy(worst),
            agreed=True,
        )
    return [memory[index * nbytes : (index + 1) * nbytes] for index in range(size)]


def _map(path: str, nbytes: int) -> NDArray[np.uint8]:
    """Map a file of this size; its pages are where they are first written."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.ftruncate(descriptor, nbytes)
        return np.frombuffer(mmap.mmap(descriptor, nbytes), np.uint8)
    finally:
        os.close(descriptor)
