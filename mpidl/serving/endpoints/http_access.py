"""HTTP connections: authentication, cross-site request protection, timeouts and backpressure."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
import struct
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from socket import SO_LINGER, SOL_SOCKET
from typing import TYPE_CHECKING, Any

import msgspec

from mpidl.base.extras import load_extra
from mpidl.serving.access.rules import AccessRules, Peer, sees
from mpidl.serving.protocol.errors import Forbidden

if TYPE_CHECKING:
    from mpidl.security.identity.subject import Subject

Send = Callable[[dict[str, Any]], Awaitable[None]]
JSON = b"application/json"
EVENTS = b"text/event-stream; charset=utf-8"
HEADER_LENGTH = b"inference-header-content-length"
CONNECTION = "mpidl.connection"  # its transport, in the state of a connection
PIECE = 256 << 10  # bytes of a response that a client must read within the timeout
POLL = 0.02  # maximum seconds between checks of the write buffer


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
        self._expects_continue = any(name == b"expect" for name, _ in scope.get("headers", ()))
        self._send = send
        self._limit = limit

    async def take(self, answer: Answer) -> None:
        """Send a response and wait until it is flushed; reset the connection on a timeout."""
        try:
            async with asyncio.timeout(self._limit) as left:
                if answer.events is None:
                    await self._send_body(answer, left)
                else:
                    await self._send_events(answer, answer.events, left)
        except TimeoutError:
            if self._connection is not None:
                cut_off(self._connection)
                await asyncio.sleep(0)  # let the protocol class see the disconnect first

    async def _send_body(self, answer: Answer, left: asyncio.Timeout) -> None:
        headers = [(b"content-type", answer.kind), (b"content-length", b"%d" % len(answer.body))]
        headers += answer.headers
        if answer.json_size is not None:
            headers.append((HEADER_LENGTH, b"%d" % answer.json_size))
        if self._expects_continue and answer.status >= 400:
            headers.append((b"connection", b"close"))  # the client may or may not send the body
        await self._start(answer, headers)
        body = memoryview(answer.body)
        for start in range(0, max(1, len(body)), PIECE):
            piece, last = body[start : start + PIECE], start + PIECE >= len(body)
            await self._send(
                {"type": "http.response.body", "body": bytes(piece), "more_body": not last}
            )
            await self._flushed()
            self._extend(left)

    async def _send_events(
        self, answer: Answer, parts: AsyncGenerator[bytes, None], left: asyncio.Timeout
    ) -> None:
        await self._start(answer, [(b"content-type", answer.kind), (b"cache-control", b"no-cache")])
        async with aclosing(parts) as events:
            left.reschedule(None)  # no timeout while the next event is generated
            async for part in events:
                self._extend(left)
                await self._send({"type": "http.response.body", "body": part, "more_body": True})
                await self._flushed()
                left.reschedule(None)
            await self._send({"type": "http.response.body", "body": b""})

    async def _start(self, answer: Answer, headers: list[tuple[bytes, bytes]]) -> None:
        start = {"type": "http.response.start", "status": answer.status, "headers": headers}
        await self._send(start)

    def _extend(self, left: asyncio.Timeout) -> None:
        left.reschedule(asyncio.get_running_loop().time() + self._limit)

    async def _flushed(self) -> None:
        """Wait until the connection's write buffer is empty."""
        pause = POLL / 16
        while self._connection is not None and self._connection.get_write_buffer_size():
            if self._connection.is_closing():
                return
            await asyncio.sleep(pause)
            pause = min(2 * pause, POLL)


# Nobody can register a name below these (RFC 6761, RFC 6762, ICANN 2024)
RESERVED = ("localhost", "local", "internal")
MAX_HEAD = 64 << 10  # maximum bytes buffered of an incomplete request header
_UPGRADE = re.compile(rb"\r\nUpgrade:", re.IGNORECASE)
CERTIFICATE = "mpidl.certificate"  # in the state of a connection


def get_header(scope: dict[str, Any], name: bytes) -> bytes | None:
    """Return the header with this lowercase name from an ASGI scope, or None."""
    headers: list[tuple[bytes, bytes]] = scope["headers"]
    for key, value in headers:  # several times per request; a generator takes twice as long
        if key == name:
            return value
    return None


def is_anonymous_readiness(access: AccessRules, scope: dict[str, Any], parts: list[str]) -> bool:
    """Return whether a client lacks the required credentials, and asks if a model is ready.

    Triton's client takes status 401 for "not ready", and would wait forever. It gets the server's
    public readiness instead, which reveals no model, and the error with its next request.
    """
    match parts:
        case ["v2", "models", _, "ready"] | ["v2", "models", _, "versions", _, "ready"]:
            certificate = scope.get("state", {}).get(CERTIFICATE)
            return not (access.is_open or certificate or get_header(scope, b"authorization"))
    return False


def authenticate_peer(
    access: AccessRules, scope: dict[str, Any], parts: list[str]
) -> Subject | None:
    """Authenticate and authorize a request before reading its body; return its subject.

    A request under /v1 names its model in the body, so its handler checks the permission.

    Args:
        scope: The ASGI scope, in which `make_protocol` has stored the client's certificate.
        parts: The components of the URL path.

    Raises:
        ServingError: The request is not authenticated or not allowed.
    """
    if access.is_open or parts[:2] == ["v2", "health"]:
        return None
    header = get_header(scope, b"authorization")
    client = scope.get("client") or ("",)
    certificate = scope.get("state", {}).get(CERTIFICATE)
    subject = access.authenticate_peer(
        Peer(client[0], certificate, None if header is None else header.decode("latin-1"))
    )
    match parts:
        case ["metrics"] | ["v2", "models", "stats"] | ["v2", "models", _, *_, "stats"]:
            access.require(subject, "metrics")
        case ["v2", "models", name, *_, ("infer" | "generate" | "generate_stream")]:
            access.require(subject, "infer", name)
        case ["v2", "repository", "models", name, *_]:
            access.require(subject, "load", name)
        case ["v2", "models", name, *_]:
            if not sees(access, subject, name):
                access.require(subject, "infer", name)
    return subject


