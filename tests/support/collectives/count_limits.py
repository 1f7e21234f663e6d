"""A communicator that rejects large counts."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.comm import mpi

MAX_COUNT, LENGTH = 70_000, 300_007
METHODS = (
    "Send",
    "Recv",
    "Isend",
    "Irecv",
    "Sendrecv",
    "Bcast",
    "Allreduce",
    "Allgather",
    "Gatherv",
    "Reduce",
)


def refusing(comm: Any) -> Any:
    """The same communicator, as an MPI library with very short integers would have it."""

    def limited(method: Any) -> Any:
        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            for buffer in args:
                if isinstance(buffer, np.ndarray | memoryview):
                    assert np.size(buffer) <= MAX_COUNT, f"{np.size(buffer)} elements in a message"
            return method(self, *args, **kwargs)

        return call

    base = mpi.load().Intracomm
    return type("Refusing", (base,), {name: limited(getattr(base, name)) for name in METHODS})(comm)
