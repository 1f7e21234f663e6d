"""gRPC with real sockets: what a client can make the server hold, and for how long."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from mpidl.serving.access.rules import OpenAccess
from mpidl.serving.endpoints import grpc as endpoint
from mpidl.serving.endpoints.grpc import make_server
from mpidl.serving.protocol.errors import InvalidRequest, Unauthenticated
from mpidl.serving.settings import ServerSettings
from mpidl.serving.wire import SERVICE, load_messages
from tests.unit.serving.helpers import Made, with_server
from tests.unit.serving.pushing import PING, PREFACE, Pushing, frame
from tests.unit.serving.pushing import SETTINGS as SETTINGS_FRAME

MIB = 1 << 20
SETTINGS = ServerSettings(max_request_bytes=MIB, max_pending_bytes=8 * MIB, body_timeout=0.5)


class Refusing(OpenAccess):
    """Nobody may ask."""

    is_open = False

    def authenticate_peer(self, peer: Any) -> None:
        raise Unauthenticated("authentication failed")


def with_port(folder: Path, test: Any, **options: Any) -> None:
    """As `with_server`, with a port of gRPC."""

    async def run(made: Made) -> None:
        rpc, port = make_server(made.server, "127.0.0.1:0")
        await rpc.start()
        try:
            await test(made, port)
        finally:
            await rpc.stop(None)

    with_server(folder, run, server=SETTINGS, **options)


async def infer(port: int) -> Any:
    """A request of an ordinary client; its answer."""
    messages = load_messages()
    request = messages.ModelInferRequest(model_name="m")
    request.inputs.add(name="x", datatype="FP32", shape=[1, 2]).contents.fp32_contents.extend(
        (3, 4)
    )
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary(
            f"/{SERVICE}/ModelInfer",
            request_serializer=type(request).SerializeToString,
            response_deserializer=messages.ModelInferResponse.FromString,
        )
        return await call(request, timeout=10)


@pytest.mark.ci
def test_messages_that_never_end(tmp_path: Path) -> None:
    async def test(made: Made, port: int) -> None:
        pushing = Pushing(port, 200, MIB)
        task = asyncio.create_task(pushing.run())
        await asyncio.sleep(0.3)
        found = await infer(port)  # another client is served meanwhile
        assert found.raw_output_contents[0] == b"\0\0\xe0\x40"
        held = sum(count for stream, count in pushing.sent.items() if stream not in pushing.ended)
        assert held < 2 * MIB + 200 * 65536
        async with asyncio.timeout(10):
            await task  # each is ended in time
        assert made.server.pending_bytes == 0

    with_port(tmp_path, test)


@pytest.mark.ci
def test_idle_connections_are_asked_whether_they_are_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else clients that vanish without a word stay for ever."""
    often = [(k, 100 if k == "grpc.keepalive_time_ms" else v) for k, v in endpoint.OPTIONS]
    monkeypatch.setattr(endpoint, "OPTIONS", often)

    async def test(made: Made, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(PREFACE + frame(SETTINGS_FRAME, 0, 0))
        kind = None
        while kind != PING:
            head = await reader.readexactly(9)
            kind = head[3]
            await reader.readexactly(int.from_bytes(head[:3], "big"))
        writer.close()

    with_port(tmp_path, test)


def test_messages_of_strangers_are_not_read(tmp_path: Path) -> None:
    async def test(made: Made, port: int) -> None:
        made.server.access = Refusing()
        pushing = Pushing(port, 50, MIB)
        async with asyncio.timeout(10):
            await pushing.run()
        assert sum(pushing.sent.values()) <= 50 * 65535

    with_port(tmp_path, test)


def test_a_long_error_keeps_its_code_and_remedy(tmp_path: Path) -> None:
    async def fail(request: Any) -> None:
        raise InvalidRequest("a" + "ü" * 20000, remedy="send less")

    async def test(made: Made, port: int) -> None:
        made.server.infer = fail
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await infer(port)
        assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert caught.value.details().endswith("send less")

    with_port(tmp_path, test)


def test_an_unknown_model_is_not_ready(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        for name, version in ("other", ""), ("m", "99"):
            request = load_messages().ModelReadyRequest(name=name, version=version)
            assert not (await endpoint.Service(made.server).model_ready(request)).ready

    with_server(tmp_path, test)
