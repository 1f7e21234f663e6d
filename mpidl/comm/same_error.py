"""Detects whether all ranks are failing with the same error, so that it is printed only once."""

from __future__ import annotations

import time
import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from mpidl.comm import mpi
from mpidl.comm.context import Context

TAG = 32_001  # MPI guarantees tags up to 32,767
TIMEOUT = 1.0  # seconds


def all_fail_with(message: str, context: Context) -> bool:
    """Return whether every rank calls this with the same message within `TIMEOUT`.

    Other ranks may be inside any collective, so only point-to-point messages are used. They may
    remain pending after a result of False: the caller must then abort the job.
    """
    MPI = mpi.load()
    world = MPI.COMM_WORLD
    if context.channel != "off" or context.size != world.Get_size():
        return False  # the checksum would not be encrypted; or some ranks are spares, or lost
    checksum = zlib.crc32(message.encode(errors="backslashreplace"))
    checksums = np.full((context.size, 1), checksum, np.uint32)
    try:
        if world.Get_rank():
            sent = world.Isend(checksums[0], 0, TAG)
            return _complete([sent, world.Irecv(checksums[1], 0, TAG)])
        others = range(1, context.size)
        if not _complete([world.Irecv(checksums[rank], rank, TAG) for rank in others]):
            return False
        is_same = bool((checksums == checksum).all())
        return is_same and _complete([world.Isend(checksums[0], rank, TAG) for rank in others])
    except MPI.Exception:
        return False


def _complete(requests: Sequence[Any]) -> bool:
    deadline = time.monotonic() + TIMEOUT
    while not mpi.load().Request.Testall(requests):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.001)
    return True