def is_known(host: str, allowed: Collection[str]) -> bool:
    """Return whether a host name is in `allowed`, or is an IP address or a local name.

    Args:
        host: A name or IP address, with an optional port.
        allowed: Additional names; a leading dot matches all subdomains.
    """
    name = re.sub(r":\d+\Z", "", host).strip("[]").rstrip(".").lower()
    with suppress(ValueError):
        return bool(ipaddress.ip_address(name))
    if "." not in name or name.rpartition(".")[2] in RESERVED:
        return True
    names = (socket.gethostname(), *allowed)
    return any(
        name.endswith(known) if known.startswith(".") else name == known
        for known in map(str.lower, names)
    )


def check_host(access: AccessRules, allowed: Collection[str], scope: dict[str, Any]) -> None:
    """Reject a browser request with an unknown Host header, to prevent DNS rebinding.

    Only servers without an identity (and thus without TLS) need this check. A request counts as
    coming from a browser if it has an Accept-Language or Origin header.

    Requests with a Sec-Fetch-Site header are accepted. Browsers send that header only to local or
    HTTPS addresses, and an HTTPS request must have passed a proxy with a certificate for the host
    name.

    Raises:
        Forbidden: The host name is not allowed.
    """
    headers = dict(scope["headers"])
    browser = b"accept-language" in headers or b"origin" in headers
    host = headers.get(b"host", b"").decode("latin-1")
    direct = browser and b"sec-fetch-site" not in headers
    if not access.has_identity and direct and not is_known(host, allowed):
        raise Forbidden(
            f"browsers may not reach this server by the name {host[:200]!r}",
            remedy="use localhost and an SSH tunnel, or add the name to server.allowed_hosts in "
            "models.toml",
            setting="server.allowed_hosts",
        )


def check_origin(access: AccessRules, allowed: Collection[str], scope: dict[str, Any]) -> None:
    """Raise Forbidden for a POST that a page of another origin sends from a browser (CSRF)."""
    origin = get_header(scope, b"origin")
    if origin is None:
        return
    site = get_header(scope, b"sec-fetch-site")  # reliable even through a proxy
    host = origin.partition(b"://")[2]
    accepted = host == get_header(scope, b"host") if site is None else site == b"same-origin"
    if not access.has_identity and scope["path"].startswith("/v2/repository/models/"):
        accepted = accepted and is_known(host.decode("latin-1"), allowed)  # hubs share one origin
    if not accepted:
        raise Forbidden(
            f"a page of {origin.decode('latin-1')[:200]} may not ask this server: cross-origin "
            "POST requests are forbidden",
            remedy="use the server's own web page, or a client that is not a browser",
        )


class _HeaderTimeout:
    """Aborts a connection that sends no complete request header within `limit` seconds.

    Otherwise idle connections could use up the connection limit.
    """

    def __init__(self, transport: asyncio.Transport, limit: float) -> None:
        self._transport = transport
        self._limit = limit
        self._timer: asyncio.TimerHandle | None = None
        self.start()

    def start(self) -> None:
        """Start the timer unless it is already running."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._limit, self._transport.abort)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Heads:
    """Buffers HTTP request headers and hides their Upgrade field from the HTTP parser.

    If the parser saw that field, it would treat the request body as data of the upgraded protocol,
    contrary to RFC 9110, 7.8.
    """

    def __init__(self) -> None:
        self._head = b""  # the incomplete header
        self.within = False  # whether a request body is being received

    def feed(self, data: bytes) -> bytes:
        """Return the bytes to pass to the parser, holding back an incomplete POST header."""
        if self.within:
            return data
        data, self._head = self._head + data, b""
        end = data.find(b"\r\n\r\n")
        if end < 0 and data.startswith(b"POST ") and len(data) <= MAX_HEAD:
            self._head = data
            return b""
        return _UPGRADE.sub(b"\r\nX-Upgrade:", data[: max(end, 0)]) + data[max(end, 0) :]


def make_protocol(limit: float) -> type[asyncio.Protocol]:
    """Return a uvicorn protocol class that passes the client's certificate to the application.

    Args:
        limit: Timeout in seconds for receiving a request's header.
    """
    base: Any = load_extra("uvicorn.protocols.http.httptools_impl", "serving over REST")

    class Protocol(base.HttpToolsProtocol):  # type: ignore[misc]
        app_state: dict[str, Any]

        def connection_made(self, transport: Any) -> None:
            tls = transport.get_extra_info("ssl_object")
            known = {} if tls is None else {CERTIFICATE: tls.getpeercert(True)}
            self.app_state = {**self.app_state, CONNECTION: transport, **known}
            super().connection_made(transport)
            self._heads = _Heads()
            self._timeout = _HeaderTimeout(transport, limit)

        def data_received(self, data: bytes) -> None:
            if data := self._heads.feed(data):
                super().data_received(data)
            if self.cycle is None or self.cycle.response_complete:
                self._timeout.start()

        def on_headers_complete(self) -> None:
            self._timeout.stop()
            self._heads.within = True
            super().on_headers_complete()

        def on_message_complete(self) -> None:
            self._heads.within = False
            super().on_message_complete()

        def connection_lost(self, exc: Exception | None) -> None:
            self._timeout.stop()
            super().connection_lost(exc)

    return Protocol
