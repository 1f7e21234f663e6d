"""The REST front end, an ASGI application. Oversized bodies are rejected before parsing."""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

import msgspec

from mpidl.base.files.decoding import decode_json
from mpidl.errors import wrap
from mpidl.serving.access.rules import visible_models
from mpidl.serving.endpoints.generate import (
    collect_text,
    format_events,
    format_piece,
    parse_text,
    write,
)
from mpidl.serving.endpoints.http_access import (
    EVENTS,
    HEADER_LENGTH,
    JSON,
    Answer,
    AnswerSender,
    Send,
    authenticate_peer,
    check_host,
    check_origin,
    get_header,
    is_anonymous_readiness,
)
from mpidl.serving.endpoints.json_body import check_json, format_response, parse_infer
from mpidl.serving.endpoints.metrics import format_metrics
from mpidl.serving.endpoints.openai_api import (
    ROUTES,
    answer_openai,
    describe_models,
    format_openai_error,
)
from mpidl.serving.models.repository import Version
from mpidl.serving.page import HEADERS, read_page_file
from mpidl.serving.protocol.endpoint import INSTANCE, NEEDS_MODEL
from mpidl.serving.protocol.errors import (
    Forbidden,
    InvalidRequest,
    NotFound,
    ServingError,
    TooLarge,
    TooMany,
    Unavailable,
    other_instance,
    parsing_json,
)
from mpidl.serving.scheduling.outliers import CLIENT
from mpidl.serving.server import Server, max_inputs

Receive = Callable[[], Awaitable[dict[str, Any]]]
TEXT = b"text/plain; version=0.0.4; charset=utf-8"
T = TypeVar("T")
CHALLENGE = ((b"www-authenticate", b"Bearer"),)  # RFC 9110, 15.5.2
INSTANCE_HEADER = INSTANCE.encode()
LARGE = 1 << 15  # responses with this many numbers are encoded in a thread, off the event loop
CODINGS = {b"gzip": 31, b"deflate": 15}  # window bits for zlib


class ClientGone(Exception):
    """The client has closed its connection."""


def _error(error: ServingError, path: str) -> Answer:
    """Return an error response in the format of the API that `path` belongs to."""
    body = msgspec.json.encode({"error": error.text})
    if path.strip("/").partition("/")[0] == "v1":
        body = format_openai_error(error)
    if isinstance(error, TooMany) and math.isfinite(error.retry_after):
        seconds = b"%d" % math.ceil(error.retry_after)
        return Answer(body, error.status, headers=((b"retry-after", seconds),))
    return Answer(body, error.status, headers=CHALLENGE if error.status == 401 else ())


def _json(value: Any) -> Answer:
    return Answer(msgspec.json.encode(value))


def _state(ready: bool, **more: str) -> Answer:
    """Return a readiness response: status 200 or 503, and a JSON body with "ready"."""
    return Answer(msgspec.json.encode({**more, "ready": ready}), 200 if ready else 503)


