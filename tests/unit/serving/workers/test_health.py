"""Workers that fail, are late or recover, and requests that fail everywhere."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from mpidl.comm.codec import unpack_buffer
from mpidl.errors import RankLostError
from mpidl.serving.protocol.messages import Kind, TensorBatch, pack_object, unpack_message
from mpidl.serving.settings import ServerSettings
from mpidl.serving.workers import health
from tests.unit.serving.helpers import FakeTransport, settle, sums, until, with_server

pytestmark = pytest.mark.ci


@pytest.fixture(autouse=True)
def broken(monkeypatch):
    """Return the ranks that fail every batch. All ranks fail on negative inputs."""
    ranks, answer = set(), FakeTransport.answer

    def fail(self, rank, message):
        head, body = unpack_message(message)
        if head.kind == Kind.BATCH and (
            rank in ranks or (unpack_buffer(body, TensorBatch).inputs["x"] < 0).any()
        ):
            self.received(rank, pack_object(head._replace(kind=Kind.FAILED), "ECC error"))
        else:
            answer(self, rank, message)

    monkeypatch.setattr(FakeTransport, "answer", fail)
    monkeypatch.setattr(health, "RECHECK", 0.01)
    return ranks


def states(made):
    return [worker.state for worker in made.dispatcher.workers]


def exceed_timeout(made):
    for worker in made.dispatcher.workers:
        worker.since -= int(1e12)
    made.dispatcher._check_timeouts()


@pytest.mark.parametrize("seed", range(5))
def test_a_broken_worker_is_retired_and_fails_no_valid_request(tmp_path, broken, seed, capsys):
    rng = np.random.default_rng(seed)

    async def test(made):
        broken.add(1)
        while made.dispatcher.workers[0].alive:
            values = rng.choice([-1, 1, 2, 3], rng.integers(1, 12)).tolist()
            replies = await asyncio.gather(*(made.infer((value, 0)) for value in values))
            for value, (status, body) in zip(values, replies, strict=True):
                assert status == 500 if value < 0 else sums(body) == [value]
        assert states(made) == ["retired", "healthy", "healthy"] and made.server.ready
        assert "ECC" in capsys.readouterr().err
        broken.clear()
        await until(lambda: made.dispatcher.workers[0].alive)

    with_server(tmp_path, test, ranks=3, max_batch_size=4)


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_bad_requests_are_retried_once_and_retire_no_worker(tmp_path, ranks):
    async def test(made):
        assert (await made.infer((1, 1)))[0] == 200
        assert (await made.infer((-1, 1)))[0] == 500
        assert len(made.transport.batches) == 1 + min(ranks, 2)
        made.dispatcher.on_change.append(lambda: changes.append(states(made)))
        for _ in range(30):
            assert (await made.infer((-1, 1)))[0] == 500
        await settle()
        assert not changes

    changes = []
    with_server(tmp_path, test, ranks=ranks)


def test_late_workers_are_taken_back_and_get_the_newest_version(tmp_path):
    async def test(made):
        made.transport.hold = True
        slow = asyncio.create_task(made.infer((1, 1)))
        await until(lambda: made.transport.held)
        exceed_timeout(made)
        await until(lambda: len(made.transport.held) == 2)
        exceed_timeout(made)
        status, body = await slow
        assert status == 503 and b"worker_timeout" in body
        assert states(made) == ["late", "late", "healthy"]
        await made.repository.load("m")
        made.transport.hold = False
        made.transport.release()
        await until(lambda: len(made.repository.find("m").workload.workers) == 3)
        assert states(made) == ["healthy"] * 3 and made.transport.unloaded == [1] * 3
        assert made.transport.whole and sums((await made.infer((1, 2)))[1]) == [3]

    with_server(tmp_path, test, ranks=3)


@pytest.mark.parametrize("state", ["lost", "late", "retired"])
def test_a_server_without_workers_is_not_ready_and_ends(tmp_path, broken, monkeypatch, state):
    async def test(made):
        outage = asyncio.create_task(made.server.health.wait_for_outage())
        await made.infer((1, 1))
        assert made.server.ready and not outage.done()
        broken.add(1)
        made.transport.hold = state != "retired"
        requests = asyncio.gather(*(made.infer((1, 1)) for _ in range(3)))
        await until(lambda: len(made.transport.batches) > 1)
        if state == "lost":
            made.transport.lost(1)
        elif state == "late":
            exceed_timeout(made)
        assert all(status >= 500 for status, _ in await requests)
        error = await outage
        assert isinstance(error, RankLostError) and state in error.what
        assert (await made.post("/v2/health/ready", method="GET"))[0] == 503
        assert not list(made.repository.index(ready=True))

    monkeypatch.setattr(health, "GRACE", 0.01)
    with_server(tmp_path, test, server=ServerSettings(worker_timeout=0.2))


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_cause_that_all_workers_share_retires_none(tmp_path, ranks):
    async def test(made):
        def fail(rank, message):
            head = unpack_message(message)[0]._replace(kind=Kind.FAILED)
            made.transport.received(rank, pack_object(head, "no such file"))

        assert (await made.infer((1, 1)))[0] == 200
        made.transport.answer = fail
        for _ in range(10):
            assert (await made.infer((1, 1)))[0] == 500
        await until(lambda: not made.server.health._checks)
        assert states(made) == ["healthy"] * ranks

    with_server(tmp_path, test, ranks=ranks)
