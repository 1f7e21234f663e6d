"""Who is ended after a loss: ranks that neither answer nor are known to be lost."""

from __future__ import annotations

from typing import Any

import pytest

from mpidl.comm import mpi
from mpidl.comm.fault import survive


class Ranks:
    """A communicator in which rank 1 is there, 2 does not answer, and 3 is known to be lost."""

    def __init__(self) -> None:
        self.told: list[int] = []

    def _refuse_lost(self, rank: int) -> None:
        if rank == 3:
            raise mpi.load().Exception(mpi.load().ERR_OTHER)

    def Isend(self, message: bytes, rank: int, tag: int) -> None:
        self._refuse_lost(rank)
        self.told.append(rank)

    def Iprobe(self, rank: int, tag: int) -> bool:
        self._refuse_lost(rank)
        return rank == 1


def test_only_ranks_that_do_not_answer_are_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[Any] = []
    comm: Any = Ranks()
    survive.PresenceCheck(comm, [1, 2, 3], ended.append).look()
    assert comm.told == [1, 2] and not ended  # there is time to answer
    monkeypatch.setattr(survive, "GRACE", -1.0)
    called = survive.PresenceCheck(comm, [1, 2, 3], ended.append)
    called.look()
    called.look()
    assert ended == [[2]]