class Application:
    """The ASGI 3 application."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self._instance = server.instance.encode()

    async def __call__(self, scope: dict[str, Any], receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        reservation = _Reservation(self.server)
        try:
            answer = reservation.count(await self._answer(scope, receive, reservation), scope)
            sender = AnswerSender(scope, send, self.server.settings.body_timeout)
            if answer.events is None:
                await sender.take(answer)
            else:
                await until_gone(receive, sender.take(answer))
        except ClientGone:
            return
        finally:
            reservation.release()

    async def _answer(
        self, scope: dict[str, Any], receive: Receive, reservation: _Reservation
    ) -> Answer:
        try:
            return await self._route(scope, receive, reservation)
        except ServingError as error:
            return _error(error, scope["path"])
        except ClientGone:
            raise
        except Exception as error:
            return _error(ServingError(wrap(error, "answering a request").what), scope["path"])

    async def _route(
        self, scope: dict[str, Any], receive: Receive, reservation: _Reservation
    ) -> Answer:
        """Check access and dispatch a request to its handler."""
        method, parts = scope["method"], scope["path"].strip("/").split("/")
        access, allowed = self.server.access, self.server.settings.allowed_hosts
        check_host(access, allowed, scope)
        if get_header(scope, INSTANCE_HEADER) not in (None, self._instance):
            raise other_instance()
        if method == "GET" and parts[0] in ("", "ui"):  # the web page needs no authentication
            return _page(scope["path"])
        if is_anonymous_readiness(access, scope, parts):
            parts = ["v2", "health", "ready"]
        subject = authenticate_peer(access, scope, parts)
        CLIENT.set(str(subject or ""))
        if method == "GET" and parts[:2] == ["v1", "models"]:
            return _json(describe_models(self.server, subject, "/".join(parts[2:])))
        if method == "GET":
            return self._get(parts)
        if method != "POST":
            raise NotFound(f"there is no {method[:20]} {scope['path'][:200]}")
        check_origin(access, allowed, scope)
        match parts:
            case ["v1", *rest] if (route := "/".join(rest)) in ROUTES:
                body = await reservation.read(scope, receive)
                return await until_gone(receive, answer_openai(self.server, subject, route, body))
            case [
                "v2",
                "models",
                name,
                "versions",
                version,
                ("infer" | "generate" | "generate_stream") as what,
            ]:
                return await self._run(name, version, what, scope, receive, reservation)
            case ["v2", "models", name, ("infer" | "generate" | "generate_stream") as what]:
                return await self._run(name, "", what, scope, receive, reservation)
            case ["v2", "repository", "index"]:
                body = await reservation.read(scope, receive)
                models = [*self.server.repository.index(ready=_options(body).get("ready") is True)]
                visible = set(visible_models(access, subject, [model["name"] for model in models]))
                if models and not visible and get_header(scope, NEEDS_MODEL.encode()):
                    raise Forbidden(
                        f"access denied: {subject} may not use any model of this server",
                        remedy="ask the administrator of the site to grant the right 'infer'",
                    )
                return _json([model for model in models if model["name"] in visible])
            case ["v2", "repository", "models", name, ("load" | "unload") as what]:
                body = await reservation.read(scope, receive)
                if _options(body).get("parameters") not in (None, {}) and what == "load":
                    raise InvalidRequest("a load takes no parameters: change models.toml instead")
                repository = self.server.repository
                await (repository.load(name) if what == "load" else repository.unload(name))
                return Answer()
        raise NotFound(f"there is no POST {scope['path'][:200]}")

    def _get(self, parts: list[str]) -> Answer:
        server = self.server
        match parts:
            case ["v2"]:
                return _json(server.metadata())
            case ["v2", "health", "live"]:
                return Answer(b'{"live":true}', headers=((INSTANCE_HEADER, self._instance),))
            case ["v2", "health", "ready"]:
                return _state(server.ready)
            case ["metrics"]:
                return Answer(format_metrics(server).encode(), kind=TEXT)
            case ["v2", "models", "stats"]:
                return _json({"model_stats": server.statistics()})
            case ["v2", "models", name, "versions", version, *rest]:
                return self._get_model(name, version, rest)
            case ["v2", "models", name, *rest]:
                return self._get_model(name, "", rest)
        raise NotFound(f"there is no GET /{'/'.join(parts)[:200]}")

    def _get_model(self, name: str, version: str, rest: list[str]) -> Answer:
        server = self.server
        match rest:
            case []:
                return _json(server.model_metadata(name, version))
            case ["ready"]:
                return _state(server.model_ready(name, version), name=name)
            case ["config"]:
                return _json(server.model_config(name, version))
            case ["stats"]:
                return _json({"model_stats": server.statistics(name, version)})
        raise NotFound(f"a model has no {'/'.join(rest)[:200]!r} endpoint")

    async def _infer(
        self, served: Version, version: str, body: bytearray, header: int | None, receive: Receive
    ) -> Answer:
        check_json(served, len(body) if header is None else header)
        request, form = parse_infer(body, header, served.model, version, max_inputs(served))
        response = await until_gone(receive, self.server.infer(request))
        if sum(array.size for _, array in response.outputs) < LARGE:
            text, json_size = format_response(response, form)
        else:
            text, json_size = await asyncio.to_thread(format_response, response, form)
        kind = JSON if json_size is None else b"application/octet-stream"
        return Answer(text, kind=kind, json_size=json_size)

    async def _run(
        self,
        name: str,
        version: str,
        what: str,
        scope: dict[str, Any],
        receive: Receive,
        reservation: _Reservation,
    ) -> Answer:
        """Handle a request to the endpoint `what`: "infer", "generate" or "generate_stream"."""
        served = self.server.repository.find(name, version)  # before anything is read
        body = await reservation.read(scope, receive)
        if what == "infer":
            return await self._infer(served, version, body, _header_size(scope), receive)
        request = parse_text(body, name, version)
        pieces = write(self.server, request)
        if what == "generate":
            whole = await until_gone(receive, collect_text(pieces))
            return Answer(format_piece(whole))
        # Await the first piece, so that an invalid request still gets an error status
        first = await until_gone(receive, anext(pieces))
        return Answer(kind=EVENTS, events=format_events(first, pieces))


async def until_gone(receive: Receive, work: Coroutine[Any, Any, T]) -> T:
    """Await `work`, but cancel it and raise ClientGone if the client disconnects.

    Args:
        receive: The ASGI receive callable. The request body must already have been read.
    """
    task, gone = asyncio.ensure_future(work), asyncio.ensure_future(receive())
    try:
        await asyncio.wait((task, gone), return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise ClientGone
        return task.result()
    finally:
        gone.cancel()
        if task.cancel():
            await asyncio.wait((task,))  # let it clean up


class _Reservation:
    """Counts the bytes of one request and its response against `max_pending_bytes`."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._size = 0

    def _add(self, size: int) -> None:
        self._server.check_size(self._size + size)
        self._server.reserve(size)
        self._size += size

    def count(self, answer: Answer, scope: dict[str, Any]) -> Answer:
        """Reserve memory for a response and return it, or an error response if over budget."""
        try:
            self._server.reserve(len(answer.body))
        except ServingError as error:
            return _error(error, scope["path"])
        self._size += len(answer.body)
        return answer

    def release(self) -> None:
        self._server.release(self._size)
        self._size = 0

    async def read(self, scope: dict[str, Any], receive: Receive) -> bytearray:
        """Read and decompress the request body.

        Raises:
            ServingError: The body is too large, arrives too slowly, or cannot be decompressed.
            ClientGone: The client disconnected.
        """
        length = get_header(scope, b"content-length")
        if length is not None and length.isdigit():
            self._server.check_size(int(length[:20]))
        body = bytearray()
        try:
            async with asyncio.timeout(self._server.settings.body_timeout):
                more = True
                while more:
                    message = await receive()
                    if message["type"] == "http.disconnect":
                        raise ClientGone
                    chunk = message.get("body", b"")
                    self._add(len(chunk))
                    body += chunk
                    more = message.get("more_body", False)
        except TimeoutError as error:
            limit = self._server.settings.body_timeout
            what = f"the request was not complete within {limit:g} s"
            raise Unavailable(what, setting="server.body_timeout") from error
        coding = get_header(scope, b"content-encoding")
        return body if coding in (None, b"identity") else self._decompress(body, coding)

    def _decompress(self, body: bytearray, coding: bytes | None) -> bytearray:
        if coding not in CODINGS:
            raise InvalidRequest("Content-Encoding must be gzip or deflate")
        most = self._server.settings.max_request_bytes
        machine = zlib.decompressobj(CODINGS[coding])
        try:
            plain = machine.decompress(body, most + 1)
        except zlib.error as error:
            raise InvalidRequest(f"the request cannot be decompressed: {error}") from error
        if len(plain) > most:
            raise TooLarge(
                f"the request has more than {most} bytes when it is decompressed",
                setting="server.max_request_bytes",
            )
        if not machine.eof:
            raise InvalidRequest("the compressed request is cut off")
        self._add(len(plain))
        return bytearray(plain)


def _header_size(scope: dict[str, Any]) -> int | None:
    """Return the size of the JSON that precedes the binary tensors, or None if there are none."""
    value = get_header(scope, HEADER_LENGTH)
    if value is None:
        return None
    if not value.isdigit() or len(value) > 15:
        raise InvalidRequest("Inference-Header-Content-Length must be a number of bytes")
    return int(value)


def _options(body: bytearray) -> dict[str, Any]:
    """Parse the optional JSON body of a repository request."""
    if not body.strip():
        return {}
    with parsing_json(body):
        return decode_json(body, dict[str, Any])


def _page(path: str) -> Answer:
    """Return a file of the web page, which uses relative URLs so that it works through a proxy."""
    if path in ("/", "/ui"):
        return Answer(status=307, kind=TEXT, headers=((b"location", b"ui/"),))
    page_file = read_page_file(path.removeprefix("/ui/"))
    if page_file is None:
        raise NotFound(f"there is no GET {path[:200]}")
    content, kind = page_file
    return Answer(content, kind=kind, headers=HEADERS)
