"""The stand-in shows what a GPU may do late, in another order, or with memory that was freed."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from tests.gpu.mock_cupy import device, fake_cupy
from tests.gpu.mock_cupy.counters import counted
from tests.gpu.mock_cupy.kernels import CompileException
from tests.gpu.mock_cupy.settings import configured

pytestmark = pytest.mark.core


@pytest.fixture
def cp() -> Iterator[Any]:
    """The stand-in, whose work is as late as the program allows."""
    fake_cupy.install()
    import cupy

    with configured("seed=0,late=1"):
        yield cupy


def test_work_is_done_when_something_waits_for_it(cp: Any) -> None:
    x, done = cp.zeros(3), []
    x += 1
    device.submit(lambda: done.append(x.raw.copy()))
    assert not done
    cp.cuda.get_current_stream().synchronize()
    np.testing.assert_array_equal(done[0], 1)


def test_a_missing_wait_shows_in_the_memory_that_mpi_reads(cp: Any, context: Any) -> None:
    """mpi4py takes the address of a device array: here that is host memory."""
    x, received = cp.zeros(4), np.empty(4)
    cp.cuda.get_current_stream().synchronize()
    x += 1
    context.comm.Sendrecv(x, 0, 0, received, 0, 0)
    np.testing.assert_array_equal(received, 0)
    cp.cuda.get_current_stream().synchronize()
    context.comm.Sendrecv(x, 0, 0, received, 0, 0)
    np.testing.assert_array_equal(received, 1)


def test_streams_are_ordered_by_events_only(cp: Any) -> None:
    x, copies = cp.zeros(4), cp.cuda.Stream(non_blocking=True)
    cp.cuda.Device().synchronize()
    x += 1
    early = x.get(stream=copies)
    copies.wait_event(cp.cuda.get_current_stream().record())
    np.testing.assert_array_equal(early, 0)
    np.testing.assert_array_equal(x.get(stream=copies), 1)


def test_the_null_stream_is_ordered_with_blocking_streams(cp: Any) -> None:
    x, side = cp.zeros(4), cp.cuda.Stream()
    x += 1
    with side:
        x *= 3
    x += 1
    np.testing.assert_array_equal(x.get(), 4)


def test_seeds_give_other_orders_and_repeat_them(cp: Any) -> None:
    def run(seed: int) -> list[int]:
        order: list[int] = []
        with configured(f"seed={seed}"):
            streams = [cp.cuda.Stream(non_blocking=True) for _ in range(3)]
            for step in range(4):
                for index, stream in enumerate(streams):
                    device.submit(lambda number=10 * index + step: order.append(number), stream)
            cp.cuda.Device().synchronize()
        for index in range(3):
            own = [number for number in order if number // 10 == index]
            assert own == sorted(own) and len(own) == 4
        return order

    cp.cuda.Device().synchronize()
    found = [run(seed) for seed in range(1, 9)]
    assert len({tuple(order) for order in found}) > 4
    assert found == [run(seed) for seed in range(1, 9)]


def test_a_pinned_buffer_is_read_when_the_copy_runs(cp: Any) -> None:
    import cupyx

    pinned, plain = cupyx.empty_pinned(4, np.float64), np.ones(4)
    pinned[...] = 1
    one, other = cp.asarray(pinned), cp.asarray(plain)
    pinned[...] = plain[...] = 2
    np.testing.assert_array_equal(one.get(), 2)
    np.testing.assert_array_equal(other.get(), 1)


def test_a_pinned_buffer_without_an_owner_is_given_out_again(cp: Any) -> None:
    import cupyx

    x, buffer = cp.empty(100), cupyx.empty_pinned(100)
    buffer[...] = 1
    x.set(buffer)
    del buffer
    held = cupyx.empty_pinned(100)
    assert np.isnan(x.get()).all() and held.shape == (100,)


def test_a_freed_block_is_given_out_again_and_holds_garbage(cp: Any) -> None:
    first = cp.ones(1000)
    stale, address = first.raw, first.data.ptr
    del first
    second = cp.empty(1000)
    assert second.data.ptr == address and np.isnan(second.get()).all()
    assert np.isnan(stale).all()  # a use after free


def test_work_in_order_may_use_a_block_that_is_freed_behind_it(cp: Any) -> None:
    total = cp.zeros(1000)
    for _ in range(3):
        total += cp.ones(1000) * 2
    np.testing.assert_array_equal(total.get(), 6)


def test_another_stream_must_wait_before_it_fills_a_new_block(cp: Any) -> None:
    side, host = cp.cuda.Stream(non_blocking=True), np.ones(1000)
    block = cp.empty(1000)
    block.set(host, stream=side)
    side.synchronize()
    assert np.isnan(block.get()).all()
    block = cp.empty(1000)
    side.wait_event(cp.cuda.get_current_stream().record())
    block.set(host, stream=side)
    side.synchronize()
    np.testing.assert_array_equal(block.get(), 1)


def test_blocks_are_split_and_grow_together(cp: Any) -> None:
    pool = cp.cuda.MemoryPool()
    with cp.cuda.using_allocator(pool.malloc):
        whole = cp.empty(4096, np.uint8)
        address = whole.data.ptr
        del whole
        parts = [cp.empty(1024, np.uint8) for _ in range(4)]
        assert sorted(part.data.ptr - address for part in parts) == [0, 1024, 2048, 3072]
        assert (pool.used_bytes(), pool.total_bytes()) == (4096, 4096)
        del parts
        assert cp.empty(4096, np.uint8).data.ptr == address
    pool.free_all_blocks()
    assert pool.total_bytes() == 0


def test_a_wrong_current_device_is_refused(cp: Any) -> None:
    problems = []

    def other_thread() -> None:
        for use in (lambda: x + 1, x.get, lambda: x.set(np.ones(4)), lambda: event.record(stream)):
            try:
                use()
            except (RuntimeError, ValueError) as error:
                problems.append(str(error))

    with configured("devices=2"), cp.cuda.Device(1):
        x, stream, event = cp.ones(4), cp.cuda.Stream(), cp.cuda.Event()
        assert x.device.id == 1 and (x + 1).device.id == 1
        thread = threading.Thread(target=other_thread)
        thread.start()
        thread.join()
    assert len(problems) == 4, problems


@pytest.mark.ci
def test_old_gpus_have_no_bfloat16(cp: Any) -> None:
    code, options = 'extern "C" __global__ void f(int n) {}', ("-DREAL=bf16",)
    cp.RawModule(code=code, options=options).get_function("f")
    with configured("capability=7.0"), pytest.raises(CompileException, match="sm_80"):
        cp.RawModule(code=code, options=options)


def test_calls_and_waits_are_counted(cp: Any) -> None:
    with counted() as seen:
        x = cp.asarray(np.ones((3, 3), np.float32))
        x += 1
        x @= x
        assert float(x.sum()) == 108
    assert (seen.to_device, seen.to_host, seen.products, seen.operations) == (1, 1, 1, 2)
    assert seen.allocations >= 2 and sum(seen.waits.values()) == 1
    assert next(iter(seen.waits)).endswith(" get")


def test_an_unfinished_collective_does_not_need_the_host(cp: Any) -> None:
    """As NCCL's kernels, which go on while the host is busy with something else."""
    done = threading.Event()
    device.submit(done.set, together=True)
    assert done.wait(10)
