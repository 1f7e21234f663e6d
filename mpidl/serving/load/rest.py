"""Load generation over REST, with a minimal HTTP client and binary tensors."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from mpidl.serving.access.tls import Login
from mpidl.serving.client.rest import HEADER_LENGTH, Address, Client, encode_request, model_path
from mpidl.serving.load.measure import OK

MAX_HEAD, MAX_BODY = 1 << 16, 1 << 28  # bytes of an answer
_STATUS = re.compile(rb"HTTP/1\.[01] ([1-5][0-9][0-9])(?: |\r)")
_LENGTH = re.compile(rb"\r\ncontent-length:[ \t]*([0-9]{1,12})[ \t]*\r", re.IGNORECASE)
_CLOSE = re.compile(rb"\r\nconnection:[ \t]*close[ \t]*\r", re.IGNORECASE)


class MalformedAnswer(Exception):
    """The response is not HTTP with a Content-Length."""


class RestConnection:
    """Sends the encoded request `message` repeatedly, reconnecting if the server disconnects.

    `timeout` is in seconds per request.
    """

    def __init__(self, address: Address, message: bytes, timeout: float) -> None:
        self._address = address
        self._message = message
        self._timeout = timeout
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None

    async def request(self) -> tuple[int, bytes]:
        """Send the request and return the response's status and body.

        Raises:
            OSError: The connection failed, or timed out (TimeoutError).
            MalformedAnswer: The response cannot be parsed.
        """
        try:
            async with asyncio.timeout(self._timeout):
                return await self._exchange()
        except BaseException:
            self._hang_up()  # a late response must not be taken for the next request's
            raise

    async def send(self) -> str:
        """Send the request; return OK, the HTTP status, "connection", "malformed" or "timeout"."""
        try:
            status, _ = await self.request()
        except TimeoutError:
            return "timeout"
        except OSError:
            return "connection"
        except MalformedAnswer:
            return "malformed"
        return OK if status == 200 else str(status)

    async def close(self) -> None:
        self._hang_up()

    def _hang_up(self) -> None:
        if self._writer is not None:
            self._writer.close()
        self._reader = self._writer = None

    async def _exchange(self) -> tuple[int, bytes]:
        if self._reader is None or self._writer is None or self._reader.at_eof():
            self._hang_up()
            self._reader, self._writer = await asyncio.open_connection(
                self._address.host, self._address.port, limit=MAX_HEAD
            )
        self._writer.write(self._message)
        try:
            head = await self._reader.readuntil(b"\r\n\r\n")
            status, length = _STATUS.match(head), _LENGTH.search(head)
            if status is None or length is None or int(length[1]) > MAX_BODY:
                raise MalformedAnswer
            body = await self._reader.readexactly(int(length[1]))
        except asyncio.IncompleteReadError as error:
            raise ConnectionResetError("the server has closed the connection") from error
        except asyncio.LimitOverrunError as error:
            raise MalformedAnswer from error
        if _CLOSE.search(head):
            self._hang_up()
        return int(status[1]), body


class Rest:
    """The `LoadProtocol` for REST."""

    PORT = 8000

    @staticmethod
    def ask(address: Address, timeout: float) -> Client:
        return Client(
            address.host, address.port, timeout, login=Login(token_file=address.token_file)
        )

    @staticmethod
    def encode(address: Address, model: str, inputs: Mapping[str, NDArray[Any]]) -> bytes:
        """Encode a complete HTTP inference request, including its headers."""
        body, head = encode_request(inputs)
        lines = [
            f"POST {model_path(model)}/infer HTTP/1.1",
            f"Host: {address.text}",
            "Content-Type: application/octet-stream",
            f"Content-Length: {len(body)}",
            f"{HEADER_LENGTH}: {head}",
            *(f"{name}: {value}" for name, value in address.read_headers()),
        ]
        return "\r\n".join([*lines, "", ""]).encode() + body

    connect = RestConnection
