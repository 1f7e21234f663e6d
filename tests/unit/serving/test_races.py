"""Interleavings of the event loop with helper threads and with canceled tasks."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from mpidl.serving.endpoints import channel
from mpidl.serving.protocol.messages import Head, Kind, TensorBatch, pack_values
from tests.support.serving.channel import beside_channel, gone, put
from tests.unit.serving.helpers import Made, rows_of, settle, until, with_server

pytestmark = pytest.mark.ci


def test_a_stale_listing_does_not_answer_a_request_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pause, listed, resume = threading.Event(), threading.Event(), threading.Event()
    list_requests = channel.FileEndpoint._list

    def slow_listing(*arguments: Any) -> Any:
        requests = list_requests(*arguments)
        if pause.is_set():
            listed.set()
            resume.wait(20)
        return requests

    async def test(made: Made, folder: Path) -> None:
        made.transport.hold = True
        request = put(folder, x=rows_of(1))
        await until(lambda: made.transport.held)
        pause.set()
        await until(listed.is_set)
        made.transport.hold = False
        made.transport.release()
        await gone(request)
        await settle()
        resume.set()
        await gone(put(folder, "later", x=rows_of(1)))

    monkeypatch.setattr(channel.FileEndpoint, "_list", slow_listing)
    beside_channel(tmp_path, test)
    answers = sorted(path.name for path in (tmp_path / "channel" / "out" / "m").iterdir())
    assert answers == ["a.npz", "later.npz"]


def test_only_the_event_loop_reads_the_repository(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads, describe = set(), channel.describe_models

    def record(server: Any) -> Any:
        threads.add(threading.current_thread())
        return describe(server)

    async def test(made: Made, folder: Path) -> None:
        await gone(put(folder, x=rows_of(1)))

    monkeypatch.setattr(channel, "describe_models", record)
    beside_channel(tmp_path, test)
    assert threads == {threading.current_thread()}


def test_the_reply_to_a_canceled_call_frees_its_rank(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        call = asyncio.create_task(
            made.dispatcher.call(
                made.dispatcher.workers[0],
                lambda n: pack_values(Head(Kind.BATCH, 1, n), TensorBatch({"x": rows_of(1)}, [1])),
            )
        )
        waiting = asyncio.create_task(made.infer((1, 2)))
        await until(lambda: len(made.repository.find("m").workload.batcher.queue))
        call.cancel()
        await settle()
        made.transport.hold = False
        made.transport.release()
        assert (await waiting)[0] == 200

    with_server(tmp_path, test)


def test_draining_ends_when_the_last_request_expires(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        waiting = asyncio.create_task(made.infer((1, 2), timeout=50_000))
        while not made.repository.find("m").users:
            await asyncio.sleep(0)
        assert await made.server.drain()
        assert (await waiting)[0] == 503

    with_server(tmp_path, test, max_queue_delay_microseconds=10**8)
