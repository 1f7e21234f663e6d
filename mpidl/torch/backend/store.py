"""The key-value store of `torch.distributed`, which other backends and libraries need.

PyTorch's server has no authentication, and most jobs never use it. Rank 0 therefore starts it only
when a rank asks for it, with a random token that the ranks have shared through MPI. A thread takes
these requests, because rank 0 may be waiting in a collective, or may not be in the new group.
"""

from __future__ import annotations

import secrets
import socket
import threading
import weakref
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as c10d

from mpidl.base.patches.store import LOOPBACK, host_store
from mpidl.comm.context import Context
from mpidl.comm.protected import is_protected
from mpidl.errors import ConfigError

TOKEN_BYTES = 16
_TOKEN_SECONDS = 30  # within which a new connection must send its token


class LazyStore(c10d.Store):  # type: ignore[misc]
    """A client of rank 0's `TCPStore` that connects on first use. MPI itself needs no store.

    Args:
        address: Host and port at which rank 0 takes requests for the server.
        problem: Why there is no server, or "".
    """

    def __init__(self, address: tuple[str, int], problem: str = "", token: bytes = b"") -> None:
        super().__init__()
        self._address, self._problem, self._token = address, problem, token
        self._client: Any = None
        self._server: Any = None

    def _connect(self) -> Any:
        if self._client is None:
            answer = self._problem or self._request_server()
            if not answer.isdecimal():
                raise ConfigError(
                    "other backends need a key-value store (TCPStore), but none is available: "
                    f"{answer}",
                    where="torch.distributed",
                    remedy="create all groups without backend=...",
                )
            host, timeout = self._address[0], c10d.default_pg_timeout
            self._client = c10d.TCPStore(host, int(answer), timeout=timeout)
        return self._client

    def _request_server(self) -> str:
        """Return the port of the server, or the reason why there is none."""
        seconds = c10d.default_pg_timeout.total_seconds()
        try:
            with socket.create_connection(self._address, seconds) as peer, peer.makefile() as reply:
                peer.sendall(self._token)
                return reply.read() or "rank 0 has not answered"
        except OSError as error:
            return f"cannot reach rank 0 on {self._address[0]}: {error}"

    def answer(self, token: bytes, interface: str) -> str:
        """Start the server on rank 0 if the token is right, and return the reply to the request."""
        if not secrets.compare_digest(token, self._token):
            return ""
        try:
            self._server = self._server or host_store(interface)
        except (OSError, RuntimeError) as error:
            return str(error)
        return str(self._server.port)

    def clone(self) -> LazyStore:
        return self

    def set(self, key: str, value: Any) -> None:
        self._connect().set(key, value)

    def get(self, key: str) -> Any:
        return self._connect().get(key)

    def add(self, key: str, amount: int) -> Any:
        return self._connect().add(key, amount)

    def wait(self, keys: list[str], *timeout: timedelta) -> None:
        self._connect().wait(keys, *timeout)

    def check(self, keys: list[str]) -> Any:
        return self._connect().check(keys)

    def compare_set(self, key: str, expected: Any, desired: Any) -> Any:
        return self._connect().compare_set(key, expected, desired)

    def delete_key(self, key: str) -> Any:
        return self._connect().delete_key(key)

    def num_keys(self) -> Any:
        return self._connect().num_keys()


def _serve_requests(listener: socket.socket, store: weakref.ref[LazyStore], interface: str) -> None:
    """Answer requests until the store is deleted."""
    with listener, suppress(OSError):
        while True:
            with listener.accept()[0] as peer, peer.makefile("rb") as request, suppress(OSError):
                peer.settimeout(_TOKEN_SECONDS)
                token = request.read(TOKEN_BYTES)
                if (alive := store()) is not None:
                    peer.sendall(alive.answer(token, interface).encode())
            alive = None  # the wait for the next request must not keep the store alive


def open_store(context: Context) -> tuple[LazyStore, str, int]:
    """Prepare the store, whose server rank 0 starts on first use. Collective.

    The server accepts connections from other hosts only if the job has several nodes. It is not
    started if messages are encrypted, because neither the store nor other backends encrypt theirs.

    Returns:
        The store, the host of rank 0, and another free port on that host.
    """
    host, port, free_port, problem, listener = LOOPBACK, 0, 0, "", None
    if context.is_root:
        host, interface = (LOOPBACK, LOOPBACK) if context.nodes == 1 else (socket.gethostname(), "")
        try:
            with socket.create_server((interface, 0)) as unused:
                free_port = unused.getsockname()[1]
                if not is_protected(context.comm):
                    listener = socket.create_server((interface, 0), backlog=socket.SOMAXCONN)
                    port = listener.getsockname()[1]
                else:
                    problem = "messages are encrypted"
        except OSError as error:
            problem = str(error)
    shared = host, port, free_port, problem
    host, port, free_port, problem = context.bcast_object(shared, tuple[str, int, int, str])
    store = LazyStore(
        (host, port), problem, context.bcast_object(secrets.token_bytes(TOKEN_BYTES), bytes)
    )
    if listener is not None:
        arguments = listener, weakref.ref(store), interface
        threading.Thread(None, _serve_requests, "mpidl-store", arguments, daemon=True).start()
        # This wakes the thread. At exit, other ranks may still need the store.
        weakref.finalize(store, listener.shutdown, socket.SHUT_RDWR).atexit = False
    return store, host, free_port
