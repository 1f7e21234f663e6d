"""A drop-in replacement for an MPI communicator that encrypts its messages.

It implements only the methods that mpidl needs; any other method raises, so nothing is sent
unencrypted by accident. Collectives are built from encrypted point-to-point messages, because MPI's
native collectives would send plaintext.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from mpidl.comm import mpi
from mpidl.comm.activity import Activity, recorded
from mpidl.comm.protected import Protected
from mpidl.errors import SecurityError
from mpidl.security.channel.messages import Messages, Raw, Requests, as_bytes
from mpidl.security.channel.session import Session

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

TAG = 1  # tag of the messages of collectives, which use a separate communicator
NAME = 8  # length of a communicator's id in bytes


class SecureComm(Protected):
    """A communicator with encrypted messages. Creating and freeing it is collective.

    Args:
        comm: The underlying MPI communicator, which this object takes ownership of.
        name: Id of this communicator within the job, identical on all its ranks.
        session: The keys for all ranks of the job.
        members: The job-wide rank of each rank in the communicator.

    Attributes:
        shares_memory: Whether ranks on the same node may use shared memory.
        activity: Records collectives for the watchdog.
        requests: The class that completes the requests of `Isend` and `Irecv`.
    """

    requests = Requests

    def __init__(
        self, comm: MPITypes.Intracomm, name: bytes, session: Session, members: list[int]
    ) -> None:
        self.shares_memory = session.scope == "nodes"
        self.activity: Activity | None = None
        self._comm = comm
        self._name = name
        self._session = session
        self._members = members
        self._children = 0  # number of communicators derived from this one
        self._groups: Counter[str] = Counter()  # calls of `Create_group`, by their members
        self._rank, self._size = comm.Get_rank(), comm.Get_size()
        messages = Messages(comm, self._derive_name(b"messages"), session, members)
        self._control = Messages(comm.Clone(), self._derive_name(b"control"), session, members)
        self.Isend, self.Irecv = messages.Isend, messages.Irecv
        self.Send, self.Recv, self.Sendrecv = messages.Send, messages.Recv, messages.Sendrecv
        self.Probe, self.Iprobe = messages.Probe, messages.Iprobe

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise SecurityError(
            f"there is no encrypted {name}: the encrypted communicator does not implement this MPI "
            "method",
            setting="security.channel",
            remedy="use mpidl.collectives, or turn the encrypted channel off",
        )

    # --- properties ---
    def Get_rank(self) -> int:
        return self._rank

    def Get_size(self) -> int:
        return self._size

    rank = property(Get_rank)
    size = property(Get_size)

    def Get_group(self) -> MPITypes.Group:
        return self._comm.Get_group()

    def Get_attr(self, keyval: int) -> Any:
        return self._comm.Get_attr(keyval)

    def Set_attr(self, keyval: int, value: Any) -> None:
        self._comm.Set_attr(keyval, value)

    def Abort(self, status: int = 0) -> NoReturn:
        self._comm.Abort(status)
        raise SystemExit(status)

    # --- other communicators ---
    def Clone(self) -> SecureComm:
        """Duplicate the communicator. Collective."""
        with recorded(self, "Clone"):
            return self._wrap_child(self._comm.Clone(), b"clone", self._members)

    Dup = Clone

    def Split(self, color: int = 0, key: int = 0) -> Any:
        """Create one communicator for each color. Collective."""
        with recorded(self, "Split"):
            child: Any = self._comm.Split(color, key)
        return self._wrap_split(child, f"split {color}")

    def Split_type(self, split_type: int, key: int = 0) -> Any:
        """Split by node. Collective.

        Returns a plain MPI communicator if messages within the node need no encryption.
        """
        with recorded(self, "Split_type"):
            child: Any = self._comm.Split_type(split_type, key)
        if child == mpi.load().COMM_NULL:
            return self._wrap_split(child, "")
        places = self._parent_ranks(child)
        members = [self._members[place] for place in places]
        if not any(self._session.protects(member) for member in members):
            self._children += 1
            return child
        return self._wrap_split(child, f"node {places[0]}")

    def Create_group(self, group: MPITypes.Group, tag: int = 0) -> SecureComm:
        """Return a communicator for the ranks in `group`. Only those ranks must call it."""
        comm: Any = self._comm.Create_group(group, tag)
        members = [self._members[place] for place in self._parent_ranks(comm)]
        label = f"group {members}"
        self._groups[label] += 1  # `_children` counts calls that all ranks make
        name = self._derive_name(f"{label} {self._groups[label]}".encode())
        return SecureComm(comm, name, self._session, members)

    def _parent_ranks(self, comm: MPITypes.Comm) -> list[int]:
        """Translate the ranks of `comm` to ranks of this communicator."""
        ranks = list(range(comm.Get_size()))
        return list(mpi.load().Group.Translate_ranks(comm.Get_group(), ranks, self.Get_group()))

    def _wrap_split(self, child: MPITypes.Intracomm, label: str) -> Any:
        if child == mpi.load().COMM_NULL:
            self._children += 1
            return child
        return self._wrap_child(
            child, label.encode(), [self._members[p] for p in self._parent_ranks(child)]
        )

    def _wrap_child(self, comm: MPITypes.Intracomm, label: bytes, members: list[int]) -> SecureComm:
        self._children += 1
        name = self._derive_name(b"%d " % self._children + label)
        return SecureComm(comm, name, self._session, members)

    def _derive_name(self, label: bytes) -> bytes:
        return hashlib.sha256(self._name + b" " + label).digest()[:NAME]

    def Free(self) -> None:
        """Free the communicator. Collective."""
        self._control.comm.Free()
        self._comm.Free()

    def start_plain_barrier(self) -> MPITypes.Request:
        return self._comm.Ibarrier()

    def plain_handle(self) -> int:
        return int(self._comm.handle)

    # --- collectives ---
    def Barrier(self) -> None:
        """Wait for all ranks, with the dissemination algorithm (Hensgen et al., 1988)."""
        token, distance = np.zeros(1, np.uint8), 1
        with recorded(self, "Barrier"):
            while distance < self._size:
                self._shift(token, token.copy(), distance)
                distance *= 2

    def Bcast(self, buffer: Any, root: int = 0) -> None:
        """Broadcast the root's buffer along a binomial tree."""
        raw, place = as_bytes(buffer), (self._rank - root) % self._size
        with recorded(self, "Bcast"):
            distance = 1 << (self._size - 1).bit_length()
            while distance > 1:
                distance //= 2
                other = (self._rank + distance) % self._size
                if place % (2 * distance) == 0 and place + distance < self._size:
                    self._control.Send(raw, other, TAG)
                elif place % (2 * distance) == distance:
                    self._control.Recv(raw, (self._rank - distance) % self._size, TAG)

    def Allgather(self, send: Any, receive: Any) -> None:
        """Gather equally sized buffers from all ranks, in rank order, on every rank."""
        local, whole = as_bytes(send), as_bytes(receive)
        with recorded(self, "Allgather"):
            self._gather(local, whole, [local.size] * self._size)

    def Allgatherv(self, send: Any, receive: Any) -> None:
        """Gather buffers of varying size; `receive` is [array, element count per rank]."""
        target, counts = receive
        item = target.dtype.itemsize
        with recorded(self, "Allgatherv"):
            local, whole = as_bytes(send), as_bytes(target)
            self._gather(local, whole, [count * item for count in counts])

    def Allreduce(self, send: Any, receive: Any, op: Any = None) -> None:
        """Reduce small arrays: every rank gathers all inputs and reduces them in rank order."""
        MPI = mpi.load()
        known = (MPI.SUM, np.add), (MPI.MIN, np.minimum), (MPI.MAX, np.maximum)
        function = next((function for kind, function in known if kind == (op or MPI.SUM)), None)
        if function is None:
            raise SecurityError(
                "there is no encrypted Allreduce for this reduction operation",
                setting="security.channel",
                remedy="use SUM, MIN or MAX, or mpidl.collectives",
            )
        local = receive if send is MPI.IN_PLACE else send
        everyone = np.empty((self._size, *local.shape), local.dtype)
        with recorded(self, "Allreduce"):
            self._gather(as_bytes(local), as_bytes(everyone), [local.nbytes] * self._size)
        receive[...] = function.reduce(everyone)

    def _gather(self, local: Raw, whole: Raw, counts: list[int]) -> None:
        """All-gather blocks of known sizes in log2 P rounds (Bruck et al., 1997)."""
        rank, size = self._rank, self._size
        blocks = [local]  # blocks of this rank and of those that follow it
        while len(blocks) < size:
            distance = len(blocks)
            count = min(distance, size - distance)
            lengths = [counts[(rank + distance + index) % size] for index in range(count)]
            incoming = np.empty(sum(lengths), np.uint8)
            self._shift(np.concatenate(blocks[:count]), incoming, size - distance)
            ends = np.cumsum(lengths)
            blocks += [incoming[end - n : end] for end, n in zip(ends, lengths, strict=True)]
        starts = np.concatenate(([0], np.cumsum(counts)))
        for index, block in enumerate(blocks):
            place = (rank + index) % size
            whole[starts[place] : starts[place + 1]] = block

    def _shift(self, outgoing: Raw, incoming: Raw, distance: int) -> None:
        """Send to rank + `distance` and receive from rank - `distance`."""
        dest, source = (self._rank + distance) % self._size, (self._rank - distance) % self._size
        self._control.Sendrecv(outgoing, dest, TAG, incoming, source, TAG)
