"""PyTorch's store, which has no authentication, is started only when a rank uses it."""

import gc
import socket
import threading

import pytest

from mpidl.errors import ConfigError
from tests.support.raising import raises

pytest.importorskip("torch")
from mpidl.torch.backend import store as stores

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3), pytest.mark.ci]


@pytest.mark.parametrize("nodes", [1, 2])
def test_any_rank_starts_the_server_but_no_other_program(context, monkeypatch, nodes):
    monkeypatch.setattr(type(context), "nodes", property(lambda _: nodes), raising=False)
    monkeypatch.setattr(socket, "gethostname", lambda: "localhost")
    started = []
    host_store = stores.host_store
    monkeypatch.setattr(stores, "host_store", lambda at: started.append(at) or host_store(at))
    before = set(threading.enumerate())
    store = stores.open_store(context)[0]
    threads = set(threading.enumerate()) - before
    assert not started
    with socket.create_connection(store._address) as other:
        other.sendall(bytes(stores.TOKEN_BYTES))
        assert other.recv(1) == b""
    context.barrier()
    assert not started
    context.barrier()
    if context.rank == 1:  # rank 0 already waits in the barrier
        store.set("key", "value")
    elif context.rank == 2:
        assert store.get("key") == b"value"
    context.barrier()
    assert started == [stores.LOOPBACK if nodes == 1 else ""] * context.is_root
    del store
    gc.collect()
    for thread in threads:
        thread.join()


def test_a_server_that_cannot_start_is_an_error_on_each_rank_that_needs_it(context, monkeypatch):
    def fail(interface):
        raise OSError("no free port")

    monkeypatch.setattr(stores, "host_store", fail)
    store = stores.open_store(context)[0]
    with raises(ConfigError, match="no free port"):
        store.set("key", "value")
    context.barrier()
