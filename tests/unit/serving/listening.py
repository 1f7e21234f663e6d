"""A REST server on a loopback port, and a client for it."""

import asyncio
from contextlib import asynccontextmanager

from mpidl.serving.client.following import InferenceClient
from mpidl.serving.protocol import endpoint
from mpidl.serving.run import Options, _http_server
from tests.unit.serving.helpers import rows_of

HOST = "127.0.0.1"


@asynccontextmanager
async def listening(made, folder, context=None):
    server, listener = _http_server(made.server, Options(folder, HOST, 0, 0, "numpy"), context)
    serving = asyncio.create_task(server.serve(sockets=[listener]))
    try:
        yield listener.getsockname()[1]
    finally:
        server.should_exit = True
        await serving


def announce(folder, port, **fields):
    location = endpoint.describe_endpoint(HOST, port, port, ["m"], **fields)
    endpoint.write_endpoint(location, folder / endpoint.FILE)


async def infer(folder, **options):
    with InferenceClient(folder, wait=0, **options) as client:
        (sums,) = (await asyncio.to_thread(client.infer, {"x": rows_of(2)})).values()
    assert sums.ravel().tolist() == [1, 5]
