"""The last collectives of this process and their rounds, in memory that may outlive it.

Whoever runs a collective writes here while it runs: `mpidl.comm.monitoring.activity` its beginning
and end, the engine each round. The short way into shared memory writes its own entries, in C
(kernels/python/fast_shared.c knows the same layout). The flight recorder gives the memory.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from collections.abc import Callable, Iterator
from functools import lru_cache
from time import monotonic_ns
from typing import Any, NamedTuple

Listener = Callable[[str, str, int, int], None]  # thread, name, begun and ended in ns
_listener: Listener | None = None


class RoundTimes(NamedTuple):
    """What a rank sent and received in a round of a collective.

    Attributes:
        ranks: The `key` of the ranks that take part, alike on all of them.
        number: Number of the collective among them.
        dest: Rank that was sent to, in MPI.COMM_WORLD; -1: none.
        source: Rank that was received from; -1: none.
        begun: When the messages were handed to MPI, in ns.
        arrived: When they had arrived.
        ended: When what came was in place, or added.
    """

    ranks: tuple[Any, ...]
    number: int
    dest: int
    source: int
    begun: int
    arrived: int
    ended: int


RoundListener = Callable[[tuple[Any, ...]], None]
# Called after each round of a collective that sends messages, with the fields of `RoundTimes`: a
# plain tuple takes a fifth of the time; None: nobody wants to know
on_round: RoundListener | None = None


def listen(listener: Listener | None) -> None:
    """Tell `listener` of each span that ends, on its own thread; None: nobody."""
    global _listener
    _listener = listener


class Span:
    """Context manager: the time that a thread spends on something.

    Args:
        thread: The kind of thread, for people.
    """

    __slots__ = ("begun", "name", "thread")

    def __init__(self, thread: str, name: str) -> None:
        self.thread = thread
        self.name = name

    def __enter__(self) -> None:
        self.begun = monotonic_ns()

    def __exit__(self, *error: object) -> None:
        if _listener is not None:
            _listener(self.thread, self.name, self.begun, monotonic_ns())


CALLS = 63  # collectives that are kept
ENTRY = 128  # bytes of each: integers, signature, name of the algorithm
SIZE = (1 + CALLS) * ENTRY  # the first place counts, and says where the run is
COUNT, STEP, PHASE = range(3)  # integers of the first place
# Integers of an entry: the rank whose message is awaited, and its bytes; number of the round; times
# in ns (end: 0 while it runs, negative after an error); bytes of the buffer; step, number of phase
PEER, AWAITED, ROUND, BEGUN, ENDED, NBYTES, AT_STEP, AT_PHASE = range(8)
ALGORITHM = slice(14, 16)
WORDS = 44  # bytes of a signature that are for people
TEXT = slice(68, 68 + WORDS)  # where they are in an entry
_ENTRY = struct.Struct(f"=8q{4 + WORDS}s16x")


@lru_cache(4096)
def hash_words(what: str, op: str, name: str) -> int:
    """32 bits for a collective, its operation and the name of its buffer."""
    return zlib.crc32(f"{what} ({op}) {name}".encode())


@lru_cache(4096)
def signature(what: str, op: str, name: str) -> bytes:
    """The same 32 bits, and the beginning of the words: 48 bytes."""
    text = what + (f" ({op})" if op else "") + (f", {name}" if name else "")
    return struct.pack(f"=I{WORDS}s", hash_words(what, op, name), text.encode())


@lru_cache(256)
def algorithm_words(algorithm: Any) -> memoryview:
    """The name of the function that makes a schedule, as the integers of an entry."""
    name = getattr(algorithm, "func", algorithm).__name__  # of a partial: the function in it
    return memoryview(name.encode()[:16].ljust(16, b"\0")).cast("q")


class CollectiveJournal:
    """A ring buffer of the latest collectives, used only for diagnostics.

    It has no lock, which would slow every collective. If two threads run collectives at once, the
    round and peer of one may be recorded in the entry of the other.

    Args:
        memory: Writable memory of `SIZE` bytes, all zero.

    Attributes:
        place: Three integers: number of collectives begun, step and phase of the run.
    """

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory
        self.place = memory[:ENTRY].cast("q")
        self._entries = [memory[at : at + ENTRY].cast("q") for at in range(ENTRY, SIZE, ENTRY)]

    def begin(self, what: str, buffer: Any, op: str, name: str) -> memoryview:
        """A new entry, of a call (see `mpidl.comm.monitoring.activity.CollectiveCall`)."""
        place = self.place
        count = place[COUNT]
        place[COUNT] = count + 1
        index = count % CALLS
        nbytes = getattr(buffer, "nbytes", 0)
        words = signature(what, op, name)
        now = monotonic_ns()
        at = (index + 1) * ENTRY
        _ENTRY.pack_into(self._memory, at, -1, 0, 0, now, 0, nbytes, place[1], place[2], words)
        return self._entries[index]

    def copy(self) -> bytes:
        """All of it, as `read_entries` takes it."""
        return bytes(self._memory)


def read_entries(memory: bytes) -> Iterator[tuple[int, bytes]]:
    """The number and the entry of each collective that a copy of a journal has, in order."""
    (count,) = struct.unpack_from("=q", memory)
    for number in range(max(0, count - CALLS), count):
        at = (number % CALLS + 1) * ENTRY
        yield number, memory[at : at + ENTRY]


class Latest:
    """Where this process writes now.

    Attributes:
        journal: Where collectives are recorded; None where no flight recorder runs.
        entry: Integers that describe the collective in progress, or the last one.
    """

    def __init__(self) -> None:
        self.journal: CollectiveJournal | None = None
        self.entry = memoryview(array("q", bytes(ENTRY)))


latest = Latest()
