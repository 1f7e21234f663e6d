"""Base class and registry of encrypted communicators.

An encrypted communicator is deliberately not an MPI communicator, so nothing can be sent except
through its methods. `mpidl.security.channel.comm` implements it. Code that needs a plain MPI
communicator must call `unencrypted_comm`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mpidl.base.registry import Registry
from mpidl.comm import mpi
from mpidl.errors import SecurityError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

CHANNELS: Registry[Any] = Registry(
    "channel",
    "security.channel",
    {"tls-like": "mpidl.security.channel.encrypted_ranks:EncryptedRanks"},
)


class Protected:
    """Base class of communicators that encrypt messages.

    Attributes:
        shares_memory: Whether ranks on one node may use shared memory.
    """

    shares_memory: bool = False

    def start_plain_barrier(self) -> MPITypes.Request:
        """Start a barrier that is not authenticated."""
        raise NotImplementedError

    def plain_handle(self) -> int:
        """Return the C handle of the underlying communicator, which must only be probed."""
        raise NotImplementedError


def is_protected(comm: Any) -> bool:
    return isinstance(comm, Protected)


def unencrypted_comm(comm: Any, what: str, remedy: str) -> MPITypes.Intracomm:
    """Return `comm` for an MPI operation that cannot be encrypted; raise if `comm` is encrypted.

    Args:
        what: Name of the operation, for the error message.
        remedy: Remedy for the error message.

    Raises:
        SecurityError: `comm` is an encrypted communicator.
    """
    if is_protected(comm):
        raise SecurityError(
            f"{what} would send unencrypted messages, but this job encrypts all messages between "
            "its ranks",
            setting="security.channel",
            remedy=remedy,
        )
    plain: MPITypes.Intracomm = comm
    return plain


def start_barrier(comm: MPITypes.Intracomm | Protected) -> MPITypes.Request:
    """Start a nonblocking barrier. It is never authenticated, so it must not guard any data."""
    if isinstance(comm, Protected):
        return comm.start_plain_barrier()
    return comm.Ibarrier()


def probe_handle(comm: MPITypes.Intracomm | Protected) -> int:
    """Return the C handle with which a kernel can call `MPI_Iprobe`."""
    if isinstance(comm, Protected):
        return comm.plain_handle()
    return comm.handle


def clone(comm: Any) -> Any:
    """Duplicate a plain or encrypted communicator. Collective."""
    return comm.Clone() if is_protected(comm) else mpi.load().Intracomm(comm).Clone()
