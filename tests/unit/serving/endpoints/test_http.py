"""REST: sizes of requests, connections, pages of other sites."""

from __future__ import annotations

import asyncio
import gzip
import re
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from socket import has_dualstack_ipv6

import msgspec
import pytest

from mpidl.serving.access.rules import AccessControl, OpenAccess, Peer
from mpidl.serving.endpoints import http
from mpidl.serving.protocol.errors import Unauthenticated, Unavailable
from mpidl.serving.run import Options, _http_server, _listen
from mpidl.serving.settings import ServerSettings
from tests.support.raising import raises
from tests.unit.serving.helpers import Made, sums, until, with_server

pytestmark = pytest.mark.ci

LIVE = b"GET /v2/health/live HTTP/1.1\r\nHost: localhost\r\n\r\n"


def test_large_and_cut_off_requests_hold_no_memory(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        big = b"[" * 5000
        assert (await made.post("/v2/models/m/infer", big))[0] == 413
        assert (await made.post("/v2/models/m/infer", b"", content_length="999999"))[0] == 413
        bomb = gzip.compress(b" " * 3_000_000)
        assert len(bomb) < 4096
        status, _ = await made.post("/v2/models/m/infer", bomb, content_encoding="gzip")
        assert status == 413
        for coding, content in (("gzip", b"123"), ("gzip", gzip.compress(b"{}")[:-3]), ("br", b"")):
            status, _ = await made.post("/v2/models/m/infer", content, content_encoding=coding)
            assert status == 400
        chunks = [b"{" for _ in range(50)]
        assert (await made.send("/v2/models/m/infer", [*chunks, None]))[0] == 0  # it went away
        assert made.server.pending_bytes == 0
        one = {"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}
        packed = gzip.compress(msgspec.json.encode({"inputs": [one]}))
        status, body = await made.post("/v2/models/m/infer", packed, content_encoding="gzip")
        assert status == 200 and sums(body) == [3]

    with_server(tmp_path, test, server=ServerSettings(max_request_bytes=4096))


def test_json_longer_than_any_request_is_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(made: Made) -> None:
        one = {"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [0] * 50_000}
        body = msgspec.json.encode({"inputs": [one]})
        monkeypatch.setattr(http, "parse_infer", None)
        status, answer = await made.post("/v2/models/m/infer", body)
        assert status == 413 and re.search(rb"32 samples.*'m'.*max_batch_size", answer)

    with_server(tmp_path, test, max_batch_size=32)


def test_slow_writers_are_refused(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        scope = {"type": "http", "method": "POST", "path": "/v2/models/m/infer", "headers": []}
        sent = []

        async def receive() -> dict[str, object]:
            await asyncio.sleep(0.02)
            return {"type": "http.request", "body": b"{", "more_body": True}

        async def send(message: dict[str, object]) -> None:
            sent.append(message)

        await made.application(scope, receive, send)
        assert sent[0]["status"] == 503

    with_server(tmp_path, test, server=ServerSettings(body_timeout=0.2))


def test_strangers_are_told_how_to_sign_in_and_cannot_name_another_address(tmp_path: Path) -> None:
    addresses = []

    class Asking(OpenAccess):
        is_open = False

        def authenticate_peer(self, peer: Peer) -> None:
            addresses.append(peer.address)
            raise Unauthenticated("authentication failed")

    async def test(made: Made) -> None:
        made.server.access = Asking()
        http, listener = _http_server(made.server, Options(tmp_path, http_port=0), None)
        serving = asyncio.create_task(http.serve(sockets=[listener]))
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        forged = b"Host: localhost\r\nX-Forwarded-For: 10.9.9.9\r\n\r\n"
        writer.write(b"GET /v2/models/m HTTP/1.1\r\n" + forged)
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 401") and b"\r\nwww-authenticate: Bearer\r\n" in head
        assert addresses == ["127.0.0.1"]
        writer.close()
        http.should_exit = True
        await serving

    with_server(tmp_path, test)


@pytest.mark.parametrize("waits", [False, True])
def test_a_client_that_sends_too_much_reads_why(tmp_path: Path, waits: bool) -> None:
    """As `http.client`, which reads nothing before it has sent all; or waits to be told to send."""
    size = 16 << 20  # more than the sockets hold

    async def test(made: Made) -> None:
        http, listener = _http_server(made.server, Options(tmp_path, http_port=0), None)
        serving = asyncio.create_task(http.serve(sockets=[listener]))

        def ask() -> tuple[int, bytes, str | None]:
            client = HTTPConnection(*listener.getsockname(), timeout=10)
            with closing(client):
                headers = {"Content-Length": str(size)} | (
                    {"Expect": "100-continue"} if waits else {}
                )
                client.request("POST", "/v2/models/m/infer", b"" if waits else bytes(size), headers)
                answer = client.getresponse()
                return answer.status, answer.read(), answer.getheader("connection")

        status, body, connection = await asyncio.to_thread(ask)
        assert status == 413 and b"max_request_bytes" in body
        assert connection == ("close" if waits else None)  # its body may come, or not
        http.should_exit = True
        await serving

    with_server(tmp_path, test, server=ServerSettings(max_request_bytes=4096))


@pytest.mark.parametrize("begun", [b"", b"GET /v2 HTTP/1.1\r\nHost:"])
@pytest.mark.parametrize("before", [b"", LIVE])
def test_connections_without_a_whole_header_are_closed(
    tmp_path: Path, before: bytes, begun: bytes
) -> None:
    async def test(made: Made) -> None:
        http, listener = _http_server(made.server, Options(tmp_path, http_port=0), None)
        serving = asyncio.create_task(http.serve(sockets=[listener]))
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        if before:
            writer.write(before)
            assert (await reader.readuntil(b'{"live":true}')).startswith(b"HTTP/1.1 200")
        writer.write(begun or b"\r\n")
        assert await reader.read() == b""  # until the server closes the connection
        writer.close()
        http.should_exit = True
        await serving

    with_server(tmp_path, test, server=ServerSettings(body_timeout=0.1))


def test_a_client_that_goes_away_leaves_the_queue(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        first = asyncio.create_task(made.infer((1, 1)))
        await until(lambda: made.transport.held)
        one = {"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}
        content = msgspec.json.encode({"inputs": [one]})
        scope = {"type": "http", "method": "POST", "path": "/v2/models/m/infer", "headers": []}
        messages = [
            {"type": "http.request", "body": content, "more_body": False},
            {"type": "http.disconnect"},
        ]

        async def receive() -> dict[str, object]:
            return messages.pop(0)

        await made.application(scope, receive, lambda message: asyncio.sleep(0))
        made.transport.hold = False
        made.transport.release()
        assert (await first)[0] == 200
        assert made.transport.batches == [1]
        assert made.server.statistics("m")[0]["inference_count"] == 1
        assert made.repository.find("m").users == 0

    with_server(tmp_path, test, server=ServerSettings(in_flight=1))


def test_too_many_bytes_at_once_are_refused(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.server.reserve(1024)
        with raises(Unavailable, setting="server.max_pending_bytes"):
            made.server.reserve(2**20)
        status, body = await made.post("/v2/models/m/infer", b" " * 2000)
        assert status == 503 and b"max_pending_bytes" in body
        made.server.release(1024)

    settings = ServerSettings(max_request_bytes=4096, max_pending_bytes=2048)
    with_server(tmp_path, test, server=settings)


@pytest.mark.parametrize(("host", "shown"), [("127.0.0.1", "127.0.0.1"), ("::1", r"\[::1\]")])
def test_addresses_of_both_kinds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], host: str, shown: str
) -> None:
    if ":" in host and not has_dualstack_ipv6():
        pytest.skip("no IPv6")

    async def test(made: Made) -> None:
        stop = asyncio.Event()
        stop.set()
        options, control = Options(tmp_path, host, 0, 0), AccessControl(OpenAccess())
        await _listen(made.server, options, control, tmp_path / "endpoint.json", stop)
        said = capsys.readouterr().out
        assert re.fullmatch(rf"serving m .*http://{shown}:\d+ .*grpc://{shown}:\d+\n", said)

    with_server(tmp_path, test)


@pytest.mark.parametrize(
    ("headers", "infer", "unload"),
    [
        ({}, 200, 200),  # no browser
        ({"origin": "http://localhost:8000"}, 200, 200),
        ({"origin": "http://evil.example"}, 403, 403),
        ({"origin": "null"}, 403, 403),
        ({"origin": "http://localhost:8000", "sec_fetch_site": "cross-site"}, 403, 403),
        # through a proxy that encrypts; other people's pages may be on the same site
        ({"origin": "https://hub.example", "sec_fetch_site": "same-origin"}, 200, 403),
        ({"origin": "https://ours.example", "sec_fetch_site": "same-origin"}, 200, 200),
    ],
)
def test_pages_of_other_sites_are_refused(
    tmp_path: Path, headers: dict[str, str], infer: int, unload: int
) -> None:
    async def test(made: Made) -> None:
        given = {"host": "localhost:8000"} | headers
        one = {"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}
        body = msgspec.json.encode({"inputs": [one]})
        assert (await made.post("/v2/models/m/infer", body, **given))[0] == infer
        assert (await made.post("/v2/repository/models/m/unload", **given))[0] == unload

    with_server(tmp_path, test, server=ServerSettings(allowed_hosts=("ours.example",)))


BROWSER = {"accept_language": "en"}
INDEX = "/v2/repository/index"


@pytest.mark.parametrize(
    ("host", "headers", "allowed"),
    [
        ("evil.example:8000", BROWSER, False),  # a site that gave its name this address
        ("evil.example", {"origin": "http://evil.example"}, False),
        ("localhost.evil.example", BROWSER, False),
        ("127.0.0.1.evil.example", BROWSER, False),
        ("notlab.example", BROWSER, False),
        ("evil.example", {}, True),  # no browser
        *((name, BROWSER, True) for name in ("localhost:8000", "127.0.0.1:99", "[::1]:8000")),
        *((name, BROWSER, True) for name in ("10.0.0.7", "node17:8000", "NODE17.local", "a.LAN.")),
        ("login1.lab.example:8000", BROWSER, True),  # of the settings
        ("hub.example", BROWSER | {"sec_fetch_site": "same-origin"}, True),  # a proxy with TLS
    ],
)
def test_browsers_reach_an_open_server_by_names_that_no_site_can_have(
    tmp_path: Path, host: str, headers: dict[str, str], allowed: bool
) -> None:
    async def test(made: Made) -> None:
        for method, path in (("GET", "/v2/models/m"), ("GET", "/ui/"), ("POST", INDEX)):
            status, body = await made.post(path, method=method, host=host, **headers)
            assert status == (200 if allowed else 403)
            assert allowed or b"server.allowed_hosts" in body

    with_server(tmp_path, test, server=ServerSettings(allowed_hosts=(".lab.example", "a.lan")))
