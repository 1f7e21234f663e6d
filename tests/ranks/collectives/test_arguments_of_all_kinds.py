"""Each public collective, with each kind of argument, equals NumPy on real ranks."""

import random
from itertools import product

import numpy as np
import pytest

import mpidl.distributed as dist
from mpidl.distributed.groups import world
from tests.support.collectives.comparison import (
    REDUCTIONS,
    check_collectives,
    draw_parts,
    reduce_parts,
)

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]
LAYOUTS = {
    "dense": np.array,
    "transposed": lambda x: np.array(x, order="F"),
    "strided": lambda x: np.repeat(x, 2, axis=-1)[..., ::2],
}


@pytest.fixture(scope="module", autouse=True)
def _world():
    dist.init()
    yield
    dist.shutdown()


@pytest.mark.parametrize("lengths", [[0, 1, 2, 7, 100], [4099, 20_011]])
def test_flat_collectives_in_shared_memory(lengths):
    assert not check_collectives(world().group(), 0, lengths)


def list_calls(parts, rank, root, op):
    """Yield (function, options, the argument afterward, the result or None if it is in place)."""
    local = parts[rank]
    reduced = reduce_parts(parts, op)
    block = slice(2 * rank, 2 * rank + 2)
    for mode in ({}, {"async_op": True}):
        yield dist.all_reduce, mode | {"op": op}, reduced, None
        yield dist.reduce, mode | {"op": op, "root": root}, reduced if rank == root else local, None
        yield dist.broadcast, mode | {"root": root}, parts[root], None
        yield dist.all_gather, mode, local, parts
        yield dist.reduce_scatter, mode | {"op": op}, local, reduced[block]
        yield dist.alltoall, mode, local, np.concatenate(parts[:, block])
    yield dist.scatter, {"root": root}, local, parts[root, block]
    yield dist.gather, {"root": root}, local, parts if rank == root else np.array(None)


def compare_calls(group, convert, rng, op):
    """Yield the name of each call, and whether it was right."""
    parts = draw_parts(rng, group.size, 6 * group.size, op, "fdil").reshape(group.size, -1, 3)
    local = parts[group.rank]
    root = rng.randrange(group.size)
    for function, options, after, expected in list_calls(parts, group.rank, root, op):
        result = function(x := convert(local), group=group, **options)
        if "async_op" in options:
            result = result.wait()
        is_right = result is x if expected is None else np.array_equal(result, expected)
        yield function.__name__, is_right and np.array_equal(x, after)
    several = [parts, parts[:, 1:].astype("h"), parts[:, :2] + 1]
    expected = [reduce_parts(each, op) for each in several]
    for async_op in (False, True):
        arrays = [convert(each[group.rank]) for each in several]
        gathered = dist.grouped_all_gather(arrays, group=group, async_op=async_op)
        reducing = dist.grouped_all_reduce(arrays, op, group=group, async_op=async_op)
        if async_op:
            gathered = gathered.wait()
            reducing.wait()
        yield "grouped", all(map(np.array_equal, gathered + arrays, several + expected))
    queued = [(convert(local), each) for each in (op, op, op, "max", "sum", "sum")]
    handles = [dist.all_reduce(x, each, group=group, async_op=True) for x, each in queued]
    for handle, (_, each) in zip(handles, queued, strict=True):
        yield "fused", np.array_equal(handle.wait(), reduce_parts(parts, each))
    if group.rank == 1:
        dist.send(convert(local), 0, tag=5, group=group)
    elif group.rank == 0:
        yield "recv", np.array_equal(dist.recv(convert(local), 1, tag=5, group=group), parts[1])


@pytest.mark.parametrize("kind", ["array", "buffer", "tensor"])
def test_arguments_of_all_kinds_and_layouts(kind):
    wrap = {"array": np.asarray, "buffer": memoryview}.get(kind)
    wrap = wrap or pytest.importorskip("torch").from_numpy
    rng = random.Random(kind)
    others = dist.new_group(range(1, dist.size()))
    wrong = []
    for group, op, layout in [
        *product([world()], REDUCTIONS, LAYOUTS),
        *product([others] * others.included(), ["mean"], LAYOUTS),
    ]:
        calls = compare_calls(group, lambda x, layout=layout: wrap(LAYOUTS[layout](x)), rng, op)
        wrong += [(name, group.name, op, layout) for name, is_right in calls if not is_right]
    others.free()
    assert not wrong
