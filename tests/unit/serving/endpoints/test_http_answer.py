"""Answers that a client does not take."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import nullcontext
from typing import Any, TypeVar

import pytest
import uvicorn

from mpidl.serving.endpoints.http_access import (
    CONNECTION,
    PIECE,
    Answer,
    AnswerSender,
    make_protocol,
)

pytestmark = pytest.mark.ci

T = TypeVar("T")


class Slow:
    """A connection whose client takes so many bytes, and then none."""

    def __init__(self, takes: int) -> None:
        self.takes, self.sent, self.aborted = takes, 0, False
        self.ends = 0
        self.socket = socket.socket()

    async def send(self, message: dict[str, Any]) -> None:
        self.sent += len(message.get("body", b""))
        self.ends += message["type"].endswith("body") and not message.get("more_body")

    def get_write_buffer_size(self) -> int:
        return max(0, self.sent - self.takes)

    def is_closing(self) -> bool:
        return self.aborted

    def get_extra_info(self, name: str) -> socket.socket:
        return self.socket

    def abort(self) -> None:
        self.aborted = True


def run_server(application: Any, ask: Callable[[int], Awaitable[T]]) -> T:
    """What a client finds out, which is told the port."""

    async def run() -> T:
        # uvicorn's own logging would close the streams of all handlers of this process
        options: Any = {"lifespan": "off", "log_level": "error", "log_config": None}
        config = uvicorn.Config(application, http=make_protocol(5), ws="none", **options)
        config.load()
        server = uvicorn.Server(config)
        server.capture_signals = nullcontext  # type: ignore[assignment,method-assign]
        with socket.create_server(("127.0.0.1", 0)) as listener:
            task = asyncio.create_task(server.serve([listener]))
            found = await ask(listener.getsockname()[1])
            server.should_exit = True
            await task
        return found

    return asyncio.run(run())


def take(client: Slow, answer: Answer) -> None:
    taker = AnswerSender({"state": {CONNECTION: client}}, client.send, 0.1)
    asyncio.run(taker.take(answer))


@pytest.mark.parametrize("size", [0, 10, PIECE, 3 * PIECE + 1])
def test_an_answer_is_sent_whole(size: int) -> None:
    client = Slow(size)
    take(client, Answer(bytes(size)))
    assert client.sent == size and client.ends == 1 and not client.aborted


def test_a_client_that_stops_reading_is_cut_off() -> None:
    """And gets no more than it can take, so that the server holds one piece for it."""
    client = Slow(PIECE)
    take(client, Answer(bytes(10 * PIECE)))
    assert client.aborted and client.sent == 2 * PIECE


def test_nothing_is_kept_for_a_client_that_is_cut_off(capfd: pytest.CaptureFixture[str]) -> None:
    """Neither by this process nor by the system, whose buffers are larger than the client's."""

    async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        await AnswerSender(scope, send, 0.1).take(Answer(bytes(32 << 20)))

    async def ask(port: int) -> int:
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            poll = select.poll()
            poll.register(client, 0)  # errors and the end are always told
            found = await asyncio.to_thread(poll.poll, 10_000)
            return found[0][1] if found else 0

    assert run_server(application, ask) & select.POLLERR
    assert "ASGI" not in capfd.readouterr().err


def test_events_may_wait_but_clients_may_not() -> None:
    async def events(pause: float) -> AsyncGenerator[bytes, None]:
        for _ in range(3):
            await asyncio.sleep(pause)
            yield b"data"

    patient = Slow(100)
    take(patient, Answer(events=events(0.15)))
    assert patient.sent == 12 and patient.ends == 1 and not patient.aborted
    stuck = Slow(4)
    take(stuck, Answer(events=events(0.0)))
    assert stuck.aborted and stuck.sent == 8


@pytest.mark.parametrize("pieces", [1, 7])
def test_a_request_that_offers_another_protocol_keeps_its_body(pieces: int) -> None:
    """As of Java's client and `curl --http2`, in one packet or several."""
    seen: list[tuple[str, bytes]] = []

    async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        body, more = b"", True
        while more:
            message = await receive()
            body, more = body + message["body"], message.get("more_body", False)
        seen.append((scope["path"], body))
        await AnswerSender(scope, send, 5).take(Answer(b"taken"))

    async def ask(port: int) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        step = -(-len(REQUEST) // pieces)
        for start in range(0, len(REQUEST), step):
            writer.write(REQUEST[start : start + step])
            await asyncio.sleep(0.01)
        answer = await reader.read()
        writer.close()
        return answer

    answer = run_server(application, ask)
    assert seen == [("/a", b'{"x": 1}'), ("/b", b"")] and answer.count(b"taken") == 2


REQUEST = (
    b"POST /a HTTP/1.1\r\nHost: x\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
    b'HTTP2-Settings: AAEAAEAA\r\nContent-Length: 8\r\n\r\n{"x": 1}'
    b"GET /b HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
)
