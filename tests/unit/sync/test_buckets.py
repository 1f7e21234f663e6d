"""Buckets leave complete, once, in order; the tuner finds the fastest size.

The communication thread keeps order and raises the first error.
"""

from __future__ import annotations

import time
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.comm.transport import CommunicationThread
from mpidl.nn import FlatParameters, ParameterSpec
from mpidl.sync.synchronous.buckets import (
    Bucket,
    BucketDispatcher,
    BucketTuner,
    ReadyOrder,
    cut_buckets,
    lengths,
)


@pytest.mark.ci
@given(st.lists(st.integers(1, 500), min_size=1, max_size=12), st.integers(4, 4000))
@settings(max_examples=100, deadline=None)
def test_buckets_cover_everything_once_and_leave_when_complete(
    sizes: list[int], nbytes: int
) -> None:
    flat = FlatParameters(
        [ParameterSpec(f"p{index}", (size,)) for index, size in enumerate(sizes)], NumpyOps()
    )
    buckets = cut_buckets(flat, lengths(flat), nbytes)
    assert buckets[0].stop == flat.length and buckets[-1].start == 0
    assert all(later.stop == earlier.start for earlier, later in pairwise(buckets))
    assert all(bucket.stop - bucket.start >= nbytes // 4 for bucket in buckets[:-1])
    assert sum(len(bucket.layouts(flat)[""]) for bucket in buckets) == len(sizes)
    gone: list[Bucket] = []
    departures = BucketDispatcher(buckets, gone.append, ReadyOrder(flat))
    for _ in range(2):
        gone.clear()
        for slot in reversed(flat.slots.values()):
            departures.ready(slot.start, slot.stop)
            assert all(bucket.start >= slot.start for bucket in gone)
        departures.flush()
        assert gone == buckets


@pytest.mark.ci
@given(st.lists(st.integers(0, 500), min_size=1, max_size=12), st.integers(4, 4000), st.randoms())
@settings(max_examples=200, deadline=None)
def test_buckets_follow_the_agreed_order_and_are_never_sent_incomplete(
    sizes: list[int], nbytes: int, random: Random
) -> None:
    flat = FlatParameters(
        [ParameterSpec(f"p{index}", (size,)) for index, size in enumerate([1, *sizes])], NumpyOps()
    )
    order, slots = ReadyOrder(flat), [slot for slot in flat.slots.values() if slot.spec.size]

    def run_step(buckets: list[Bucket], used: list[Any]) -> list[int]:
        """Return how many parameters were ready when each bucket was sent early."""
        ready, sent, counts = [], [], []

        def send(bucket: Bucket) -> None:
            sent.append(bucket)
            if len(ready) <= len(used):
                assert all(s in ready for s in slots if bucket.start <= s.start < bucket.stop)
                counts.append(len(ready))

        dispatcher = BucketDispatcher(buckets, send, order)
        for slot in used:
            ready.append(slot)
            dispatcher.ready(slot.start, slot.stop)
        ready.append(None)
        dispatcher.flush()
        assert sent == buckets
        return counts

    used = random.sample(slots, random.randint(0, len(slots)))
    run_step(cut_buckets(flat, lengths(flat), nbytes), used)
    order.agreed[:] = order.local
    buckets = order.sort(cut_buckets(flat, lengths(flat), nbytes, order.find_cuts(nbytes // 4)))
    assert sum(bucket.stop - bucket.start for bucket in buckets) == flat.length
    members = [[s for s in slots if bucket.start <= s.start < bucket.stop] for bucket in buckets]
    earliest = [max(map(used.index, m)) + 1 for m in members if m and all(s in used for s in m)]
    assert set(earliest) <= set(run_step(buckets, used))
    run_step(buckets, random.sample(slots, random.randint(0, len(slots))))  # the order changes


def test_a_late_neighbor_does_not_hold_back_a_bucket() -> None:
    sizes = {"a": 1024, "b": 1024, "c": 1024, "input": 64}
    flat = FlatParameters([ParameterSpec(name, (n,)) for name, n in sizes.items()], NumpyOps())
    order = ReadyOrder(flat)
    order.agreed[:] = 2048, 1024, 0, 3072
    buckets = order.sort(cut_buckets(flat, lengths(flat), 4096, order.find_cuts(1024)))
    assert [bucket.start for bucket in buckets] == [2048, 1024, 0, 3072]


def test_the_tuner_stays_with_the_fastest() -> None:
    tuner, steps = BucketTuner([1, 2, 3], steps=4), 0
    while tuner.best is None:
        tuner.record({1: 0.3, 2: 0.1, 3: 0.2}[tuner.current])
        steps += 1
    assert tuner.best == tuner.current == 2 and steps == 12
    assert not tuner.record(9.0)


def test_the_thread_keeps_order_and_raises_the_first_error() -> None:
    worker, seen = CommunicationThread(), []
    for index in range(20):
        worker.submit(lambda index=index: (time.sleep(0.001), seen.append(index)))
    worker.drain()
    assert seen == list(range(20))
    for job in (lambda: 1 / 0, lambda: seen.append("skipped")):
        worker.submit(job)
    with pytest.raises(ZeroDivisionError):
        worker.drain()
    assert "skipped" not in seen
    worker.submit(lambda: seen.append("again"))
    worker.drain()
    assert seen[-1] == "again"
    worker.close()
