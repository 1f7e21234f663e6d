"""Collectives over real MPI, on 1 to 4 ranks, and on groups of every size."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl import collectives
from mpidl.backend.kernels import load_library
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.group import get_complete_group
from mpidl.collectives.schedule import block_range
from mpidl.errors import CollectiveError

pytestmark = pytest.mark.mpi
DTYPES = [np.float32, np.float64, np.int32, np.uint8, np.float16, ml_dtypes.bfloat16, np.complex64]


def draw(rank: int, length: int, dtype: Any) -> np.ndarray:
    return np.random.default_rng([rank, length]).integers(0, 9, length).astype(dtype)


def wanted(size: int, length: int, dtype: Any) -> np.ndarray:
    return sum(draw(rank, length, dtype).astype(np.complex128) for rank in range(size))


@pytest.mark.core("uint8-auto", "bfloat16-hierarchical", "complex64-nccl")
@pytest.mark.core("float32-ring", "float32-native")
@pytest.mark.ci
@pytest.mark.ranks(1, 2, 3, 4)
@pytest.mark.parametrize("algorithm", ["auto", *ALL_REDUCE])
@pytest.mark.parametrize("dtype", DTYPES)
def test_all_reduce(context: Any, algorithm: str, dtype: Any) -> None:
    for length in (0, 1, 2, 7, 64, 1001, 100_003):
        for _ in range(2):
            buffer = draw(context.rank, length, dtype)
            all_reduce(buffer, comm=context.comm, algorithm=algorithm)
            np.testing.assert_array_equal(
                buffer.astype(np.complex128), wanted(context.size, length, dtype)
            )


@pytest.mark.ci("auto")
@pytest.mark.slow
@pytest.mark.core("auto", on="ranks2")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("algorithm", ["auto", "ring", "rabenseifner"])
def test_large_messages(context: Any, algorithm: str) -> None:
    """The first messages of a size go different ways through the memory of a node."""
    draws = [np.random.default_rng(rank).standard_normal(300_001) for rank in range(context.size)]
    own = draws[context.rank].astype(np.float32)
    results = []
    for turn in range(9):
        if turn == 4:  # what the ranks do not agree on does not count
            with pytest.raises(CollectiveError, match="disagree"):
                all_reduce(np.zeros(300_001 << (context.rank == 0), np.float32), comm=context.comm)
        buffer = own.copy()
        all_reduce(buffer, comm=context.comm, algorithm=algorithm)
        results.append(buffer.tobytes())
    np.testing.assert_allclose(buffer, sum(draws), atol=1e-5)
    assert len(set(context.allgather_object(b"".join(results), bytes))) == 1
    assert len(set(results)) == 1


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("op", ["product", "min", "max", "mean"])
@pytest.mark.parametrize("algorithm", ["auto", "ring", "native"])
def test_operations(context: Any, op: str, algorithm: str) -> None:
    functions = {"product": np.prod, "min": np.min, "max": np.max, "mean": np.mean}
    for length in (5, 30_001):
        parts = [draw(rank, length, np.float64) for rank in range(context.size)]
        buffer = parts[context.rank].copy()
        all_reduce(buffer, comm=context.comm, op=op, algorithm=algorithm)
        np.testing.assert_allclose(buffer, functions[op](parts, axis=0))


@pytest.mark.ranks(2, 3)
def test_not_a_number_survives_every_operation(context: Any) -> None:
    for op in ("sum", "min", "max", "product"):
        buffer = np.full(3, np.nan if context.rank == context.size - 1 else 1.0, np.float32)
        all_reduce(buffer, comm=context.comm, op=op)
        assert np.isnan(buffer).all(), op


@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("algorithm", ALL_REDUCE)
def test_all_reduce_in_groups(context: Any, algorithm: str) -> None:
    comm = context.comm.Split(context.rank % 2, context.rank)
    buffer = np.full(11, float(context.rank))
    all_reduce(buffer, comm=comm, algorithm=algorithm)
    assert (buffer == sum(range(context.rank % 2, context.size, 2))).all()
    comm.Free()


@pytest.mark.ranks(2, 3, 4)
def test_floats_come_out_bit_equal_on_all_ranks_and_in_tree_order(context: Any) -> None:
    from mpidl.collectives.reduction import tree_reduce

    parts = [
        np.random.default_rng(rank).standard_normal(20_001).astype(np.float32)
        for rank in range(context.size)
    ]
    for algorithm in ("auto", "rabenseifner", "doubling"):
        buffer = parts[context.rank].copy()
        all_reduce(buffer, comm=context.comm, algorithm=algorithm, exact=True)
        if context.size != 3:
            assert (
                buffer.tobytes() == tree_reduce([part.copy() for part in parts], "sum").tobytes()
            ), algorithm
        assert len(set(context.allgather_object(buffer.tobytes(), bytes))) == 1


@pytest.mark.ranks(1, 2, 3, 4)
def test_rooted_collectives(context: Any) -> None:
    group, size, rank = Group(context.comm, name="test"), context.size, context.rank
    for length in (1, 10, 1001, 200_000):
        parts = [draw(other, length, np.float32) for other in range(size)]
        low, high = block_range(rank, size, length)
        for root in range(size):
            buffer = parts[rank].copy()
            collectives.reduce(buffer, comm=group, root=root)
            if rank == root:
                np.testing.assert_array_equal(buffer, np.sum(parts, axis=0))
            buffer = parts[rank].copy()
            collectives.broadcast(buffer, comm=group, root=root)
            np.testing.assert_array_equal(buffer, parts[root])
            np.testing.assert_array_equal(
                collectives.scatter(parts[rank].copy(), comm=group, root=root),
                parts[root][low:high],
            )
            buffer = parts[rank].copy()
            collectives.gather(buffer, comm=group, root=root)
            if rank == root:
                whole = np.concatenate(
                    [
                        parts[other][slice(*block_range(other, size, length))]
                        for other in range(size)
                    ]
                )
                np.testing.assert_array_equal(buffer, whole)
    group.free()


@pytest.mark.ranks(1, 2, 3, 4)
def test_the_other_collectives(context: Any) -> None:
    group, size, rank = Group(context.comm, name="test"), context.size, context.rank
    for length in (1, 10, 1001, 200_000):
        parts = [draw(other, length, np.float32) for other in range(size)]
        low, high = block_range(rank, size, length)
        for algorithm in ("ring", "bruck", "auto"):
            buffer = np.zeros(length)
            buffer[low:high] = rank
            collectives.all_gather(buffer, comm=group, algorithm=algorithm)
            for other in range(size):
                assert (buffer[slice(*block_range(other, size, length))] == other).all()
        own = collectives.reduce_scatter(parts[rank].copy(), comm=group)
        np.testing.assert_array_equal(own, np.sum(parts, axis=0)[low:high])
        for dtype in (np.float32, np.float16, ml_dtypes.bfloat16):  # on one node the bits are equal
            parts = [
                np.random.default_rng(other).random(length).astype(dtype) for other in range(size)
            ]
            whole, blocks = parts[rank].copy(), np.full(length, 99).astype(dtype)
            collectives.all_reduce(whole, comm=group, algorithm="hierarchical")
            blocks[low:high] = collectives.reduce_scatter(parts[rank].copy(), comm=group)
            collectives.all_gather(blocks, comm=group)
            if load_library():  # the shared-memory kernels add in one order
                assert blocks.tobytes() == whole.tobytes()
            np.testing.assert_allclose(blocks.astype(float), whole.astype(float), rtol=0.02)
    received = np.zeros(2 * size, np.int32)
    collectives.all_to_all(
        np.repeat(np.arange(size), 2).astype(np.int32) + 10 * rank, received, comm=group
    )
    np.testing.assert_array_equal(received, np.repeat(10 * np.arange(size) + rank, 2))
    collectives.barrier(comm=group)
    group.free()


@pytest.mark.parametrize("algorithm", ["auto", "ring", "native"])
def test_a_strided_array_gets_its_sum(context, algorithm):
    parts = np.random.default_rng(0).integers(99, size=(context.size, 4, 6))
    array, expected = parts[context.rank].copy(), parts[context.rank].copy()
    expected[:, ::2] = parts.sum(axis=0)[:, ::2]
    all_reduce(array[:, ::2], comm=context, algorithm=algorithm)
    np.testing.assert_array_equal(array, expected)


def test_send_and_receive(context: Any) -> None:
    for dtype in (np.float32, ml_dtypes.bfloat16):
        if context.rank == 0:
            collectives.send(np.arange(5).astype(dtype), 1, comm=context.comm)
            collectives.send(np.zeros(5, dtype), 1, comm=context.comm, tag=3)
        if context.rank == 1:
            buffer = np.zeros(5, dtype)
            collectives.recv(buffer, 0, comm=context.comm)
            np.testing.assert_array_equal(buffer.astype(int), np.arange(5))
            with pytest.raises(CollectiveError, match="expected"):
                collectives.recv(np.zeros(4, dtype), 0, comm=context.comm, tag=3)
            collectives.recv(buffer, 0, comm=context.comm, tag=3)


@pytest.mark.ranks(1, 2)
def test_wrong_buffers_are_refused(context: Any) -> None:
    with pytest.raises(CollectiveError, match="read-only"):
        all_reduce(np.broadcast_to(0.0, 4), comm=context.comm)
    with pytest.raises(CollectiveError, match="cannot send"):
        all_reduce(np.zeros(4, "datetime64[s]"), comm=context.comm)
    with pytest.raises(CollectiveError, match="unknown"):
        all_reduce(np.zeros(4), comm=context.comm, algorithm="rnig")
    with pytest.raises(CollectiveError, match="unknown operation"):
        all_reduce(np.zeros(4), comm=context.comm, op="avg")
    with pytest.raises(CollectiveError, match="complex"):
        all_reduce(np.zeros(4, "c8"), comm=context.comm, op="max")
    frozen = np.zeros(4)
    frozen.flags.writeable = False
    for algorithm in ("auto", "ring"):
        with pytest.raises(CollectiveError, match="read-only"):
            all_reduce(frozen, comm=context.comm, algorithm=algorithm)


@pytest.mark.ranks(2, 3)
def test_ranks_that_disagree_are_told_who_does_what(context: Any) -> None:
    odd = context.rank == context.size - 1
    with pytest.raises(
        CollectiveError, match=rf"rank {context.size - 1}: .* 5 x float32"
    ) as caught:
        all_reduce(np.zeros(5 if odd else 4, np.float32), comm=context.comm)
    assert caught.value.agreed
    with pytest.raises(CollectiveError, match=rf"rank {context.size - 1}: .* 4 x float64"):
        all_reduce(np.zeros(4, np.float64 if odd else np.float32), comm=context.comm)
    with pytest.raises(CollectiveError, match="bucket 7"):
        all_reduce(
            np.zeros(5 if odd else 4),
            comm=context.comm,
            algorithm="native",
            name="bucket 7" if odd else "bucket 6",
        )
    for algorithm in ("auto", "hierarchical"):  # the same lengths, but another bucket
        with pytest.raises(CollectiveError, match="bucket 9"):
            all_reduce(
                np.zeros(4),
                comm=context.comm,
                algorithm=algorithm,
                name="bucket 9" if odd else "bucket 8",
            )
    buffer = np.ones(4, np.float32)
    all_reduce(buffer, comm=context.comm)  # and the group still works
    assert (buffer == context.size).all()


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("algorithm", ["auto", "ring", "native"])
def test_overflow_is_an_error_on_every_rank(context: Any, algorithm: str) -> None:
    with pytest.raises(CollectiveError, match=r"float16 overflow.* 2\b.*rank 0 .* 60000"):
        all_reduce(
            np.array([0, 1, 60000, 0], np.float16),
            comm=context.comm,
            algorithm=algorithm,
            name="bucket 3",
        )
    buffer = np.array([0, 1, 60000, 0], np.float16)
    all_reduce(buffer, comm=context.comm, algorithm=algorithm, op="mean")
    np.testing.assert_allclose(buffer, [0, 1, 60000, 0], rtol=1e-3)
    infinite = np.array([np.inf if context.rank == 0 else 1.0], np.float16)
    all_reduce(
        infinite, comm=context.comm, algorithm=algorithm
    )  # was infinite before: passes through
    assert np.isinf(infinite).all()
    with pytest.raises(CollectiveError, match=r"overflow.*rank 1"):
        all_reduce(
            np.full(3, 2**31 - 2 + context.rank % 2, np.int32),
            comm=context.comm,
            algorithm=algorithm,
            op="mean",
        )
    small = np.array([7, -5], np.int32) + context.rank
    all_reduce(small, comm=context.comm, algorithm=algorithm, op="mean")
    np.testing.assert_array_equal(small, np.array([7, -5]) + (context.size - 1) // 2)


@pytest.mark.ranks(2, 3)
def test_an_integer_mean_rejects_negative_overflow(context: Any) -> None:
    """The sum of the first elements is below -128, and would wrap around."""
    with pytest.raises(CollectiveError, match="overflow") as caught:
        all_reduce(np.array([-100, 1], np.int8), comm=context.comm, op="mean")
    assert caught.value.agreed


@pytest.mark.core("float32")
@pytest.mark.ci
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.float16])
def test_a_message_in_memory_that_all_map_is_reduced_where_it_lies(
    context: Any, dtype: Any
) -> None:
    group, length = get_complete_group(context.comm), 100_003
    if group.fast is None:
        pytest.skip("needs ranks of one node")
    shared = group.fast.share(length, np.dtype(dtype))
    assert shared is not None and not shared.any()
    for turn, part in enumerate([slice(None), slice(64, 50_000), slice(3, None), slice(0, 9)]):
        own, total = draw(context.rank, length, dtype), wanted(context.size, length, dtype)
        shared[:] = own
        private = turn == 1 and context.rank == 0  # then all go another way
        buffer = own[part].copy() if private else shared[part]
        all_reduce(buffer, comm=group)
        np.testing.assert_array_equal(buffer, total[part].real)
        outside = np.ones(length, bool)
        outside[part] = False
        np.testing.assert_array_equal(shared[outside], own[outside])
    again = group.fast.share(length, np.dtype(dtype))
    draws = [draw(rank, length, dtype) for rank in range(context.size)]
    for memory in (shared, again):  # what was given before is ordinary memory
        memory[:] = own
        all_reduce(memory, comm=group, op="max")
        np.testing.assert_array_equal(memory, np.max(draws, axis=0))


@pytest.mark.ranks(3)
@pytest.mark.parametrize("dtype", DTYPES)
def test_uneven_blocks_of_each_dtype(context, dtype):
    for length in (1, 7, 1001):
        own = slice(*block_range(context.rank, context.size, length))
        expected = wanted(context.size, length, dtype)
        buffer = draw(context.rank, length, dtype)
        collectives.reduce_scatter(buffer, comm=context.comm)
        gathered = np.full(length, 99 + 99j if dtype is np.complex64 else 99, dtype)
        gathered[own] = buffer[own]
        collectives.all_gather(gathered, comm=context.comm)
        np.testing.assert_array_equal(gathered.astype(np.complex128), expected)
