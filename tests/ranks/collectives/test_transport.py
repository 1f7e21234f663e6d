"""Messages between rank 0 of a server and the others, on one node and on several."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from mpidl.comm.context import Context
from mpidl.serving.protocol.messages import Buffer, Head, Kind, pack_message, unpack_message
from mpidl.serving.workers.transport import (
    MpiTransport,
    RankConnection,
    answer_messages,
    connect_ranks,
)

pytestmark = pytest.mark.mpi
SIZES = (0, 100, 5_000, 3_000_000)  # bytes: sent at once, and those that the other side has to take


async def ask(transport: MpiTransport) -> list[tuple[int, Head]]:
    """Send messages of all sizes to all ranks, and wait for the answers."""
    answers: list[tuple[int, Head]] = []
    wanted, done = 3 * len(SIZES) * len(transport.ranks), asyncio.Event()

    def received(rank: int, message: Buffer) -> None:
        answers.append((rank, unpack_message(message)[0]))
        if len(answers) == wanted:
            done.set()

    transport.start(received, lambda rank: pytest.fail(f"rank {rank} is lost"))
    try:
        for number in range(3 * len(SIZES)):
            body = bytes(SIZES[number % len(SIZES)])
            for rank in transport.ranks:
                transport.send(rank, pack_message(Head(Kind.BATCH, 1, number), body))
        async with asyncio.timeout(60):
            await done.wait()
    finally:
        transport.close()
    return answers


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("one_node", [True, False])
def test_each_message_has_one_answer(context: Context, one_node: bool) -> None:
    connections = connect_ranks(context)
    if one_node:
        assert all(one.wakes for one in connections)
    else:
        connections = [RankConnection(context.comm, one.rank) for one in connections]
    if not context.is_root:
        assert answer_messages(context, connections[0])
        return
    transport = MpiTransport(connections)
    answers: Any = asyncio.run(ask(transport))
    assert transport.whole
    for rank in transport.ranks:
        heads = [head for sender, head in answers if sender == rank]
        assert [head.number for head in heads] == list(range(3 * len(SIZES)))
        assert {head.kind for head in heads} == {Kind.FAILED}  # no rank has a model
