"""Hands pieces round the ring of nodes in the background, while training goes on.

In each round every node gives a few pieces; the ring all-gather brings them to all others. A node
reads its next pieces while those of this round are on their way, and writes those of the round
before. With its pieces it says which ones come next, what its ranks wait for, and whether it has
failed.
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
from mpidl.data.staging.receiver import CopyTask, WorkerThread
from mpidl.data.storage.locations import Bytes
from mpidl.data.storage.staged_copy import PIECE
from mpidl.errors import MpidlError, wrap

Indices = NDArray[np.int64]


def offer(present: NDArray[np.uint8], node: int, nodes: int) -> NDArray[np.int32]:
    """What a node says of each piece; the largest answer of all nodes wins.

    Nodes win in turn from piece to piece, so that they share the work. 0: it lacks the piece.
    """
    turn = (np.arange(len(present)) + node) % nodes
    return np.where(present > 0, turn + 1, 0).astype(np.int32)


def owners(
    best: NDArray[np.int32], missing: NDArray[np.int32], fillers: Indices, nodes: int
) -> Indices:
    """The node that hands out each piece; -1: no node needs it.

    What no node has is read from the original, by each node a contiguous part: with which its own
    ranks begin.

    Args:
        best: (pieces,) the largest `offer` of all nodes.
        missing: (pieces,) whether some node needs the piece.
        fillers: The nodes that complete their copies, ascending.
    """
    place = np.arange(len(best))
    found = np.where(best > 0, (best - 1 - place) % nodes, -1)
    new = np.flatnonzero((best == 0) & (missing > 0))
    if len(new):
        found[new] = fillers[np.arange(len(new)) * len(fillers) // len(new)]
    return np.where(missing > 0, found, -1)


class Queue:
    """The pieces that one node hands out.

    Args:
        own: Their numbers.
        first: Those of all pieces that come first: HDF5 says there what a file holds.
    """

    def __init__(self, own: Indices, first: Indices) -> None:
        early = np.isin(own, first)
        self._order = np.concatenate([own[early], own[~early]])
        self._waiting = np.zeros(int(own.max(initial=-1)) + 1, bool)
        self._waiting[own] = True
        self._next = 0

    def take(self, count: int) -> list[int]:
        """The next pieces, at most `count`, ascending."""
        found: list[int] = []
        while len(found) < count and self._next < len(self._order):
            found += self._claim(int(self._order[self._next]))
            self._next += 1
        return sorted(found)

    def take_asked(self, count: int, wishes: Iterable[int]) -> list[int]:
        """The pieces among `wishes` that this node has not handed out, at most `count`."""
        found: list[int] = []
        for piece in wishes:
            if len(found) < count and 0 <= piece < len(self._waiting):
                found += self._claim(piece)
        return sorted(found)

    def _claim(self, piece: int) -> list[int]:
        """The piece, unless it was taken or is not of this node."""
        waits = bool(self._waiting[piece])
        self._waiting[piece] = False
        return [piece] if waits else []


MOST = 16  # pieces of a node in a round
BUFFER = 64 << 20  # bytes of a round, about, on many nodes
AHEAD = 4  # rounds for which a node reads before they begin
ROUNDS = 16  # at least: the first one waits for its pieces, and the last one for nothing
SEGMENTS = 2  # messages of a block: while one is passed on the next one comes


class NodeMessage(NamedTuple):
    """What a node says with its pieces.

    Attributes:
        pieces: Numbers of the pieces that it gives in the next round, ascending.
        wishes: Numbers of the pieces that its ranks wait for.
        stops: Its ranks need no more.
        failed: The pieces of this round are the text of an error.
    """

    pieces: Indices
    wishes: Indices
    stops: bool = False
    failed: bool = False

    def pack(self) -> Bytes:
        """(HEAD,) bytes."""
        raw = np.full((2, MOST + 1), -1, np.int64)
        raw[0, 0], raw[1, 0] = self.stops, self.failed
        raw[0, 1 : 1 + len(self.pieces)] = self.pieces
        raw[1, 1 : 1 + len(self.wishes)] = self.wishes
        return raw.reshape(-1).view(np.uint8)

    @staticmethod
    def unpack(raw: Bytes) -> NodeMessage:
        """From what `pack` has made."""
        numbers = raw.view(np.int64).reshape(2, MOST + 1)
        pieces, wishes = (row[1:][row[1:] >= 0] for row in numbers)
        return NodeMessage(pieces, wishes, bool(numbers[0, 0]), bool(numbers[1, 0]))


HEAD = 8 * 2 * (MOST + 1)  # bytes


class PieceRun(NamedTuple):
    """Consecutive pieces of one data set, and where they lie among the pieces of a round."""

    holding: CopyTask
    first: int
    last: int
    place: int


class RoundPieces(NamedTuple):
    """Pieces that this node gives in one round, and their content as soon as it is read."""

    pieces: Indices
    reading: Future[Bytes]


class PieceExchange:
    """Completes the copies of this node, together with the other nodes.

    One thread calls `run` and owns the queue and the group. Buffers pass to and from its read and
    write threads through futures. Other threads may only set `stopping`.

    Args:
        holdings: The data sets, alike on all nodes.
        group: One rank of each node; None: this node alone.
    """

    def __init__(self, holdings: Sequence[CopyTask], group: Group | None) -> None:
        self.holdings = holdings
        self.group = group
        self.node, self.nodes = (group.rank, group.size) if group else (0, 1)
        self._starts = [0, *accumulate(len(one.copy.stream) for one in holdings)]
        most = min(MOST, BUFFER // (self.nodes * PIECE), self._starts[-1] // (self.nodes * ROUNDS))
        self._most = max(1, most)
        self._queue = self._share_work()
        self._ahead: deque[RoundPieces] = deque()
        self.stopping = threading.Event()

    def _share_work(self) -> Queue:
        """Agree on who hands out which piece. Collective."""
        mine, first = [np.empty(0, np.int64)], [np.empty(0, np.int64)]
        for one, start in zip(self.holdings, self._starts, strict=False):
            fills, present = one.held.fills, one.copy.present.copy()
            best = offer(present, self.node, self.nodes)
            missing = ((present == 0) & fills).astype(np.int32)
            fillers = [fills]
            if self.group is not None:
                all_reduce(best, comm=self.group, op="max", name="pieces that nodes have")
                all_reduce(missing, comm=self.group, op="max", name="pieces that nodes lack")
                fillers = objects.allgather(self.group.comm, fills, bool)
            owner = owners(best, missing, np.flatnonzero(fillers), self.nodes)
            mine.append(np.flatnonzero(owner == self.node) + start)
            first.append(np.array(one.copy.stream.starts[:-1], np.int64) // PIECE + start)
        return Queue(np.concatenate(mine), np.concatenate(first))

    # --- rounds ---
    def run(self) -> None:
        """Rounds until no node lacks anything, or all have stopped.

        Raises:
            MpidlError: A node has failed; on all nodes.
        """
        reader, writer = WorkerThread("mpidl-stage-read"), WorkerThread("mpidl-stage-write")
        block = self._next([], reader)
        own = self._head(block)
        heads = [own]
        if self.group is not None:
            raw = objects.allgather(self.group.comm, own.pack().tobytes(), bytes)
            heads = [NodeMessage.unpack(np.frombuffer(one, np.uint8)) for one in raw]
        try:
            writing = writer.submit(_nothing)
            while not all(head.stops for head in heads):
                most = max(len(head.pieces) for head in heads)
                if not most:
                    break
                data, error = _outcome(block.reading, writing)
                block = self._next(heads, reader)
                own = self._head(block)._replace(failed=error is not None)
                found = self._exchange(own, data if error is None else _packed(error), most)
                given, heads = heads, [NodeMessage.unpack(row[:HEAD]) for row in found]
                _raise_failure(heads, found)
                writing = writer.submit(self._write, [head.pieces for head in given], found)
            writing.result()
        finally:
            reader.close()
            writer.close()

    def _next(self, heads: Sequence[NodeMessage], reader: WorkerThread) -> RoundPieces:
        """What this node gives in the next round; others are read meanwhile."""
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
        """What the ranks of this node wait for."""
        found = [np.empty(0, np.int64)]
        for one, start in zip(self.holdings, self._starts, strict=False):
            asked = one.copy.wishes[one.copy.wishes > 0] - 1
            found.append(asked[one.copy.present[asked] == 0] + start)
        return np.concatenate(found)[:MOST]

    def _exchange(self, own: NodeMessage, data: Bytes, most: int) -> Bytes:
        """(nodes, HEAD + bytes) what each node says and gives."""
        found = np.empty((self.nodes, HEAD + most * PIECE), np.uint8)
        found[self.node, :HEAD] = own.pack()
        found[self.node, HEAD : HEAD + len(data)] = data
        if self.group is not None:
            segment = -(-found.shape[1] // SEGMENTS)
            rounds = ring_all_gather(self.node, self.nodes, found.size, segment)
            execute(rounds, found.reshape(-1), self.group)
        return found

    # --- disks ---
    def _runs(self, pieces: Indices) -> Iterator[PieceRun]:
        """Ascending pieces as runs within data sets."""
        borders = np.flatnonzero(np.diff(pieces, prepend=-2, append=-2) != 1).tolist()
        for place, stop in pairwise(borders):
            first, last = int(pieces[place]), int(pieces[stop - 1]) + 1
            for one, start, end in zip(
                self.holdings, self._starts[:-1], self._starts[1:], strict=True
            ):
                low, high = max(first, start), min(last, end)
                if low < high:
                    yield PieceRun(one, low - start, high - start, place + low - first)

    def _read(self, pieces: Indices) -> Bytes:
        data = np.empty(len(pieces) * PIECE, np.uint8)
        for one, first, last, place in self._runs(pieces):
            one.read(first, last, data[place * PIECE :])
        return data

    def _write(self, given: Sequence[Indices], found: Bytes) -> None:
        for node, pieces in enumerate(given):
            if node != self.node:
                for one, first, last, place in self._runs(pieces):
                    one.write(first, last, found[node, HEAD + place * PIECE :])


def _nothing() -> None:
    """What is written before the first round."""


def _outcome(reading: Future[Bytes], writing: Future[None]) -> tuple[Bytes, MpidlError | None]:
    """What was read, and what has failed on this node."""
    try:
        writing.result()
        return reading.result(), None
    except Exception as error:
        return np.empty(0, np.uint8), wrap(error, "copying data sets to the nodes")


def _packed(error: MpidlError) -> Bytes:
    """An error in place of pieces."""
    short = error.replace(what=error.what[:2000], where=error.where[:2000], file=error.file[:2000])
    raw = objects.pack(ErrorRecord.of(short))
    return np.frombuffer(len(raw).to_bytes(8, "little") + raw, np.uint8)


def _raise_failure(heads: Sequence[NodeMessage], found: Bytes) -> None:
    """Raise the error of the first node that has failed."""
    for head, row in zip(heads, found, strict=True):
        if head.failed:
            length = int.from_bytes(row[HEAD : HEAD + 8].tobytes(), "little")
            record: ErrorRecord = objects.unpack(
                row[HEAD + 8 : HEAD + 8 + min(length, PIECE)], ErrorRecord
            )
            raise record.error()
