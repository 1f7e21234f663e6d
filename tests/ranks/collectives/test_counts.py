"""No message holds more elements than MPI can count, as checked by a communicator that refuses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import ml_dtypes
import numpy as np
import pytest

import mpidl.distributed as dist
from mpidl import collectives
from mpidl.collectives import Group
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.schedule import block_range
from mpidl.comm import transport
from mpidl.compression import create
from tests.support.collectives.count_limits import LENGTH, MAX_COUNT, refusing

pytestmark = pytest.mark.mpi


@pytest.fixture
def group(context: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    monkeypatch.setattr(transport, "MAX_COUNT", MAX_COUNT)
    made = Group(context.comm, name="counts")
    made.fast, made.shares = None, False  # by messages, as between nodes
    whole, made.comm = made.comm, refusing(made.comm)
    yield made
    made.comm = whole
    made.free()


def test_the_limit_is_one_that_fits_32_bits() -> None:
    assert transport.MAX_COUNT < 2**31


@pytest.mark.core("uint8-rabenseifner")
@pytest.mark.ci
@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("algorithm", ALL_REDUCE)
@pytest.mark.parametrize("dtype", [np.uint8, np.float64, np.float16, ml_dtypes.bfloat16])
def test_all_reduce(context: Any, group: Group, algorithm: str, dtype: Any) -> None:
    buffer = (np.arange(LENGTH) % 7 + context.rank).astype(dtype)
    collectives.all_reduce(buffer, comm=group, algorithm=algorithm)
    wanted = sum((np.arange(LENGTH) % 7 + rank).astype(np.float64) for rank in range(context.size))
    np.testing.assert_array_equal(buffer.astype(np.float64), wanted)


@pytest.mark.ranks(2, 3)
def test_collectives_of_blocks(context: Any, group: Group) -> None:
    size, rank = context.size, context.rank
    parts = [
        np.random.default_rng(other).integers(0, 9, LENGTH).astype(np.int16)
        for other in range(size)
    ]
    low, high = block_range(rank, size, LENGTH)
    buffer = parts[rank].copy()
    collectives.broadcast(buffer, comm=group, root=size - 1)
    np.testing.assert_array_equal(buffer, parts[-1])
    buffer = parts[rank].copy()
    collectives.reduce(buffer, comm=group)
    if rank == 0:
        np.testing.assert_array_equal(buffer, np.sum(parts, axis=0))
    np.testing.assert_array_equal(
        collectives.scatter(parts[rank].copy(), comm=group), parts[0][low:high]
    )
    np.testing.assert_array_equal(
        collectives.reduce_scatter(parts[rank].copy(), comm=group), np.sum(parts, axis=0)[low:high]
    )
    for algorithm in ("ring", "bruck"):
        buffer = np.zeros(LENGTH)
        buffer[low:high] = rank
        collectives.all_gather(buffer, comm=group, algorithm=algorithm)
        assert all(
            (buffer[slice(*block_range(other, size, LENGTH))] == other).all()
            for other in range(size)
        )
    buffer = np.zeros(LENGTH)
    buffer[low:high] = rank
    collectives.gather(buffer, comm=group)
    if rank == 0:
        assert all(
            (buffer[slice(*block_range(other, size, LENGTH))] == other).all()
            for other in range(size)
        )


@pytest.mark.ranks(2, 3)
def test_messages_between_pairs(context: Any, group: Group) -> None:
    size, rank = context.size, context.rank
    sent = np.random.default_rng(0).integers(0, 9, LENGTH).astype(np.int16)
    received = np.zeros(size * 100_000, np.int32)
    collectives.all_to_all(
        np.repeat(np.arange(size), 100_000).astype(np.int32) + 10 * rank, received, comm=group
    )
    np.testing.assert_array_equal(received, np.repeat(10 * np.arange(size) + rank, 100_000))
    if rank == 0:
        collectives.send(sent, 1, comm=group)
    if rank == 1:
        collectives.recv(buffer := np.zeros(LENGTH, np.int16), 0, comm=group)
        np.testing.assert_array_equal(buffer, sent)


@pytest.mark.core("sign")
@pytest.mark.ci
@pytest.mark.parametrize("name", ["fp16", "int8", "sign", "topk", "powersgd"])
def test_compressed(context: Any, group: Group, name: str) -> None:
    options = {"ratio": 0.5} if name == "topk" else {}
    compressor, total = create(name, **options), np.zeros(LENGTH)
    given = np.random.default_rng(context.rank).standard_normal(LENGTH).astype(np.float32)
    for _ in range(8):
        values = given.copy()
        compressor.reduce(values, group, "bucket")
        total += values
    if name in ("fp16", "int8", "topk"):
        wanted = sum(
            np.random.default_rng(rank).standard_normal(LENGTH) for rank in range(context.size)
        )
        assert np.linalg.norm(total / 8 - wanted) < 0.2 * np.linalg.norm(wanted)
    assert total.any() and len(set(context.allgather_object(total.tobytes(), bytes))) == 1


@pytest.mark.ranks(2, 3)
def test_objects(context: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "MAX_COUNT", MAX_COUNT)
    dist.init()
    members = dist.groups.world().group()
    whole, members.comm = members.comm, refusing(members.comm)
    value = np.arange(LENGTH) + context.rank
    np.testing.assert_array_equal(
        dist.broadcast_object(value, context.size - 1), np.arange(LENGTH) + context.size - 1
    )
    for rank, got in enumerate(dist.all_gather_object(value)):
        np.testing.assert_array_equal(got, np.arange(LENGTH) + rank)
    members.comm = whole
    dist.shutdown()
