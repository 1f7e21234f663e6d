"""Collectives on device memory: by NCCL, by an MPI that reads devices, and through the host.

On the stand-in, whose kernels run as late as the program allows.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl import collectives
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.reduction import tree_reduce
from mpidl.collectives.schedule import block_range
from mpidl.comm import transport
from mpidl.errors import CollectiveError
from tests.ranks.gpus import fresh_gpus

pytestmark = pytest.mark.mpi
ROUTES = {"nccl": "NCCL 2.27", "aware": "device memory", "host": "host memory"}
DTYPES = ["f4", "f8", "i4", "i2", "u1", "f2", ml_dtypes.bfloat16, "c8"]
LENGTHS = (1, 7, 1000, 70_001)


@pytest.fixture(autouse=True)
def cupy(context: Any) -> Iterator[Any]:
    """A GPU for each rank; work of different streams in a random order."""
    with fresh_gpus("devices=8,seed=5") as cupy:
        cupy.cuda.Device(context.rank + 1).use()
        yield cupy


@pytest.fixture(params=ROUTES)
def group(request: Any, context: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    monkeypatch.setenv("MPIDL_NCCL", str(int(request.param == "nccl")))
    monkeypatch.setenv("MPIDL_GPU_AWARE", str(int(request.param == "aware")))
    # several pieces, where arrays go through the host
    monkeypatch.setattr("mpidl.collectives.dispatch.CHUNK", 1 << 16)
    monkeypatch.setattr(transport.in_chunks, "__defaults__", (1 << 16,))
    made = Group(context.comm, name="devices")
    assert ROUTES[request.param] in made.connect_devices().words or made.size == 1
    assert made.stream_ordered == (request.param == "nccl" or made.size == 1)
    yield made
    made.free()


def draw(rank: int, length: int, dtype: Any) -> Any:
    return np.random.default_rng([rank, length]).integers(1, 9, length).astype(dtype)


def parts_of(group: Group, length: int, dtype: Any) -> list[Any]:
    return [draw(rank, length, dtype) for rank in range(group.size)]


@pytest.mark.core("aware-u1")
@pytest.mark.ci
@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("dtype", DTYPES)
def test_all_reduce(group: Group, cupy: Any, dtype: Any) -> None:
    for length in LENGTHS:
        parts = parts_of(group, length, dtype)
        array = cupy.asarray(parts[group.rank])
        array += array  # queued just before
        all_reduce(array, comm=group)
        array -= 1  # queued just behind
        wanted = 2 * sum(part.astype("c16") for part in parts) - 1
        np.testing.assert_array_equal(array.get().astype("c16"), wanted)


@pytest.mark.core(
    "aware-ring", "aware-doubling", "aware-native", "host-rabenseifner", "host-direct"
)
@pytest.mark.ci("nccl-rabenseifner", "nccl-direct")
@pytest.mark.slow
@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("algorithm", ["ring", "rabenseifner", "doubling", "direct", "native"])
def test_algorithms_by_name(group: Group, cupy: Any, algorithm: str) -> None:
    """Messages between devices, also where there is NCCL: no sum leaves before it is there."""
    for length in (1000, 300_000):
        array = cupy.full(length, group.rank, np.float32)
        array += 1
        all_reduce(array, comm=group, algorithm=algorithm)
        assert (array.get() == group.size * (group.size + 1) / 2).all(), length


@pytest.mark.core("aware-*", "host-*", "nccl-min", "nccl-max")
@pytest.mark.ci
@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("op", ["mean", "product", "min", "max"])
def test_operations(group: Group, cupy: Any, op: str) -> None:
    functions = {"product": np.prod, "min": np.min, "max": np.max, "mean": np.mean}
    for dtype in ("f4", "f2", "i4"):
        parts = parts_of(group, 1001, dtype)
        array = cupy.asarray(parts[group.rank])
        all_reduce(array, comm=group, op=op)
        wanted = functions[op](np.array(parts, "f8"), axis=0)
        wanted = np.floor(wanted) if dtype == "i4" else wanted
        np.testing.assert_allclose(array.get(), wanted, rtol=1e-3 if dtype == "f2" else 1e-6)


def test_not_a_number_survives_every_operation(group: Group, cupy: Any) -> None:
    for op in ("sum", "min", "max", "product", "mean"):
        value = np.nan if group.rank == group.size - 1 else 1.0
        array = cupy.full(5, value, np.float32)
        all_reduce(array, comm=group, op=op)
        assert np.isnan(array.get()).all(), op


@pytest.mark.ranks(2, 4)
def test_exact_sums_follow_the_tree(group: Group, cupy: Any) -> None:
    parts = [
        np.random.default_rng(rank).standard_normal(20_001).astype("f4")
        for rank in range(group.size)
    ]
    array = cupy.asarray(parts[group.rank])
    all_reduce(array, comm=group, exact=True)
    assert array.get().tobytes() == tree_reduce([part.copy() for part in parts], "sum").tobytes()


@pytest.mark.core("aware", "host")
@pytest.mark.ci
@pytest.mark.ranks(2, 3)
def test_half_sums_are_rounded_once(group: Group, cupy: Any) -> None:
    """1 + P small numbers, each too small for the 8 bits of bfloat16 alone."""
    array = cupy.full(100, 1.0 if group.rank == 0 else 2**-8, ml_dtypes.bfloat16)
    all_reduce(array, comm=group)
    wanted = np.float32(1 + (group.size - 1) * 2**-8).astype(ml_dtypes.bfloat16)
    assert (array.get() == wanted).all()


def test_float16_overflow_is_told_on_all_ranks(group: Group, cupy: Any) -> None:
    with pytest.raises(CollectiveError, match="float16 overflow"):
        all_reduce(cupy.full(10, 60_000, np.float16), comm=group)


@pytest.mark.core("nccl-f4")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("dtype", ["f4", "f2", "i2", "c8"])
def test_blocks(group: Group, cupy: Any, dtype: Any) -> None:
    """Reduce-scatter, all-gather, gather and scatter, in blocks of unequal length too."""
    for length in LENGTHS:
        parts = parts_of(group, length, dtype)
        low, high = block_range(group.rank, group.size, length)
        total = sum(part.astype("c16") for part in parts)
        array = cupy.asarray(parts[group.rank])
        own = collectives.reduce_scatter(array, comm=group)
        np.testing.assert_array_equal(own.get().astype("c16"), total[low:high])
        blocks = [block_range(rank, group.size, length) for rank in range(group.size)]
        whole = np.concatenate([part[slice(*at)] for part, at in zip(parts, blocks, strict=True)])
        array = cupy.asarray(parts[group.rank])
        collectives.all_gather(array, comm=group)
        np.testing.assert_array_equal(array.get(), whole)
        root = length % group.size
        array = cupy.asarray(parts[group.rank])
        collectives.gather(array, comm=group, root=root)
        if group.rank == root:
            np.testing.assert_array_equal(array.get(), whole)
        array = cupy.asarray(parts[group.rank])
        own = collectives.scatter(array, comm=group, root=root)
        np.testing.assert_array_equal(own.get(), parts[root][low:high])


@pytest.mark.core("host-f4")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("dtype", ["f4", "f2"])
def test_rooted(group: Group, cupy: Any, dtype: Any) -> None:
    for length in LENGTHS:
        parts = parts_of(group, length, dtype)
        for root in range(group.size):
            array = cupy.asarray(parts[group.rank])
            collectives.reduce(array, comm=group, root=root)
            if group.rank == root:
                np.testing.assert_array_equal(array.get(), np.sum(parts, axis=0, dtype="f8"))
            array = cupy.asarray(parts[group.rank])
            array *= 2
            collectives.broadcast(array, comm=group, root=root)
            np.testing.assert_array_equal(array.get(), 2 * parts[root])


@pytest.mark.ranks(1, 2, 3)
def test_all_to_all_and_messages(group: Group, cupy: Any) -> None:
    size, rank = group.size, group.rank
    sent = cupy.arange(3 * size, dtype="i4")
    sent += 100 * rank
    received = cupy.zeros(3 * size, "i4")
    collectives.all_to_all(sent, received, comm=group)
    wanted = [100 * other + 3 * rank + place for other in range(size) for place in range(3)]
    assert received.get().tolist() == wanted
    if size > 1 and rank < 2:
        array = cupy.full(9, rank, "f4")
        array += 3
        if rank == 0:
            collectives.send(array, 1, comm=group)
        else:
            collectives.recv(array, 0, comm=group)
            assert (array.get() == 3).all()
