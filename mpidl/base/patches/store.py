"""Hosts PyTorch's key-value store on one interface; PyTorch itself listens on all of them."""

from __future__ import annotations

import socket
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any

from mpidl.base.patches.lookup import torch_at_least
from mpidl.base.patches.replace import CREATE_STORE

LOOPBACK = "127.0.0.1"


def host_store(interface: str, port: int = 0) -> Any:
    """Start a `TCPStore` server, which this process's further stores on its port share."""
    listener = socket.create_server((interface, port), backlog=socket.SOMAXCONN)
    port = listener.getsockname()[1]
    options = {"master_listen_fd": listener.detach(), "multi_tenant": True}
    if not torch_at_least("2.8"):  # its libuv server cannot take over a socket
        options["use_libuv"] = False
    store = import_module("torch.distributed").TCPStore
    return store(LOOPBACK, port, is_master=True, wait_for_workers=False, **options)


def keep_store_local(job_size: int, torch: ModuleType) -> None:
    """Make `init_process_group` listen on loopback only, in a job whose ranks share one node.

    Unlike torchrun's agent store, this also covers a script that chooses its own port.
    """
    if not torch.distributed.is_available():
        return
    original = CREATE_STORE.current()

    def create_store(host: str, port: int, rank: int, size: int, *args: Any, **options: Any) -> Any:
        server = None
        if size == job_size or host in (LOOPBACK, "localhost"):  # else other jobs may take part
            host = LOOPBACK
            # If the port is in use, PyTorch shares this process's server or reports the error.
            with suppress(OSError, OverflowError):
                server = host_store(host, port) if rank == 0 else None
        return original(host, port if server is None else server.port, rank, size, *args, **options)

    CREATE_STORE.replace_permanently(create_store)
