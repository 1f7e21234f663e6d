"""Point-to-point messages on one MPI communicator, encrypted for the peers that require it.

A long message is split into records of `RECORD` bytes, so that encryption, transfer and decryption
overlap. Records with the same source and tag keep their order, as MPI messages do. A record that
fails authentication aborts the whole job, because the other ranks cannot detect it.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm import mpi
from mpidl.errors import CollectiveError
from mpidl.security.channel.records import OVERHEAD

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

    from mpidl.security.channel.session import Session

RECORD = 1 << 22  # bytes; smaller ones cost more calls than they save cache misses
# A blocking send of up to this many bytes does not wait for the receiver. The ciphertext is a copy
# anyway, and its overhead would push a 4 KiB message past the eager limit of MPI libraries.
BUFFERED = 16 << 10
WINDOW = 4  # records of a blocking send that are in flight at once
Raw = NDArray[np.uint8]


def as_bytes(buffer: Any) -> Raw:
    """Return a uint8 view of an mpi4py buffer: an array, bytes, or [either, MPI.BYTE]."""
    if isinstance(buffer, (list, tuple)):
        buffer = buffer[0]
    if not isinstance(buffer, np.ndarray):
        return np.frombuffer(buffer, np.uint8)
    if not buffer.flags.c_contiguous:
        raise CollectiveError(
            "cannot send an array that is not contiguous", remedy="copy it: numpy.ascontiguousarray"
        )
    return buffer.reshape(-1).view(np.uint8)


class Requests:
    """Waits for or tests lists that mix encrypted and plain requests, like `MPI.Request` does."""

    @staticmethod
    def Waitall(requests: list[Any]) -> None:
        wait_some = mpi.load().Request.Waitsome
        pending = [(item, part) for item in requests for part in getattr(item, "parts", [item])]
        while pending:
            ready = wait_some([part for _, part in pending])
            if ready is None:  # none of them is active
                return
            for index in ready:
                owner, part = pending[index]
                if owner is not part:
                    owner.done(part)
            pending = [item for index, item in enumerate(pending) if index not in set(ready)]

    @staticmethod
    def Testall(requests: list[Any]) -> bool:
        complete = True
        for request in requests:
            if not isinstance(request, SealedRequest):
                complete = bool(request.Test()) and complete
                continue
            for part in list(request.parts):
                if part.Test():
                    request.done(part)
            complete = complete and not request.parts
        return complete


class SealedRequest:
    """A nonblocking send or receive of an encrypted message.

    Attributes:
        parts: The incomplete MPI requests, one for each encrypted chunk (record) of the message.
    """

    def __init__(self, messages: Messages, memory: Raw) -> None:
        self.parts: list[Any] = []
        self._messages = messages
        self._memory = memory
        self._opens: dict[int, Any] = {}  # id of a request -> argument of `opening`

    def add(self, part: Any, opens: Any = None) -> None:
        """Add the MPI request for one chunk. For a receive, `opens` has the arguments to decrypt
        it.
        """
        self.parts.append(part)
        if opens is not None:
            self._opens[id(part)] = opens

    def done(self, part: Any) -> None:
        """Mark a chunk as transferred and decrypt it if it was received. Free the buffer at the
        end.
        """
        opens = self._opens.pop(id(part), None)
        self.parts = [other for other in self.parts if other is not part]
        if opens is not None:
            self._messages.opening(opens)
        if not self.parts:
            self._messages.session.pool.give(self._memory)

    def Wait(self) -> None:
        Requests.Waitall([self])

    def Test(self) -> bool:
        return Requests.Testall([self])


class Messages:
    """Encrypted point-to-point messages among the ranks of a communicator.

    Only one thread at a time may use a communicator, because its sequence numbers have no lock.
    `Session` locks the state that communicators share (keys, nonces and the memory pool).

    Args:
        comm: An MPI communicator reserved for this object.
        name: 8-byte id of the communicator within the job, identical on all its ranks.
        session: The keys for all ranks of the job.
        members: The job-wide rank of each rank in the communicator.
    """

    def __init__(
        self, comm: MPITypes.Intracomm, name: bytes, session: Session, members: list[int]
    ) -> None:
        self.comm = comm
        self.name = name
        self.session = session
        self.members = members
        MPI = mpi.load()
        self._nobody, self._anybody, self._any_tag = MPI.PROC_NULL, MPI.ANY_SOURCE, MPI.ANY_TAG
        self._byte = MPI.BYTE
        self._sealed = [session.protects(member) for member in members]
        self._sent: defaultdict[tuple[int, int], int] = defaultdict(int)
        self._received: defaultdict[tuple[int, int], int] = defaultdict(int)
        # Messages whose first record a probe has consumed: (source, tag) -> length, first record
        self._probed: dict[tuple[int, int], tuple[int, Raw]] = {}

    # --- sending ---
    def Isend(self, buffer: Any, dest: int, tag: int = 0) -> Any:
        """Start a send. If the message is encrypted, the buffer may be reused immediately."""
        if dest == self._nobody or not self._sealed[dest]:
            return self.comm.Isend(buffer, dest, tag)
        plain = as_bytes(buffer)
        return self._start_send(plain, plain.size, dest, tag)

    def Send(self, buffer: Any, dest: int, tag: int = 0) -> None:
        if dest == self._nobody or not self._sealed[dest]:
            self.comm.Send(buffer, dest, tag)
            return
        plain = as_bytes(buffer)
        total, step, before = plain.size, WINDOW * RECORD, None
        if total <= RECORD:
            sealed = self._seal(plain, dest, tag)
            if total <= BUFFERED:
                self.session.outbox.add(self.comm.Isend(sealed, dest, tag), sealed)
                return
            self.comm.Send(sealed, dest, tag)
            self.session.pool.give(sealed)
            return
        for start in range(0, max(1, total), step):
            request = self._start_send(plain[start : start + step], total, dest, tag)
            if before is not None:
                before.Wait()
            before = request
        if before is not None:
            before.Wait()

    def _seal(self, plain: Raw, dest: int, tag: int) -> Raw:
        """Encrypt a message that fits into one chunk, and return it in a buffer from the pool."""
        sealed, number = self.session.pool.take(plain.size + OVERHEAD), self._sent[dest, tag]
        self._sent[dest, tag] = number + 1
        sender = self.session.sender(self.members[dest])
        self.session.guarded(sender.seal, (self.name, tag, number), plain.size, plain, sealed)
        return sealed

    def _start_send(self, plain: Raw, total: int, dest: int, tag: int) -> SealedRequest:
        """Encrypt `plain`, which is part of a message of `total` bytes, and start sending it."""
        count = max(1, -(-plain.size // RECORD))
        memory = self.session.pool.take(plain.size + count * OVERHEAD)
        request, at = SealedRequest(self, memory), 0
        sender, number = self.session.sender(self.members[dest]), self._sent[dest, tag]
        self._sent[dest, tag] = number + count
        for index in range(count):
            piece = plain[index * RECORD : (index + 1) * RECORD]
            sealed = memory[at : at + piece.size + OVERHEAD]
            at += sealed.size
            place = self.name, tag, number + index
            self.session.guarded(sender.seal, place, total, piece, sealed)
            request.add(self.comm.Isend(sealed, dest, tag))
        return request

    # --- receiving ---
    def Irecv(self, buffer: Any, source: int, tag: int = 0) -> Any:
        """Start receiving a message of exactly the buffer's size."""
        if source == self._nobody:
            return self.comm.Irecv(buffer, source, tag)
        if source == self._anybody or tag == self._any_tag:
            raise CollectiveError(
                "a nonblocking encrypted receive cannot use ANY_SOURCE or ANY_TAG",
                remedy="specify the source and the tag",
            )
        if not self._sealed[source]:
            return self.comm.Irecv(buffer, source, tag)
        if (source, tag) in self._probed:  # a probe has its first part: the rest is on its way
            self.Recv(buffer, source, tag)
            return SealedRequest(self, np.empty(0, np.uint8))
        target = as_bytes(buffer)
        count = max(1, -(-target.size // RECORD))
        memory = self.session.pool.take(target.size + count * OVERHEAD)
        request, at = SealedRequest(self, memory), 0
        number = self._received[source, tag]
        self._received[source, tag] = number + count
        for index in range(count):
            piece = target[index * RECORD : (index + 1) * RECORD]
            sealed = memory[at : at + piece.size + OVERHEAD]
            at += sealed.size
            opens = (source, tag, number + index, target.size, sealed, piece)
            request.add(self.comm.Irecv(sealed, source, tag), opens)
        return request

    def Recv(
        self, buffer: Any, source: int = -1, tag: int = -1, status: MPITypes.Status | None = None
    ) -> None:
        """Receive a message that fits into the buffer.

        Args:
            source: A rank, PROC_NULL or ANY_SOURCE.
            tag: A tag or ANY_TAG.
            status: Receives the message's source and plaintext length.
        """
        MPI = mpi.load()
        if source == self._nobody:
            self.comm.Recv(buffer, source, tag, status)
            return
        target = as_bytes(buffer)
        if source >= 0 and self._sealed[source] and tag >= 0 and not self._probed:
            # Fast path: a single MPI call, without a probe
            sealed = self.session.pool.take(min(target.size, RECORD) + OVERHEAD)
            self.comm.Recv(sealed, source, tag, status)
            total = self._receive(sealed, target, source, tag)
            self.session.pool.give(sealed)
            if status is not None:
                status.Set_elements(self._byte, total)
            return
        known = MPI.Status() if status is None else status
        first = self._receive_first(source, tag, known)
        source, tag = known.Get_source(), known.Get_tag()
        if first is None:
            self.comm.Recv(buffer, source, tag, known)
            return
        total, head = first
        if total > target.size:
            self.session.fail(_too_long(source, total, target.size))
        target[: head.size] = head
        self._receive_rest(target, head.size, total, source, tag)
        known.Set_elements(self._byte, total)

    def _receive_first(
        self, source: int, tag: int, status: MPITypes.Status
    ) -> tuple[int, Raw] | None:
        """Wait for a message; return its length and first chunk, or None if it is unencrypted."""
        key = next((key for key in self._probed if _fits(key, source, tag)), None)
        if key is not None:
            status.Set_source(key[0])
            status.Set_tag(key[1])
            return self._probed.pop(key)
        self.comm.Probe(source, tag, status)
        source, tag = status.Get_source(), status.Get_tag()
        if not self._sealed[source]:
            return None  # the plaintext message stays in MPI's queue
        sealed = np.empty(status.Get_count(self._byte), np.uint8)
        self.comm.Recv(sealed, source, tag, status)
        total = self._claimed_length(sealed, source)
        part = np.empty(min(sealed.size - OVERHEAD, RECORD), np.uint8)
        self._decrypt_next(sealed, part, total, source, tag)
        return total, part

    def _claimed_length(self, sealed: Raw, source: int) -> int:
        """Return the message length from a chunk's header. Decryption authenticates it later."""
        return self.session.guarded(self.session.receiver(self.members[source]).total, sealed)

    def _decrypt_next(self, sealed: Raw, piece: Raw, total: int, source: int, tag: int) -> None:
        """Decrypt the next chunk of the message stream (`source`, `tag`) into `piece`."""
        number = self._received[source, tag]
        self._received[source, tag] = number + 1
        receiver = self.session.receiver(self.members[source])
        self.session.guarded(receiver.open, (self.name, tag, number), total, sealed, piece)

    def _receive(self, sealed: Raw, target: Raw, source: int, tag: int) -> int:
        """Decrypt a message's first chunk from `sealed` and receive the rest; return its length."""
        total = self._claimed_length(sealed, source)
        if total > target.size:
            self.session.fail(_too_long(source, total, target.size))
        size = min(total, RECORD)
        self._decrypt_next(sealed[: size + OVERHEAD], target[:size], total, source, tag)
        self._receive_rest(target, size, total, source, tag)
        return total

    def _receive_rest(self, target: Raw, start: int, total: int, source: int, tag: int) -> None:
        """Receive and decrypt the chunks of a message from byte `start` on."""
        for at in range(start, total, RECORD):
            piece = target[at : min(at + RECORD, total)]
            sealed = self.session.pool.take(piece.size + OVERHEAD)
            self.comm.Recv(sealed, source, tag)
            self._decrypt_next(sealed, piece, total, source, tag)
            self.session.pool.give(sealed)

    def opening(self, record: tuple[int, int, int, int, Raw, Raw]) -> None:
        """Decrypt a received chunk: (source, tag, sequence number, message size, input, output)."""
        source, tag, number, total, sealed, piece = record
        receiver = self.session.receiver(self.members[source])
        claimed = self._claimed_length(sealed, source)
        if claimed != total:
            self.session.fail(_too_long(source, claimed, total))
        place = self.name, tag, number
        self.session.guarded(receiver.open, place, total, sealed, piece)

    # --- both ---
    def Sendrecv(
        self, sends: Any, dest: int, sendtag: int, receives: Any, source: int, recvtag: int
    ) -> None:
        plain, target = as_bytes(sends), as_bytes(receives)
        if (
            dest < 0
            or source < 0
            or not (self._sealed[dest] and self._sealed[source])
            or max(plain.size, target.size) > RECORD
            or self._probed
        ):
            request = self.Isend(sends, dest, sendtag)
            self.Recv(receives, source, recvtag)
            request.Wait()
            return
        pool = self.session.pool
        sealed, incoming = self._seal(plain, dest, sendtag), pool.take(target.size + OVERHEAD)
        self.comm.Sendrecv(sealed, dest, sendtag, incoming, source, recvtag)
        self._receive(incoming, target, source, recvtag)
        pool.give(sealed)
        pool.give(incoming)

    def Iprobe(
        self, source: int = -1, tag: int = -1, status: MPITypes.Status | None = None
    ) -> bool:
        """Return whether a message has arrived, and store its plaintext length in `status`."""
        known = mpi.load().Status() if status is None else status
        if not any(_fits(key, source, tag) for key in self._probed) and not self.comm.Iprobe(
            source, tag, known
        ):
            return False
        self.Probe(source, tag, known)
        return True

    def Probe(self, source: int = -1, tag: int = -1, status: MPITypes.Status | None = None) -> bool:
        """Wait for a message and store its plaintext length in `status`."""
        known = mpi.load().Status() if status is None else status
        first = self._receive_first(source, tag, known)
        if first is not None:
            self._probed[known.Get_source(), known.Get_tag()] = first
            known.Set_elements(self._byte, first[0])
        return True


def _fits(key: tuple[int, int], source: int, tag: int) -> bool:
    """Return whether `key`, a (source, tag) pair, matches the arguments, where -1 is a wildcard."""
    return source in (-1, mpi.load().ANY_SOURCE, key[0]) and tag in (-1, key[1])


def _too_long(source: int, length: int, expected: int) -> CollectiveError:
    return CollectiveError(
        f"rank {source} sent {length} bytes, but {expected} are expected",
        remedy="make both buffers equal in length and dtype",
    )
