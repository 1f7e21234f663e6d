"""The API that users of other frameworks know."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import mpidl.distributed as dist
from mpidl import collectives
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import CollectiveError
from mpidl.nn import BatchNorm, Dense, Model
from mpidl.optim import Adam

pytestmark = pytest.mark.mpi


@pytest.fixture(scope="module", autouse=True)
def world() -> Any:
    dist.init(joinable=True)
    yield
    dist.shutdown()


def test_who_is_who(context: Any) -> None:
    assert (dist.rank(), dist.size()) == (context.rank, context.size)
    assert 0 <= dist.local_rank() < dist.local_size() <= dist.size()
    assert dist.is_initialized()


@pytest.mark.ranks(1, 2, 3)
def test_arrays_of_any_shape(context: Any) -> None:
    size, rank = dist.size(), dist.rank()
    x = np.full((2, 3), rank, np.float32)
    assert dist.all_reduce(x) is x and (x == sum(range(size))).all()
    x = np.full((2, 3), rank, np.float32)
    dist.all_reduce(x, op=dist.MEAN)
    np.testing.assert_allclose(x, (size - 1) / 2)
    stacked = dist.all_gather(np.full((2, 2), rank))
    assert stacked.shape == (size, 2, 2) and (stacked == np.arange(size)[:, None, None]).all()
    own = dist.reduce_scatter(np.arange(2 * size * 3, dtype=float).reshape(2 * size, 3))
    np.testing.assert_array_equal(
        own, size * np.arange(2 * size * 3).reshape(2 * size, 3)[2 * rank : 2 * rank + 2]
    )
    np.testing.assert_array_equal(
        dist.alltoall(np.arange(size) + 10 * rank), 10 * np.arange(size) + rank
    )
    for root in range(size):
        y = np.full(4, rank)
        dist.reduce(y, root)
        assert (y == (sum(range(size)) if rank == root else rank)).all()
        assert (dist.broadcast(np.full(3, rank), root) == root).all()
        given = np.arange(size * 2).reshape(size, 2) + root if rank == root else None
        np.testing.assert_array_equal(
            dist.scatter(given, root), [[2 * rank + root, 2 * rank + 1 + root]]
        )
        gathered = dist.gather(np.array([rank, -rank]), root)
        assert (gathered is None) == (rank != root)
        if gathered is not None:
            np.testing.assert_array_equal(gathered, [[other, -other] for other in range(size)])
    dist.barrier()


def test_handles_complete_in_order(context: Any) -> None:
    group = dist.new_group(range(dist.size()))
    arrays = [np.full(1000 * (index + 1), dist.rank() + index, np.float32) for index in range(5)]
    handles = [
        dist.all_reduce(array, group=group, async_op=True, name=f"bucket {index}")
        for index, array in enumerate(arrays)
    ]
    here = np.ones(7)
    dist.all_reduce(here)  # synchronous ones go on meanwhile
    for index, handle in enumerate(handles):
        assert dist.synchronize(handle) is arrays[index] and dist.poll(handle)
        assert (arrays[index] == sum(rank + index for rank in range(dist.size()))).all()
    assert (here == dist.size()).all()
    failing = dist.all_reduce(np.ones(3), op="nonsense", group=group, async_op=True)
    with pytest.raises(CollectiveError, match="unknown operation"):
        failing.wait()
    handle = dist.grouped_all_reduce(
        [np.ones(3), np.ones((2, 2), np.float32), np.ones(1)], group=group, async_op=True
    )
    assert all((array == dist.size()).all() for array in handle.wait())
    both = dist.grouped_all_gather(
        [np.full(2, dist.rank()), np.full((1, 2), -dist.rank())], group=group
    )
    assert both[1].shape == (dist.size(), 1, 2)
    group.free()


@pytest.mark.ranks(2, 3)
def test_process_sets(context: Any) -> None:
    even = dist.add_process_set(range(0, dist.size(), 2), name="even")
    assert even.included() == (dist.rank() % 2 == 0)
    x = np.ones(5)
    if even.included():
        dist.all_reduce(x, group=even)
        assert (x == even.size).all() and dist.rank(even) == dist.rank() // 2
    else:
        with pytest.raises(CollectiveError, match="group 'even'"):
            dist.all_reduce(x, group=even)
    with pytest.raises(CollectiveError, match=rf"ranks \[0, {dist.size()}\]"):
        dist.new_group([0, dist.size()])
    dist.barrier()
    even.free()


@pytest.mark.ranks(1, 2)
def test_objects_and_parameters(context: Any) -> None:
    assert dist.broadcast_object({"a": dist.rank()}, 0) == {"a": 0}
    assert dist.all_gather_object(dist.rank() ** 2) == [rank**2 for rank in range(dist.size())]
    parameters = {"w": np.full((2, 2), float(dist.rank())), "b": np.full(3, dist.rank())}
    dist.broadcast_parameters(parameters, root=dist.size() - 1)
    assert all((array == dist.size() - 1).all() for array in parameters.values())
    if dist.size() > 1:
        with pytest.raises(CollectiveError, match=r"\bw\b"):
            dist.broadcast_parameters({"w": np.zeros(3 + (dist.rank() == 1))})


def test_a_model_and_its_optimizer_reach_all_ranks_whole(context: Any) -> None:
    model = Model([Dense(4), BatchNorm()], (3,), NumpyOps())
    optimizer = Adam(model.parameters, model.ops)
    arrays = model.parameters.values, model.parameters.state, *optimizer.state.values()
    for array in arrays:
        array[...] = dist.rank()
    optimizer.count = 10 + dist.rank()
    root = dist.size() - 1
    dist.broadcast_parameters(model, root)
    dist.broadcast_optimizer_state(optimizer, root)
    assert all((array == root).all() for array in arrays) and optimizer.count == 10 + root


def reduce_in_parts(array: Any, **options: Any) -> Any:
    return dist.grouped_all_reduce([array[:2], array[2:]], **options)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("reduce", [dist.all_reduce, reduce_in_parts])
@pytest.mark.parametrize("op", ["sum", "mean", "max", "product"])
def test_ranks_with_less_data_join(context: Any, op: str, reduce: Any) -> None:
    size, rank = dist.size(), dist.rank()
    functions = {"sum": np.sum, "mean": np.mean, "max": np.max, "product": np.prod}
    for step in range(2 * rank + 1):  # rank r has 2 r + 1 batches
        x = np.full(6, -rank - 2.0)  # negative, so that 0 is not neutral for "max"
        reduce(x, op=op)
        active = [-other - 2.0 for other in range(size) if step < 2 * other + 1]
        np.testing.assert_allclose(x, functions[op](active))
    assert dist.join() == size - 1
    with pytest.raises(CollectiveError, match="async_op=False"):
        reduce(x, async_op=True)


def test_send_and_receive(context: Any) -> None:
    if dist.rank() == 0:
        dist.send(np.arange(6).reshape(2, 3), 1, tag=4)
    if dist.rank() == 1:
        np.testing.assert_array_equal(
            dist.recv(np.zeros((2, 3), np.int64), 0, tag=4), np.arange(6).reshape(2, 3)
        )


class Foreign:
    """An array of another framework, which shows its memory by DLPack only."""

    def __init__(self, array: Any) -> None:
        self.array, self.shape, self.dtype = array, array.shape, array.dtype

    def __dlpack__(self, **options: Any) -> Any:
        return self.array.__dlpack__(**options)

    def __dlpack_device__(self) -> Any:
        return self.array.__dlpack_device__()


def strided(values: Any) -> Any:
    """The same values in memory that is not contiguous."""
    wide = np.zeros((*values.shape[::-1], 2), values.dtype)
    wide[..., 0] = values.T
    return wide[..., 0].T


def unaligned(values: Any) -> Any:
    """The same values one byte beside where they belong, as in files of weights."""
    array = np.frombuffer(bytearray(values.nbytes + 1), values.dtype, offset=1)
    array = array.reshape(values.shape)
    array[...] = values
    return array


TAKEN = {
    "unaligned": unaligned,
    "strided": strided,
    "DLPack": lambda values: Foreign(values.copy()),
    "strided DLPack": lambda values: Foreign(strided(values)),
}


@pytest.mark.parametrize("kind", TAKEN)
def test_arrays_are_changed_in_their_own_memory(context: Any, kind: str) -> None:
    """Gradients that are not contiguous stayed what they were, after a remedy of ours."""
    size, rank, group = dist.size(), dist.rank(), dist.new_group(range(dist.size()))
    make, memory = TAKEN[kind], lambda array: getattr(array, "array", array)
    own = np.arange(6, dtype=np.float32).reshape(2, 3) + rank

    def total() -> Any:
        return sum(np.arange(6).reshape(2, 3) + other for other in range(size))

    given = make(own)
    assert dist.all_reduce(given) is given
    np.testing.assert_array_equal(memory(given), total())
    several = [make(own), make(own * 2)]  # small enough to be fused
    for handle in [dist.all_reduce(one, group=group, async_op=True) for one in several]:
        handle.wait()
    np.testing.assert_array_equal(memory(several[1]), 2 * total())
    dist.grouped_all_reduce(several, dist.MEAN)
    np.testing.assert_array_equal(memory(several[0]), total())
    dist.broadcast_parameters({"w": (given := make(own))}, root=size - 1)
    np.testing.assert_array_equal(memory(given), own + size - 1 - rank)
    np.testing.assert_array_equal(dist.all_gather(make(own))[0], own - rank)
    dist.reduce((given := make(own)), 0)
    np.testing.assert_array_equal(memory(given), own if rank else total())
    group.free()


def test_tensors_of_pytorch(context: Any) -> None:
    """Gradients of a convolution as CPUs like it, parameters that need gradients, 16 bits."""
    torch = pytest.importorskip("torch")
    net = torch.nn.Conv2d(2, 2, 3).to(memory_format=torch.channels_last)
    x = torch.ones(1, 2, 5, 5).to(memory_format=torch.channels_last)
    net(x * (dist.rank() + 1)).sum().backward()
    dist.all_reduce(net.weight.grad, op=dist.MEAN)
    assert torch.allclose(net.weight.grad, torch.tensor(9 * (dist.size() + 1) / 2))
    dist.broadcast_parameters(dict(net.named_parameters()))
    half = torch.full((3,), dist.rank() + 1, dtype=torch.bfloat16)
    assert dist.all_reduce(half) is half
    assert half.tolist() == [sum(range(dist.size() + 1))] * 3
    weights = dist.all_gather(net.weight)
    assert (weights == weights[0]).all()


def test_what_cannot_be_changed_in_place_is_refused(context: Any) -> None:
    """The remedy has to do what the call was for."""
    fixed = np.ones(3)
    fixed.flags.writeable = False
    for given in (fixed, Foreign(fixed), memoryview(b"12345678").cast("d"), fixed[::2]):
        with pytest.raises(CollectiveError, match="read-only") as caught:
            dist.all_reduce(given)
        assert "copy = numpy.array(x); all_reduce(copy)" in caught.value.remedy
        copy = np.array(given.array if isinstance(given, Foreign) else given)
        assert dist.all_reduce(copy) is copy
    with pytest.raises(CollectiveError, match=r"array.*list"):
        dist.all_reduce([1.0, 2.0])


def test_wrong_shapes_are_refused(context: Any) -> None:
    with pytest.raises(CollectiveError, match="equal blocks"):
        dist.reduce_scatter(np.ones(dist.size() + 1))


def test_reduce_leaves_the_arrays_of_other_ranks_unchanged(monkeypatch):
    """From 4 ranks on, inner nodes of the tree keep partial sums in their buffers."""
    reduce = collectives.reduce

    def reduce_with_partial_sums(buffer, **options):
        reduce(buffer, **options)
        if dist.rank() != 0:
            buffer += 1

    monkeypatch.setattr(collectives, "reduce", reduce_with_partial_sums)
    array = dist.reduce(np.ones(4), 0)
    np.testing.assert_array_equal(array, 1 if dist.rank() else dist.size())


@pytest.mark.parametrize("gather", [dist.gather, dist.all_gather])
def test_a_gather_of_different_lengths(gather):
    with pytest.raises(CollectiveError, match=r"7 from each.*4 from each") as caught:
        gather(np.zeros(4 if dist.rank() else 7))
    assert "all_gather_rows" in caught.value.remedy
