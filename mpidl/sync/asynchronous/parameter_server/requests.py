"""The requests of workers, which the dense protocol and the row protocol share."""

from __future__ import annotations

from enum import IntEnum

from mpidl.sync.asynchronous.progress import ProgressEngine, RunningTransfer

TAG = 1  # of MPI


class RequestKind(IntEnum):
    """The type of a worker's message."""

    PUSH = 0  # a gradient: number, learning rate
    ASK = 1  # wants parameters, without a gradient: its first step of an epoch
    DONE = 2  # takes no more steps in this epoch
    PAUSE = 3  # takes none until it asks again
    ROWS = 4  # wants rows of a table, during its pass; see rows.py
    CANCEL = 5  # like DONE, and no other worker gets a further step either
    SKIP = 6  # has used up a step without a gradient, and wants the next


def await_transfer(
    engine: ProgressEngine, running: RunningTransfer[None] | None, what: str
) -> None:
    """Wait for a transfer. On one node, a response can take less time than the shortest sleep."""
    if running is not None and not running.is_done:
        with engine.group.during(what):
            engine.wait(lambda: running.is_done, spin=engine.group.node_count == 1)
