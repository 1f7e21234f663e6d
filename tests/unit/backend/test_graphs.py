"""Captured work is done as often as it is asked for, also where it cannot be captured."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from tests.gpu.mock_cupy import memory
from tests.gpu.mock_cupy.settings import configured

pytestmark = pytest.mark.ci


def adding(ops: Any, count: int = 3) -> tuple[Any, Callable[[], None]]:
    """An array of zeros, and work that adds 1 with a temporary."""
    total = ops.xp.zeros(count, np.float32)
    one = ops.to_device(np.ones(count, np.float32))

    def work() -> None:
        total.__iadd__(one * one)

    return total, work


def test_a_capture_does_its_work_once(gpu_ops: Any) -> None:
    total, work = adding(gpu_ops)
    launch = gpu_ops.capture(work)
    assert gpu_ops.to_host(total).tolist() == [1, 1, 1]
    launch()
    with gpu_ops.xp.cuda.Stream(non_blocking=True) as stream:
        stream.wait_event(gpu_ops.xp.cuda.Stream.null.record())
        launch()
        assert gpu_ops.to_host(total).tolist() == [3, 3, 3]


def test_streams_that_wait_for_each_other_are_captured_together(gpu_ops: Any) -> None:
    cuda = gpu_ops.xp.cuda
    total, work = adding(gpu_ops)
    side = cuda.Stream(non_blocking=True)

    def divided() -> None:
        main = cuda.get_current_stream()
        work()
        side.wait_event(main.record())
        with side:
            work()
        main.wait_event(side.record())
        work()

    launch = gpu_ops.capture(divided)
    launch()
    assert gpu_ops.to_host(total).tolist() == [6, 6, 6]


@pytest.mark.core
def test_what_cannot_be_captured_is_launched_singly(
    gpu_ops: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    """Nothing is lost or done twice, one notice is given, and the stream is free again."""
    total, work = adding(gpu_ops)

    def asks() -> None:
        work()
        gpu_ops.to_host(total)

    launches = [gpu_ops.capture(asks), gpu_ops.capture(asks)]
    assert gpu_ops.to_host(total).tolist() == [2, 2, 2]
    for launch in launches:
        launch()
    assert gpu_ops.to_host(total).tolist() == [4, 4, 4]
    assert capsys.readouterr().err.count("no CUDA graphs") == 1


@pytest.mark.core
def test_an_error_of_the_work_itself_is_raised(gpu_ops: Any) -> None:
    def fails() -> None:
        raise ValueError("injected failure")

    with pytest.raises(ValueError, match="injected failure"):
        gpu_ops.capture(fails)
    total, work = adding(gpu_ops)
    gpu_ops.capture(work)()
    assert gpu_ops.to_host(total).tolist() == [2, 2, 2]


def test_the_memory_of_dropped_graphs_is_freed(gpu_ops: Any) -> None:
    free = gpu_ops.xp.cuda.runtime.memGetInfo
    _, work = adding(gpu_ops, 1 << 20)
    gpu_ops.xp.get_default_memory_pool().free_all_blocks()
    before = free()[0]
    launch = gpu_ops.capture(work)
    launch()
    assert free()[0] <= before - (4 << 20)
    del launch
    assert free()[0] == before


def test_graphs_share_their_temporaries(gpu_ops):
    free = gpu_ops.xp.cuda.runtime.memGetInfo
    totals, works = zip(*(adding(gpu_ops, 1 << 20) for _ in range(3)), strict=True)
    launches = [gpu_ops.capture(work) for work in works[:2]]
    before = free()[0]
    launches.append(gpu_ops.capture(works[2]))
    assert free()[0] == before
    del launches[0]
    for launch in launches:
        launch()
    assert [set(gpu_ops.to_host(total)) for total in totals] == [{1}, {2}, {2}]


@pytest.mark.skipif(os.environ.get("MPIDL_TEST_GPU") == "1", reason="limits the mock GPU's memory")
def test_a_capture_without_memory_keeps_the_memory_of_other_graphs(gpu_ops):
    (small, add_small), (large, add_large) = adding(gpu_ops, 1 << 18), adding(gpu_ops, 1 << 20)
    first = gpu_ops.capture(add_small)
    add_large()
    used = memory.taken(0)
    with configured(f"memory={used + (7 << 19)}"):  # enough only if the first graph's MiB is freed
        second = gpu_ops.capture(add_large)
    assert second is add_large and memory.taken(0) == used
    first()
    assert set(gpu_ops.to_host(small)) == {2} and set(gpu_ops.to_host(large)) == {2}
