"""Prepares a communicator for calls between some of its ranks, such as `send` and `recv`.

Their messages need a private clone, and cloning is collective. `init` therefore reserves one, from
which each rank builds its `Group` alone. Shared memory and GPUs are left to the first collective,
since a program may choose its GPUs after `init`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, cast
from weakref import WeakSet

from mpidl.comm import mpi, objects
from mpidl.comm.activity import Activity
from mpidl.comm.nodes import tcp
from mpidl.comm.protected import Protected, clone

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

MAX_RESERVATIONS = 128  # MPICH has about 2,000 communicators, and a loop may call `init`
_reservations: WeakSet[Reservation] = WeakSet()


@dataclass(eq=False)
class Reservation:
    """The collective part of a group's set-up. `Group` describes the other attributes.

    Attributes:
        placeholder: Has the group's key, and shows the watchdog that this rank has made no call.
        is_taken: Whether a group owns the communicators.
    """

    comm: MPITypes.Intracomm
    node_comm: MPITypes.Comm
    nodes: tuple[int, ...]
    piece: int
    placeholder: Activity
    is_taken: bool = False

    def take(self) -> None:
        """Leave the communicator to the caller."""
        self.is_taken = True
        self.placeholder.key = ()  # the group continues under its key
        self.placeholder.forget()

    def free(self) -> None:
        """Free the communicator unless a group owns it. Collective."""
        if not (self.is_taken or mpi.is_finalized):
            self.take()
            self.node_comm.Free()
            self.comm.Free()


@cache
def _keyval() -> int:
    return int(mpi.load().Comm.Create_keyval(delete_fn=lambda comm, key, value: value.free()))


def _has_attributes(comm: object) -> bool:
    return isinstance(comm, (mpi.load().Intracomm, Protected))


def find_reservation(comm: MPITypes.Comm) -> Reservation | None:
    """Return the reservation of a communicator, if it has one."""
    if not (_reservations and _has_attributes(comm)):
        return None
    return cast("Reservation | None", comm.Get_attr(_keyval()))


def number_nodes(names: Sequence[int]) -> tuple[int, ...]:
    """Return the node of each rank, numbered in the order of their first ranks."""
    order = {name: index for index, name in enumerate(dict.fromkeys(names))}
    return tuple(order[name] for name in names)


def reserve_group(
    comm: MPITypes.Comm, private: MPITypes.Intracomm, node: int, parent: Reservation | None = None
) -> None:
    """Give `comm` a reservation, which is freed with it. Collective.

    Args:
        private: A communicator of the same ranks that carries none of the program's messages.
        node: Identifies this rank's node.
        parent: The reservation of a superset of the ranks, which has already probed the network.
    """
    if comm.Get_size() == 1 or not _has_attributes(comm) or find_reservation(comm):
        return
    placeholder = Activity(comm, "world")
    local = node, placeholder.key[-1], len(_reservations)
    ranks = objects.allgather(private, local, tuple[int, int, int])
    names, numbers, counts = zip(*ranks, strict=True)
    if max(counts) >= MAX_RESERVATIONS:
        return
    placeholder.key = *placeholder.key[:-1], numbers[0]
    nodes = number_nodes(names)
    cloned = clone(comm)
    placeholder.comms.append(cloned)
    piece = parent.piece if parent and any(nodes) else tcp.choose_piece(private, nodes)
    node_comm = cloned.Split_type(mpi.load().COMM_TYPE_SHARED, cloned.Get_rank())
    reservation = Reservation(cloned, node_comm, nodes, piece, placeholder)
    _reservations.add(reservation)
    comm.Set_attr(_keyval(), reservation)
