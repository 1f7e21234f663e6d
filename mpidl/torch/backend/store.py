"""The key-value store of `torch.distributed`, which other backends and libraries need."""

from __future__ import annotations

import socket
from datetime import timedelta
from typing import Any

import torch.distributed as c10d

from mpidl.base.patches.store import LOOPBACK, host_store
from mpidl.comm.context import Context
from mpidl.comm.protected import is_protected
from mpidl.errors import ConfigError


class LazyStore(c10d.Store):  # type: ignore[misc]
    """A client of rank 0's `TCPStore` that connects on first use. MPI itself needs no store.

    Args:
        address: Host and port of the server.
        problem: Why there is no server, or "".
        server: The server, on rank 0.
    """

    def __init__(self, address: tuple[str, int], problem: str = "", server: Any = None) -> None:
        super().__init__()
        self._address, self._problem, self._server = address, problem, server
        self._client: Any = None

    def _connect(self) -> Any:
        if self._problem:
            raise ConfigError(
                "other backends need a key-value store (TCPStore), but none is available: "
                f"{self._problem}",
                where="torch.distributed",
                remedy="create all groups without backend=...",
            )
        if self._client is None:
            self._client = c10d.TCPStore(*self._address, timeout=c10d.default_pg_timeout)
        return self._client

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


def open_store(context: Context) -> tuple[LazyStore, str, int]:
    """Start the store's server on rank 0. Collective.

    The server accepts connections from other hosts only if the job has several nodes. It is not
    started if messages are encrypted, because neither the store nor other backends encrypt theirs.

    Returns:
        The store, the host of rank 0, and another free port on that host.
    """
    host, port, free_port, problem, server = LOOPBACK, 0, 0, "", None
    if context.is_root:
        host, interface = (LOOPBACK, LOOPBACK) if context.nodes == 1 else (socket.gethostname(), "")
        try:
            with socket.create_server((interface, 0)) as unused:
                free_port = unused.getsockname()[1]
                if not is_protected(context.comm):
                    server = host_store(interface)
                    port = server.port
                else:
                    problem = "messages are encrypted"
        except (OSError, RuntimeError) as error:
            problem = str(error)
    shared = host, port, free_port, problem
    host, port, free_port, problem = context.bcast_object(shared, tuple[str, int, int, str])
    return LazyStore((host, port), problem, server), host, free_port
