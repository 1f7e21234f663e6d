"""Distributes staged files among the nodes in fixed-size pieces, in the background of training.

In each round, every node contributes a few pieces to a ring all-gather. Meanwhile the node reads
the pieces for the next round and writes those of the previous round to disk. Each node also sends a
header, which lists the pieces that it sends next and the pieces that its ranks are waiting for, and
reports any failure.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives import all_reduce
from mpidl.collectives.execute import execute
from mpidl.collectives.group import Group
from mpidl.collectives.ring import ring_all_gather
from mpidl.comm import objects
from mpidl.comm.objects import ErrorRecord
from mpidl.data.schema.ranges import Indices, overlaps
from mpidl.data.staging.receiver import CopyTask, WorkerThread
from mpidl.data.storage.locations import Bytes
from mpidl.data.storage.staged_copy import PIECE
from mpidl.errors import MpidlError, wrap


def offer(present: NDArray[np.uint8], node: int, nodes: int) -> NDArray[np.int32]:
    """Return this node's priority for sending each fixed-size piece of the dataset's files.

    The priority is 0 if the node does not have the piece. The node with the highest priority sends
    the piece. Priorities rotate from piece to piece, so that the nodes share the work.
    """
    turn = (np.arange(len(present)) + node) % nodes
    return np.where(present > 0, turn + 1, 0).astype(np.int32)


def owners(
    best: NDArray[np.int32], missing: NDArray[np.int32], fillers: Indices, nodes: int
) -> Indices:
    """Return the node that sends each fixed-size piece of the files; -1 if no node needs it.

    Pieces that no node has are read from the original dataset. Each node reads a contiguous range
    of them, namely the range that its ranks need first.

    Args:
        best: The highest `offer` for each piece.
        missing: For each piece, whether any node needs it.
        fillers: The nodes that are writing their local copies, in ascending order.
    """
    place = np.arange(len(best))
    owner = np.where(best > 0, (best - 1 - place) % nodes, -1)
    new = np.flatnonzero((best == 0) & (missing > 0))
    if len(new):
        owner[new] = fillers[np.arange(len(new)) * len(fillers) // len(new)]
    return np.where(missing > 0, owner, -1)


class Queue:
    """The fixed-size pieces of the dataset's files that this node has to send to the others.

    Args:
        pieces: Indices of these pieces.
        first: Pieces to send first: the starts of files, which hold the HDF5 metadata.
    """

    def __init__(self, pieces: Indices, first: Indices) -> None:
        early = np.isin(pieces, first)
        self._order = np.concatenate([pieces[early], pieces[~early]])
        self._waiting = np.zeros(int(pieces.max(initial=-1)) + 1, bool)
        self._waiting[pieces] = True
        self._next = 0

    def take(self, count: int) -> list[int]:
        """Remove up to `count` file pieces from the queue, and return their indices, sorted."""
        taken: list[int] = []
        while len(taken) < count and self._next < len(self._order):
            taken += self._claim(int(self._order[self._next]))
            self._next += 1
        return sorted(taken)

    def take_asked(self, count: int, wishes: Iterable[int]) -> list[int]:
        """Remove up to `count` of the file pieces `wishes` from the queue; return their indices."""
        taken: list[int] = []
        for piece in wishes:
            if len(taken) < count and 0 <= piece < len(self._waiting):
                taken += self._claim(piece)
        return sorted(taken)

    def _claim(self, piece: int) -> list[int]:
        """Remove a file piece from the queue. Return [piece], or [] if it was removed earlier."""
        waits = bool(self._waiting[piece])
        self._waiting[piece] = False
        return [piece] if waits else []


MAX_PIECES = 16  # maximum pieces per node and round
BUFFER = 64 << 20  # approximate limit on the bytes of a round over all nodes
AHEAD = 4  # read-ahead in rounds
ROUNDS = 16  # minimum number of rounds, so that reading, sending and writing overlap
SEGMENTS = 2  # messages per block, to pipeline the ring


class NodeMessage(NamedTuple):
    """The header that a node sends with its data in each round of copying files to the nodes.

    Attributes:
        pieces: The pieces that the node sends in the next round, in ascending order.
        wishes: The pieces that the node's ranks wait for.
        stops: Whether the node's ranks need no more pieces.
        failed: Whether this round's payload is a serialized error.
    """

    pieces: Indices
    wishes: Indices
    stops: bool = False
    failed: bool = False

    def pack(self) -> Bytes:
        """Serialize the header into `HEAD` bytes."""
        raw = np.full((2, MAX_PIECES + 1), -1, np.int64)
        raw[0, 0], raw[1, 0] = self.stops, self.failed
        raw[0, 1 : 1 + len(self.pieces)] = self.pieces
        raw[1, 1 : 1 + len(self.wishes)] = self.wishes
        return raw.reshape(-1).view(np.uint8)

    @staticmethod
    def unpack(raw: Bytes) -> NodeMessage:
        numbers = raw.view(np.int64).reshape(2, MAX_PIECES + 1)
        pieces, wishes = (row[1:][row[1:] >= 0] for row in numbers)
        return NodeMessage(pieces, wishes, bool(numbers[0, 0]), bool(numbers[1, 0]))


HEAD = 8 * 2 * (MAX_PIECES + 1)  # bytes


class PieceRun(NamedTuple):
    """A range [first, last) of consecutive fixed-size pieces of one dataset's files.

    Attributes:
        holding: The task that fills the node-local copy of this dataset.
        place: Position of the first piece among the pieces that a node sends in one round.
    """

    holding: CopyTask
    first: int
    last: int
    place: int


class RoundPieces(NamedTuple):
    """The file pieces that this node sends in one round, and a future for their bytes."""

    pieces: Indices
    reading: Future[Bytes]


class PieceExchange:
    """Copies datasets to this node by exchanging fixed-size pieces of their files with other nodes.

    One thread calls `run`, and only that thread communicates. It passes buffers to a read thread
    and a write thread through futures. Other threads may only set the event `stopping`.

    Args:
        holdings: The node-local copies to fill, in the same order on all nodes.
        group: One rank per node; None for a single node.
    """

    def __init__(self, holdings: Sequence[CopyTask], group: Group | None) -> None:
        self.holdings = holdings
        self.group = group
        self.node, self.nodes = (group.rank, group.size) if group else (0, 1)
        self._starts = [0, *accumulate(len(task.copy.stream) for task in holdings)]
        most = min(
            MAX_PIECES, BUFFER // (self.nodes * PIECE), self._starts[-1] // (self.nodes * ROUNDS)
        )
        self._most = max(1, most)
        self._queue = self._share_work()
        self._ahead: deque[RoundPieces] = deque()
        self.stopping = threading.Event()

    def _share_work(self) -> Queue:
        """Agree on which node sends which file piece. Collective."""
        mine, first = [np.empty(0, np.int64)], [np.empty(0, np.int64)]
        for task, start in zip(self.holdings, self._starts, strict=False):
            fills, present = task.held.fills, task.copy.present.copy()
            best = offer(present, self.node, self.nodes)
            missing = ((present == 0) & fills).astype(np.int32)
            fillers = [fills]
            if self.group is not None:
                all_reduce(best, comm=self.group, op="max", name="pieces that nodes have")
                all_reduce(missing, comm=self.group, op="max", name="pieces that nodes lack")
                fillers = objects.allgather(self.group.comm, fills, bool)
            owner = owners(best, missing, np.flatnonzero(fillers), self.nodes)
            mine.append(np.flatnonzero(owner == self.node) + start)
            first.append(np.array(task.copy.stream.starts[:-1], np.int64) // PIECE + start)
        return Queue(np.concatenate(mine), np.concatenate(first))

    # --- rounds ---
    def run(self) -> None:
        """Exchange file data until all copies are complete or all nodes have asked to stop.

        Raises:
            MpidlError: On all nodes, if any node has failed.
        """
        reader, writer = WorkerThread("mpidl-stage-read"), WorkerThread("mpidl-stage-write")
        block = self._next([], reader)
        header = self._head(block)
        heads = [header]
        if self.group is not None:
            raw = objects.allgather(self.group.comm, header.pack().tobytes(), bytes)
            heads = [NodeMessage.unpack(np.frombuffer(packed, np.uint8)) for packed in raw]
        try:
            writing = writer.submit(lambda: None)
            while not all(head.stops for head in heads):
                most = max(len(head.pieces) for head in heads)
                if not most:
                    break
                data, error = _outcome(block.reading, writing)
                block = self._next(heads, reader)
                header = self._head(block)._replace(failed=error is not None)
                gathered = self._exchange(header, data if error is None else _packed(error), most)
                given, heads = heads, [NodeMessage.unpack(row[:HEAD]) for row in gathered]
                _raise_failure(heads, gathered)
                writing = writer.submit(self._write, [head.pieces for head in given], gathered)
            writing.result()
        finally:
            reader.close()
            writer.close()

    def _next(self, heads: Sequence[NodeMessage], reader: WorkerThread) -> RoundPieces:
        """Return the file pieces that this node sends next, and start reading later pieces.

        Pieces that a rank is waiting for are sent first.
        """
        asked = [self._wishes(), *(head.wishes for head in heads)]
        urgent = self._queue.take_asked(self._most, np.concatenate(asked).tolist())
        if urgent:
            self._ahead.appendleft(self._begin(urgent, reader))
        while len(self._ahead) <= AHEAD and (pieces := self._queue.take(self._most)):
            self._ahead.append(self._begin(pieces, reader))
        return self._ahead.popleft() if self._ahead else self._begin([], reader)

    def _begin(self, pieces: list[int], reader: WorkerThread) -> RoundPieces:
        numbers = np.array(pieces, np.int64)
        return RoundPieces(numbers, reader.submit(self._read, numbers))

    def _head(self, block: RoundPieces) -> NodeMessage:
        return NodeMessage(block.pieces, self._wishes(), stops=self.stopping.is_set())

    def _wishes(self) -> Indices:
        """Return the indices of the file pieces that this node's ranks are waiting for."""
        requests = [np.empty(0, np.int64)]
        for task, start in zip(self.holdings, self._starts, strict=False):
            asked = task.copy.wishes[task.copy.wishes > 0] - 1
            requests.append(asked[task.copy.present[asked] == 0] + start)
        return np.concatenate(requests)[:MAX_PIECES]

    def _exchange(self, header: NodeMessage, data: Bytes, most: int) -> Bytes:
        """All-gather each node's header and file data into an array with one row per node."""
        gathered = np.empty((self.nodes, HEAD + most * PIECE), np.uint8)
        gathered[self.node, :HEAD] = header.pack()
        gathered[self.node, HEAD : HEAD + len(data)] = data
        if self.group is not None:
            segment = -(-gathered.shape[1] // SEGMENTS)
            rounds = ring_all_gather(self.node, self.nodes, gathered.size, segment)
            execute(rounds, gathered.reshape(-1), self.group)
        return gathered

    # --- disks ---
    def _runs(self, pieces: Indices) -> Iterator[PieceRun]:
        """Group the ascending indices of file pieces into consecutive ranges within one dataset."""
        borders = np.flatnonzero(np.diff(pieces, prepend=-2, append=-2) != 1).tolist()
        for place, stop in pairwise(borders):
            first, last = int(pieces[place]), int(pieces[stop - 1]) + 1
            for index, low, high in overlaps(self._starts, first, last):
                offset = place + self._starts[index] + low - first
                yield PieceRun(self.holdings[index], low, high, offset)

    def _read(self, pieces: Indices) -> Bytes:
        data = np.empty(len(pieces) * PIECE, np.uint8)
        for task, first, last, place in self._runs(pieces):
            task.read(first, last, data[place * PIECE :])
        return data

    def _write(self, given: Sequence[Indices], gathered: Bytes) -> None:
        for node, pieces in enumerate(given):
            if node != self.node:
                for task, first, last, place in self._runs(pieces):
                    task.write(first, last, gathered[node, HEAD + place * PIECE :])


def _outcome(reading: Future[Bytes], writing: Future[None]) -> tuple[Bytes, MpidlError | None]:
    """Wait for a read and a write; return the bytes read, and the error if either failed."""
    try:
        writing.result()
        return reading.result(), None
    except Exception as error:
        return np.empty(0, np.uint8), wrap(error, "copying datasets to the nodes")


def _packed(error: MpidlError) -> Bytes:
    """Serialize an error, to be sent to the other nodes instead of file data."""
    short = error.replace(what=error.what[:2000], where=error.where[:2000], file=error.file[:2000])
    raw = objects.pack(ErrorRecord.of(short))
    return np.frombuffer(len(raw).to_bytes(8, "little") + raw, np.uint8)


def _raise_failure(heads: Sequence[NodeMessage], gathered: Bytes) -> None:
    """Raise the error of the first node that has failed."""
    for head, row in zip(heads, gathered, strict=True):
        if head.failed:
            length = int.from_bytes(row[HEAD : HEAD + 8].tobytes(), "little")
            record: ErrorRecord = objects.unpack(
                row[HEAD + 8 : HEAD + 8 + min(length, PIECE)], ErrorRecord
            )
            raise record.error()
