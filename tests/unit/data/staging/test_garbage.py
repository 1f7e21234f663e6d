"""Nobody who brings bytes may wait for somebody who waits for them."""

from __future__ import annotations

import gc
import threading

import pytest

from mpidl.data.storage import gc_control as garbage
from mpidl.data.storage.gc_control import Collector
from tests.support.threads import TIMEOUT


def collects_automatically() -> bool:
    before = gc.get_stats()[0]["collections"]
    _containers = [[] for _ in range(20_000)]
    return gc.get_stats()[0]["collections"] > before


def test_collections_are_paused_and_resumed() -> None:
    collector = Collector()
    collector.pause()
    collector.pause()
    assert not collects_automatically()
    collector.resume()
    assert not collects_automatically()
    collector.resume()
    assert collects_automatically()
    gc.callbacks.remove(collector._note)


def test_a_running_collection_is_waited_for() -> None:
    collector, entered, leave = Collector(), threading.Event(), threading.Event()

    class Slow:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            entered.set()
            leave.wait(TIMEOUT)

    gc.collect()
    Slow()
    collecting = threading.Thread(target=gc.collect)
    collecting.start()
    assert entered.wait(TIMEOUT)
    pausing = threading.Thread(target=collector.pause)
    pausing.start()
    pausing.join(0.05)
    assert pausing.is_alive()
    leave.set()
    pausing.join(TIMEOUT)
    assert not pausing.is_alive()
    collector.resume()
    collecting.join()
    gc.callbacks.remove(collector._note)


def test_garbage_is_collected_between_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    collector = Collector()
    monkeypatch.setattr(garbage, "STEPS", 2)
    done: list[int] = []
    monkeypatch.setattr(gc, "collect", done.append)
    collector.step()
    collector.pause()
    for _ in range(4):
        collector.step()
    collector.resume()
    assert done == [1, 1]
    gc.callbacks.remove(collector._note)


def test_resume_keeps_collections_off_during_a_cuda_graph_capture() -> None:
    """The staging thread can finish while the main thread is inside `gc.disable()`."""
    collector = Collector()
    collector.pause()
    gc.disable()
    try:
        collector.resume()
        assert not gc.isenabled()
    finally:
        gc.enable()
        gc.callbacks.remove(collector._note)
