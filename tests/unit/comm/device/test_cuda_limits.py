"""Streams, captures, pinned memory and aborts stay within what CuPy, CUDA and NCCL allow."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.base.accelerator import capture
from mpidl.base.accelerator.streams import using_stream
from mpidl.comm import activity, losses, transport
from tests.gpu.mock_cupy import fake_cupy
from tests.gpu.mock_cupy.pinned import is_pinned


@pytest.fixture
def cupy(gpu_ops):
    fake_cupy.install()
    yield gpu_ops.xp
    gpu_ops.xp.cuda.Stream.null.use()


def test_using_stream_restores_the_stream_of_use(cupy):
    first, second, third = (cupy.cuda.Stream(non_blocking=True) for _ in range(3))
    first.use()
    with pytest.raises(KeyError), using_stream(second):
        with third:  # of a custom layer
            pass
        assert cupy.cuda.get_current_stream() == second
        raise KeyError
    assert cupy.cuda.get_current_stream() == first
    with second:
        pass
    assert cupy.cuda.get_current_stream() == cupy.cuda.Stream.null  # as in CuPy 14.2


def test_a_capture_keeps_the_stream_of_use(cupy, gpu_ops):
    stream, x = cupy.cuda.Stream(non_blocking=True).use(), cupy.ones(4, np.float32)
    gpu_ops.capture(lambda: gpu_ops.relu_forward(x, x))
    assert cupy.cuda.get_current_stream() == stream


def test_the_watchdog_queries_events_in_the_relaxed_capture_mode(cupy, monkeypatch):
    """In the default mode, a query would end a graph capture of another thread."""
    thread, modes = threading.local(), []

    def exchange(mode):
        thread.mode, mode[0] = mode[0], getattr(thread, "mode", 0)

    class Event:
        done = property(lambda self: modes.append(getattr(thread, "mode", 0)))

    monkeypatch.setattr(capture, "_find_exchange", lambda: exchange)
    monkeypatch.setattr(activity, "mark", lambda like: Event())
    queue = activity.DeviceQueue(str)
    queue.add(1, ("all_reduce", cupy.ones(4), "sum", ""), None)
    with ThreadPoolExecutor(1) as watchdog:
        assert watchdog.submit(queue.oldest).result().number == 1
        assert watchdog.submit(lambda: thread.mode).result() == 0
    assert modes == [capture.RELAXED]


@pytest.mark.parametrize("size", [256, 257])
def test_host_view_pins_only_small_arrays(cupy, size, monkeypatch):
    monkeypatch.setattr(transport, "MAX_PINNED", 1024)
    array = cupy.arange(size, dtype=np.float32)
    with transport.host_view(array) as host:
        assert is_pinned(host) == (size == 256)
        host *= 2
    np.testing.assert_array_equal(array.get(), 2 * np.arange(size))


def test_a_rank_ends_if_an_abort_does_not_return(monkeypatch, capsys):
    ended = threading.Event()
    group = SimpleNamespace(comms=[SimpleNamespace(Revoke=lambda: ended.wait(60))])
    monkeypatch.setattr(losses, "activities", lambda: [group])
    monkeypatch.setattr(losses, "os", SimpleNamespace(_exit=lambda status: ended.set()))
    monkeypatch.setattr(losses, "STOP", SimpleNamespace(value=1))
    monkeypatch.setattr(losses, "REVOKE_SECONDS", 0)
    losses.end_waits()
    assert ended.is_set() and "cannot abort" in capsys.readouterr().err
