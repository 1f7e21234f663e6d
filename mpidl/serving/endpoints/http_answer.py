"""Sends HTTP responses with backpressure, and disconnects clients that read too slowly."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from socket import SO_LINGER, SOL_SOCKET
from typing import Any

import msgspec

Send = Callable[[dict[str, Any]], Awaitable[None]]
JSON = b"application/json"
HEADER_LENGTH = b"inference-header-content-length"
CONNECTION = "mpidl.connection"  # its transport, in the state of a connection
PIECE = 256 << 10  # bytes of a response that a client must read within the timeout
POLL = 0.02  # seconds between checks of the write buffer


class Answer(msgspec.Struct):
    """An HTTP response.

    Attributes:
        kind: The Content-Type.
        json_size: Size of the body's JSON header, if binary tensors follow it.
        headers: Additional headers.
        events: For a streamed response, the chunks of the body.
    """

    body: bytes = b""
    status: int = 200
    kind: bytes = JSON
    json_size: int | None = None
    headers: tuple[tuple[bytes, bytes], ...] = ()
    events: AsyncGenerator[bytes, None] | None = None


def cut_off(connection: asyncio.Transport) -> None:
    """Reset a connection and discard unsent data.

    Without SO_LINGER, the kernel would keep trying to deliver its buffer for minutes.
    """
    connection.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
    connection.abort()


class AnswerSender:
    """Sends a response in chunks.

    Args:
        scope: The ASGI scope, in which the protocol class has stored the connection.
        limit: Timeout in seconds for the client to read each chunk.
    """

    def __init__(self, scope: dict[str, Any], send: Send, limit: float) -> None:
        self._connection = scope.get("state", {}).get(CONNECTION)
        self._waits = any(name == b"expect" for name, _ in scope.get("headers", ()))
        self._send = send
        self._limit = limit

    async def take(self, answer: Answer) -> None:
        """Send a response and wait until it is flushed; reset the connection on a timeout."""
        try:
            async with asyncio.timeout(self._limit) as left:
                if answer.events is None:
                    await self._take_body(answer, left)
                else:
                    await self._take_events(answer, answer.events, left)
        except TimeoutError:
            if self._connection is not None:
                cut_off(self._connection)
                await asyncio.sleep(0)  # let the protocol class see the disconnect first

    async def _take_body(self, answer: Answer, left: asyncio.Timeout) -> None:
        headers = [(b"content-type", answer.kind), (b"content-length", b"%d" % len(answer.body))]
        headers += answer.headers
        if answer.json_size is not None:
            headers.append((HEADER_LENGTH, b"%d" % answer.json_size))
        if self._waits and answer.status >= 400:
            headers.append((b"connection", b"close"))  # the client may or may not send the body
        await self._start(answer, headers)
        body = memoryview(answer.body)
        for start in range(0, max(1, len(body)), PIECE):
            piece, last = body[start : start + PIECE], start + PIECE >= len(body)
            await self._send(
                {"type": "http.response.body", "body": bytes(piece), "more_body": not last}
            )
            await self._taken()
            self._extend(left)

    async def _take_events(
        self, answer: Answer, parts: AsyncGenerator[bytes, None], left: asyncio.Timeout
    ) -> None:
        await self._start(answer, [(b"content-type", answer.kind), (b"cache-control", b"no-cache")])
        async with aclosing(parts) as events:
            left.reschedule(None)  # no timeout while the next event is generated
            async for part in events:
                self._extend(left)
                await self._send({"type": "http.response.body", "body": part, "more_body": True})
                await self._taken()
                left.reschedule(None)
            await self._send({"type": "http.response.body", "body": b""})

    async def _start(self, answer: Answer, headers: list[tuple[bytes, bytes]]) -> None:
        start = {"type": "http.response.start", "status": answer.status, "headers": headers}
        await self._send(start)

    def _extend(self, left: asyncio.Timeout) -> None:
        left.reschedule(asyncio.get_running_loop().time() + self._limit)

    async def _taken(self) -> None:
        """Wait until the connection's write buffer is empty."""
        while self._connection is not None and self._connection.get_write_buffer_size():
            if self._connection.is_closing():
                return
            await asyncio.sleep(POLL)
