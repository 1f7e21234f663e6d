"""Takes the messages of gRPC clients: few at once, and each within a time.

gRPC hands a message over as a whole, and tells neither its size nor how much of it has come. So
each that is being read counts as the largest that there may be. What is not read yet waits at its
client, but for the window of its HTTP/2 stream.
"""

from __future__ import annotations

import asyncio
from typing import Any
from weakref import WeakValueDictionary

from mpidl.extras import load_extra
from mpidl.serving.protocol.errors import InvalidRequest, Unavailable
from mpidl.serving.settings import ServerSettings

SHARE = 4  # clients that hold all places at least


class MessageIntake:
    """The places for messages that are being read.

    Args:
        settings: The section [server] of models.toml. There are as many places as largest requests
            fit into `max_pending_bytes`.
    """

    def __init__(self, settings: ServerSettings) -> None:
        places = max(1, settings.max_pending_bytes // settings.max_request_bytes)
        self._limit = settings.body_timeout
        self._places = asyncio.Semaphore(places)
        self._share = max(1, places // SHARE)
        self._shares: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._end = load_extra("grpc.aio", "serving over gRPC").EOF

    async def read(self, context: Any, client: str) -> bytes:
        """The message of a call that has one.

        Args:
            context: The call's context of gRPC.
            client: Whose it is: nobody has more than a share of the places.

        Raises:
            Unavailable: It was not there in time.
            InvalidRequest: There is none, or it is larger than gRPC takes.
        """
        share = self._shares.get(client)
        if share is None:
            share = self._shares[client] = asyncio.Semaphore(self._share)
        try:
            async with asyncio.timeout(self._limit), share, self._places:
                data = await context.read()
        except TimeoutError as error:
            what = f"the request was not complete within {self._limit:g} s"
            raise Unavailable(what, where="", setting="server.body_timeout") from error
        if data is self._end:
            raise InvalidRequest("the request has no message, or one that is too large")
        found: bytes = data
        return found
