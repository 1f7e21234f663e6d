"""Point-to-point messages of all process groups, which are independent of their collectives.

A message is a header with the group, the user's tag, the dtype and the length, followed by the
payload. The receiver matches headers with its receives, so it detects a wrong dtype or length
before it touches the tensor.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import takewhile
from typing import Any

import numpy as np

from mpidl.collectives.schedule import segments
from mpidl.comm import mpi, transport
from mpidl.comm.protected import clone, is_protected
from mpidl.distributed.arrays import TensorBuffer
from mpidl.torch.backend.tensors import ProcessGroupError
from mpidl.torch.backend.work import GroupWork

HEADER_TAG, PAYLOAD_TAGS = 0, 32_000  # payloads cycle through the tags from 1
HEADER = np.dtype("u8, i8, i8, i8, S32")  # `_Header` from `group_id` to `dtype`
SPINS = 200  # polls of a waiting thread before it sleeps
NAP, BACKGROUND_NAP = 5e-5, 1e-3  # seconds between polls of a waiting and the background thread


@dataclass(eq=False)
class _Header:
    """The header of an incoming point-to-point message.

    Attributes:
        early_payload: Temporary array for the payload. It is used if the payload must be received
            before its `recv` call, because a later message has the same MPI tag.
        requests: The MPI requests that fill `early_payload`.
    """

    source: int
    group_id: int
    tag: int
    payload_tag: int
    nbytes: int
    dtype: bytes
    early_payload: Any = None
    requests: list[Any] = field(default_factory=list)


@dataclass(eq=False)
class _Transfer:
    """A send or receive that has not completed.

    Attributes:
        peer: The global rank of the peer, or None for a receive from any rank.
        dtype: Name of the tensor's dtype.
        requests: The MPI requests, once they are posted.
        arrays: Memory other than the buffer that the requests use.
        early_payload: The array that a receive copies into its buffer; see `_Header`.
        error: The error to raise when the requests have completed.
    """

    work: GroupWork
    buffer: TensorBuffer
    peer: int | None
    tag: int
    dtype: bytes
    is_receive: bool
    requests: list[Any] = field(default_factory=list)
    arrays: list[Any] = field(default_factory=list)
    early_payload: Any = None
    error: Exception | None = None


class Mailbox:
    """Sends and receives the tensors of this process. Construction is collective.

    All groups share one communicator, which is never freed. Otherwise MPI could deliver a message
    that nobody received to a later communicator.

    Waiting threads poll MPI. A background thread also polls while transfers are incomplete, so that
    a send completes while its receiver computes. One lock protects the state and the communicator.

    Args:
        comm: Communicator of all ranks; it is cloned.
        threads: Whether a background thread may call MPI.
    """

    def __init__(self, comm: Any, *, threads: bool) -> None:
        self._comm = clone(comm)
        self._requests = self._comm.requests if is_protected(comm) else mpi.load().Request
        self._threads = threads
        self._lock = threading.Lock()
        self._sent: Counter[int] = Counter()
        self._headers: list[_Header] = []  # arrived before their receive
        self._unmatched: list[_Transfer] = []
        self._posted: list[_Transfer] = []
        self._thread: threading.Thread | None = None
        self._wanted = threading.Event()
        self._closed = False
        self._groups: Counter[str] = Counter()
        mpi.before_finalize(self.close)
        mpi.stop_in_finalize(self.close)

    def open_port(self, name: str, members: Sequence[int]) -> Port:
        """Return the `Port` through which a new process group sends and receives."""
        label = f"{name} {list(members)}"
        self._groups[label] += 1  # PyTorch reuses names after it has destroyed the groups
        digest = blake2b(f"{label} {self._groups[label]}".encode(), digest_size=8).digest()
        return Port(self, int.from_bytes(digest), members)

    def send(self, port: Port, tensor: Any, peer: int, tag: int) -> GroupWork:
        """Start sending a tensor to the global rank `peer`."""
        buffer, dtype = TensorBuffer(tensor, host=True), str(tensor.dtype).encode()
        transfer = _Transfer(GroupWork(port, [tensor]), buffer, peer, tag, dtype, False)
        with self._lock:
            self._sent[peer] += 1
            payload_tag = 1 + self._sent[peer] % PAYLOAD_TAGS
            fields = port.group_id, tag, payload_tag, buffer.array.size, dtype
            header = np.array([fields], HEADER).view(np.uint8)
            transfer.arrays.append(header)
            transfer.requests.append(self._comm.Isend(header, peer, HEADER_TAG))
            transfer.requests += _post(self._comm.Isend, buffer.array, peer, payload_tag)
            self._posted.append(transfer)
        return self._started(transfer)

    def receive(self, port: Port, tensor: Any, peer: int | None, tag: int) -> GroupWork:
        """Start receiving a tensor from the global rank `peer`, or from any rank if it is None."""
        buffer, dtype = TensorBuffer(tensor, load=False, host=True), str(tensor.dtype).encode()
        transfer = _Transfer(GroupWork(port, [tensor]), buffer, peer, tag, dtype, True)
        with self._lock:
            header = next((header for header in self._headers if _matches(transfer, header)), None)
            if header is None:
                self._unmatched.append(transfer)
            else:
                self._accept(transfer, header)
                self._headers.remove(header)
        return self._started(transfer)

    def _started(self, transfer: _Transfer) -> GroupWork:
        self._poll()
        if self._threads and not transfer.work.finished:
            with self._lock:
                if self._thread is None:
                    self._thread = threading.Thread(
                        target=self._serve, name="mpidl-mailbox", daemon=True
                    )
                    self._thread.start()
            self._wanted.set()
        return transfer.work

    def _receive_earlier(self, header: _Header) -> None:
        """Receive earlier payloads with the same source and MPI tag as `header` into temporary
        arrays.

        MPI delivers such messages in order, so the payload of `header` cannot be received first.
        """
        address = header.source, header.payload_tag
        for earlier in takewhile(lambda other: other is not header, self._headers):
            if (earlier.source, earlier.payload_tag) == address and earlier.early_payload is None:
                earlier.early_payload = np.empty(earlier.nbytes, np.uint8)
                earlier.requests = _post(self._comm.Irecv, earlier.early_payload, *address)

    def _accept(self, transfer: _Transfer, header: _Header) -> None:
        """Receive a payload into the tensor, or discard it if it does not fit the tensor."""
        array = transfer.buffer.array
        transfer.work.source = transfer.work.owner.members.index(header.source)
        if (header.nbytes, header.dtype) != (array.size, transfer.dtype):
            transfer.error = ProcessGroupError(
                f"rank {header.source} sent {header.nbytes} bytes of {header.dtype.decode()}, but "
                f"recv expects {array.size} bytes of {transfer.dtype.decode()}",
                remedy="send and receive tensors of the same size and dtype",
            )
            array = np.empty(header.nbytes, np.uint8)
            transfer.arrays.append(array)
        if header.early_payload is None:
            self._receive_earlier(header)
            transfer.requests = _post(self._comm.Irecv, array, header.source, header.payload_tag)
        else:
            transfer.early_payload, transfer.requests = header.early_payload, header.requests
        self._posted.append(transfer)

    def _read_headers(self) -> None:
        MPI = mpi.load()
        status, raw = MPI.Status(), np.empty(HEADER.itemsize, np.uint8)
        while self._unmatched and self._comm.Iprobe(MPI.ANY_SOURCE, HEADER_TAG, status):
            self._comm.Recv(raw, status.Get_source(), HEADER_TAG)
            header = _Header(status.Get_source(), *raw.view(HEADER)[0].item())
            transfer = next((entry for entry in self._unmatched if _matches(entry, header)), None)
            if transfer is None:
                self._headers.append(header)
            else:
                self._unmatched.remove(transfer)
                self._accept(transfer, header)

    def _poll(self) -> None:
        """Make progress on all pending sends and receives. If MPI raises, they all fail."""
        with self._lock:
            try:
                self._read_headers()
                done = [entry for entry in self._posted if self._requests.Testall(entry.requests)]
                self._posted = [entry for entry in self._posted if entry not in done]
                for transfer in done:
                    if transfer.is_receive and transfer.error is None:
                        if transfer.early_payload is not None:
                            transfer.buffer.array[:] = transfer.early_payload
                        transfer.buffer.store()
            except Exception as error:
                done, self._posted, self._unmatched = self._posted + self._unmatched, [], []
                for transfer in done:
                    transfer.error = error
        for transfer in done:  # outside the lock, because callbacks may send
            transfer.work.finish(transfer.error)

    def _serve(self) -> None:
        while not self._closed:
            self._wanted.wait()
            self._wanted.clear()
            while (self._posted or self._unmatched) and not self._closed:
                time.sleep(BACKGROUND_NAP)
                self._poll()

    def wait(self, work: GroupWork, limit: float | None) -> None:
        """Poll MPI until `work` has finished; raise if that takes more than `limit` seconds."""
        start, polls = time.monotonic(), 0
        while not work.finished:
            self._poll()
            if limit and not work.finished and time.monotonic() - start > limit:
                self._expire(work, limit)
                return
            polls += 1
            if polls > SPINS:
                time.sleep(NAP)

    def _expire(self, work: GroupWork, limit: float) -> None:
        with self._lock:
            transfers = [entry for entry in self._unmatched + self._posted if entry.work is work]
            is_cancelled = bool(transfers) and transfers[0] in self._unmatched
            if is_cancelled:
                self._unmatched.remove(transfers[0])
        if not transfers:  # another thread is completing it
            self.wait(work, limit)
            return
        what = "recv from" if transfers[0].is_receive else "send to"
        peer = "any rank" if transfers[0].peer is None else f"rank {transfers[0].peer}"
        error = ProcessGroupError(
            f"{what} {peer} with tag {transfers[0].tag} timed out after {limit:g} s",
            remedy="check that the peer makes the matching call, or set a longer timeout",
        )
        if is_cancelled:
            work.finish(error)
        raise error

    def close(self) -> None:
        """End the background thread."""
        self._closed = True
        self._wanted.set()
        if self._thread is not None:
            self._thread.join()


@dataclass
class Port:
    """The send and receive interface of one process group. Its methods take group-local ranks.

    Attributes:
        group_id: Number that separates the messages of different groups.
        members: The global ranks of the group's members.
        timeout: Seconds after which a wait fails by default, or None.
    """

    mailbox: Mailbox
    group_id: int
    members: Sequence[int]
    timeout: float | None = None

    def send(self, tensor: Any, peer: int, tag: int) -> GroupWork:
        """Start sending a tensor."""
        return self.mailbox.send(self, tensor, self.members[peer], tag)

    def receive(self, tensor: Any, peer: int | None, tag: int) -> GroupWork:
        """Start receiving a tensor from `peer`, or from any rank if `peer` is None."""
        return self.mailbox.receive(self, tensor, None if peer is None else self.members[peer], tag)

    def wait(self, work: GroupWork, timeout: float | None) -> None:
        """Wait for a send or receive, and raise ProcessGroupError if it times out."""
        self.mailbox.wait(work, timeout or self.timeout)


def _post(post: Callable[..., Any], array: Any, peer: int, tag: int) -> list[Any]:
    """Start sending or receiving a payload, and return the MPI requests."""
    ranges = segments((0, array.size), transport.MAX_COUNT) if array.size else ()
    return [post(array[start:stop], peer, tag) for start, stop in ranges]


def _matches(receive: _Transfer, header: _Header) -> bool:
    is_addressed = (receive.work.owner.group_id, receive.tag) == (header.group_id, header.tag)
    return is_addressed and receive.peer in (None, header.source)
