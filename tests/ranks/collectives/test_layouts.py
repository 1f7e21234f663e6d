"""Collectives give the results of C-contiguous arrays, whatever the layout on each rank."""

import numpy as np
import pytest
from mpi4py import MPI

import mpidl
from mpidl import collectives
from mpidl.errors import CollectiveError
from tests.support.collectives.layouts import check_layouts
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


def sum_ones(comm):
    x = np.ones(2)
    collectives.all_reduce(x, comm=comm)
    return x.tolist()


def test_two_ranks_communicate_without_the_third_after_init(context):
    comm = MPI.COMM_WORLD.Dup()
    job = mpidl.init(comm)
    selected = job.select(0)
    for ranks in (job, comm, selected):
        x = np.full(2, job.rank)
        if job.rank == 0:
            collectives.send(x, 1, comm=ranks)
        elif job.rank == 1:
            collectives.recv(x, 0, comm=collectives.get_group(ranks))
        comm.Barrier()
        collectives.all_reduce(x, comm=ranks)
        assert x.tolist() == [2, 2] and collectives.get_group(ranks).shares
    for used in (selected.comm, comm):
        used.Free()


@pytest.mark.parametrize("is_used", [False, True])
def test_a_new_group_describes_its_memory_and_can_be_freed(context, is_used):
    comm = context.select(0).comm
    group = collectives.get_group(comm)
    x = np.ones(2)
    assert group.shares and group.shared is not None and group.fast is not None
    if is_used:
        assert group.shared.ranks == [0, 1, 2]
        collectives.all_reduce(x * 0, comm=comm, algorithm="ring")
    group.free()
    for algorithm in ("auto", "ring"):
        with raises(CollectiveError, match="freed"):
            collectives.all_reduce(x, comm=group, algorithm=algorithm)
    collectives.all_reduce(x, comm=comm)
    assert x.tolist() == [3, 3]
    comm.Free()


@pytest.mark.parametrize(
    "values",
    [
        {"fast": None},
        {"fast": None, "shares": False},
        {"fast": None, "shares": False, "shared": None},
        {"mixed": True, "guard": "on"},
    ],
    ids=" ".join,
)
def test_the_first_collective_keeps_assigned_attributes(context, values):
    comm = context.select(0).comm
    group = collectives.get_group(comm)
    values = values | {"tuning_table": {f"machine {context.rank}": [(0, "ring")]}}
    for name, value in values.items():
        setattr(group, name, value)
    for _ in range(2):
        assert sum_ones(comm) == [3, 3]
        assert {name: getattr(group, name) for name in values} == values
    comm.Free()


def test_an_attribute_that_one_rank_assigns_is_reset(context):
    comm = context.select(0).comm
    group = collectives.get_group(comm)
    if context.rank == 1:
        group.fast, group.shares = None, False
    assert sum_ones(comm) == [3, 3]
    assert group.shares and group.fast is not None
    comm.Free()


def test_an_attribute_can_be_put_back_after_the_first_collective(context):
    comm = context.select(0).comm
    group = collectives.get_group(comm)
    fast, group.fast = group.fast, None
    collectives.all_reduce(np.ones(2), comm=comm)
    group.fast = fast
    assert sum_ones(comm) == [3, 3]
    comm.Free()


def test_numpy_arrays(context):
    check_layouts(context, np.array, np.asarray)


def test_cupy_arrays(fresh_context, gpu_ops):
    check_layouts(fresh_context, gpu_ops.xp.array, lambda array: array.get())


def test_rows_must_match(context):
    for x in (np.ones((2, context.rank)), np.ones(2, "fdd"[context.rank]), np.ones(())):
        with raises(CollectiveError, match="axis"):
            collectives.all_gather_rows(x, comm=context)
    with pytest.raises(CollectiveError, match="all_gather_rows"):
        collectives.gather(np.ones(3 + context.rank), comm=context)


def test_a_generator_of_rounds_needs_the_array_itself(context):
    with raises(CollectiveError, match="generator"):
        collectives.run_rounds(iter(()), np.ones(4)[::2], comm=context, what="halo")


@pytest.mark.parametrize("algorithm", ["auto", "ring", "native"])
def test_unaligned_arrays_are_reduced(algorithm, context):
    values = np.frombuffer(bytearray(808), np.float64, count=100, offset=4)
    for _ in range(2):  # the second call may take a shortcut
        values[:] = context.rank + 1
        collectives.all_reduce(values, comm=context, algorithm=algorithm)
        assert (values == sum(range(context.size + 1))).all()
    values[:] = context.rank
    collectives.broadcast(values, comm=context, root=context.size - 1)
    assert (values == context.size - 1).all()


def test_empty_arrays_of_long_and_long_long_are_reduced(context):
    for length in (2, 0, 2):
        counts = np.ones(length, np.longlong if context.rank else np.int64)
        collectives.all_reduce(counts, comm=context)
        assert counts.tolist() == [context.size] * length
