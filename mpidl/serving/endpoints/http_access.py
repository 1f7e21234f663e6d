"""Who a request over REST is from, and whether it may ask for what it asks for."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from mpidl.extras import load_extra
from mpidl.serving.access.rules import AccessRules, Peer, sees
from mpidl.serving.endpoints.http_answer import CONNECTION
from mpidl.serving.protocol.errors import Forbidden

if TYPE_CHECKING:
    from mpidl.security.identity.subject import Subject

# Nobody can register a name below these (RFC 6761, RFC 6762, ICANN 2024)
RESERVED = ("localhost", "local", "internal")
MOST_HEAD = 64 << 10  # bytes of the header of a request that are held until it is whole
_UPGRADE = re.compile(rb"\r\nUpgrade:", re.IGNORECASE)
CERTIFICATE = "mpidl.certificate"  # in the state of a connection


def get_header(scope: dict[str, Any], name: bytes) -> bytes | None:
    """A header of a request; None: it has none of that name.

    Args:
        scope: `scope` of ASGI.
        name: In small letters.
    """
    return next((value for key, value in scope["headers"] if key == name), None)


def admit(access: AccessRules, scope: dict[str, Any], parts: list[str]) -> Subject | None:
    """Whom a request is from, if it may ask for what it asks for; before its body is read.

    Args:
        scope: `scope` of ASGI, in which `Protocol` has put the client's certificate.
        parts: Parts of the path, between slashes.

    Raises:
        ServingError: It may not.
    """
    if access.is_open or parts[:2] == ["v2", "health"]:
        return None
    header = get_header(scope, b"authorization")
    client = scope.get("client") or ("",)
    certificate = scope.get("state", {}).get(CERTIFICATE)
    subject = access.admit(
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
    """Whether a name of a server cannot belong to a site on the internet.

    Args:
        host: Name or address, with or without a port.
        allowed: Further names; one that begins with a dot stands for all below it.
    """
    name = re.sub(r":\d+\Z", "", host).strip("[]").rstrip(".").lower()
    with suppress(ValueError):
        return bool(ipaddress.ip_address(name))
    if "." not in name or name.rpartition(".")[2] in RESERVED:
        return True
    own = (socket.gethostname(), *allowed)
    return any(
        name.endswith(one) if one.startswith(".") else name == one for one in map(str.lower, own)
    )


def check_host(access: AccessRules, allowed: Collection[str], scope: dict[str, Any]) -> None:
    """Refuse a page whose site has given its own name the address of this machine (DNS rebinding).

    Programs may use any name. Browsers send at least one of two headers, and a third one only to
    addresses that are encrypted or local. A server without an identity does not encrypt: there, a
    proxy has passed the request on, with a certificate for the name.

    Args:
        access: The server's rules; where they ask who is there, any name will do.
        allowed: See `is_known`.
        scope: `scope` of ASGI.

    Raises:
        Forbidden: It is from such a page.
    """
    headers = dict(scope["headers"])
    browser = b"accept-language" in headers or b"origin" in headers
    host = headers.get(b"host", b"").decode("latin-1")
    direct = browser and b"sec-fetch-site" not in headers
    if access.is_open and direct and not is_known(host, allowed):
        raise Forbidden(
            f"browsers may not reach this server by the name {host[:200]!r}",
            remedy="use localhost and an SSH tunnel, or add the name to server.allowed_hosts in "
            "models.toml",
            where="",
            setting="server.allowed_hosts",
        )


def check_origin(access: AccessRules, allowed: Collection[str], scope: dict[str, Any]) -> None:
    """Refuse what a page of another site sends from somebody's browser.

    Args:
        allowed: See `is_known`.
        scope: `scope` of a POST, for which browsers always name the origin.

    Raises:
        Forbidden: It is from such a page.
    """
    origin = get_header(scope, b"origin")
    if origin is None:
        return
    site = get_header(scope, b"sec-fetch-site")  # right behind a proxy too
    host = origin.partition(b"://")[2]
    accepted = host == get_header(scope, b"host") if site is None else site == b"same-origin"
    if access.is_open and scope["path"].startswith("/v2/repository/models/"):
        accepted = accepted and is_known(host.decode("latin-1"), allowed)  # a hub has many pages
    if not accepted:
        raise Forbidden(
            f"a page of {origin.decode('latin-1')[:200]} may not ask this server for that",
            remedy="use the page of the server itself, or a program",
        )


class _HeaderTimeout:
    """Closes a connection unless a whole header comes: idle ones would lock others out.

    Args:
        limit: Seconds.
    """

    def __init__(self, transport: asyncio.Transport, limit: float) -> None:
        self._transport = transport
        self._limit = limit
        self._timer: asyncio.TimerHandle | None = None
        self.start()

    def start(self) -> None:
        """Wait for a header, from now on unless this waits already."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._limit, self._transport.abort)

    def stop(self) -> None:
        """It has come, or the connection has ended."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Heads:
    """The headers of requests, whole, without the offer of another protocol.

    The parser would take the body for that protocol, which RFC 9110, 7.8 does not allow.
    """

    def __init__(self) -> None:
        self._head = b""  # of a request that has not come whole
        self.within = False  # the body of a request

    def feed(self, data: bytes) -> bytes:
        """What the parser gets; nothing before a header is whole."""
        if self.within:
            return data
        data, self._head = self._head + data, b""
        end = data.find(b"\r\n\r\n")
        if end < 0 and data.startswith(b"POST ") and len(data) <= MOST_HEAD:
            self._head = data
            return b""
        return _UPGRADE.sub(b"\r\nX-Upgrade:", data[: max(end, 0)]) + data[max(end, 0) :]


def make_protocol(limit: float) -> type[asyncio.Protocol]:
    """uvicorn's protocol, which also tells the application the certificate of its client.

    Args:
        limit: Seconds in which a client must have sent the header of a request.
    """
    base: Any = load_extra("uvicorn.protocols.http.httptools_impl", "serving over REST")

    class Protocol(base.HttpToolsProtocol):  # type: ignore[misc]
        """One connection."""

        app_state: dict[str, Any]

        def connection_made(self, transport: Any) -> None:
            """The handshake is over."""
            found = transport.get_extra_info("ssl_object")
            known = {} if found is None else {CERTIFICATE: found.getpeercert(True)}
            self.app_state = {**self.app_state, CONNECTION: transport, **known}
            super().connection_made(transport)
            self._heads = _Heads()
            self._timeout = _HeaderTimeout(transport, limit)

        def data_received(self, data: bytes) -> None:
            """Some bytes of a request, maybe of its header."""
            if data := self._heads.feed(data):
                super().data_received(data)
            if self.cycle is None or self.cycle.response_complete:
                self._timeout.start()

        def on_headers_complete(self) -> None:
            """A request begins."""
            self._timeout.stop()
            self._heads.within = True
            super().on_headers_complete()

        def on_message_complete(self) -> None:
            """A request has come whole."""
            self._heads.within = False
            super().on_message_complete()

        def connection_lost(self, exc: Exception | None) -> None:
            """The connection has ended."""
            self._timeout.stop()
            super().connection_lost(exc)

    return Protocol
