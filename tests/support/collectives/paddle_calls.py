"""Checks the collectives with Paddle's arguments against NumPy, for tensors of any framework."""

import numpy as np

import mpidl.distributed as dist

REDUCTIONS = {"SUM": np.sum, "MAX": np.max, "MIN": np.min, "PROD": np.prod, "AVG": np.mean}


def check_paddle_calls(to_tensor, members, shape=(2, 3)):
    """Run each call in a group of the global ranks `members`. All ranks call this."""
    group = dist.new_group(ranks=members)
    # values[s, d] is the block that the member s has for the member d
    values = np.random.default_rng(0).integers(1, 9, (group.nranks, group.nranks, *shape)) * 1.0

    def make(array):
        return to_tensor(np.array(array))

    def same(actual, expected):
        tensors = actual if isinstance(actual, list) else [actual]
        assert {type(tensor) for tensor in tensors} == {type(make(0.0))}
        arrays = np.array([tensor.tolist() for tensor in tensors])
        np.testing.assert_allclose(
            arrays if tensors is actual else arrays[0], expected, strict=True
        )

    if group.is_member():
        _check_reductions(make, same, values, group)
        _check_copies(make, same, values, group)
        _check_messages(make, same, values, group)
    else:
        x = make(5.0)
        assert dist.broadcast(x, src=members[0], group=group) is None
        same(x, 5.0)
    group.free()


def _check_reductions(make, same, values, group):
    me = group.rank
    for name, reduce in REDUCTIONS.items():
        op = getattr(dist.ReduceOp, name)
        total = reduce(values, axis=0)
        dist.all_reduce(x := make(values[me, 0]), op, group, sync_op=False).wait()
        same(x, total[0])
        dist.reduce(x := make(values[me, 0]), group.ranks[0], op=op, group=group)
        same(x, values[me, 0] if me else total[0])
        dist.reduce_scatter(x, [*map(make, values[me])], op=op, group=group)
        same(x, total[me])


def _check_copies(make, same, values, group):
    me = group.rank
    last = group.ranks[-1]
    is_last = dist.get_rank() == last
    dist.broadcast(x := make(values[me, 0]), src=last, group=group)
    same(x, values[-1, 0])
    parts = []
    for factor in (1, 2):  # the second call overwrites the list
        dist.all_gather(parts, make(factor * values[me, 0]), group)
        same(parts, factor * values[:, 0])
    dist.all_gather(whole := make(values[0] * 0), make(values[me, 0]), group=group)
    same(whole, values[:, 0])
    dist.all_gather(masks := [], make(values[me, 0] > 4), group=group)
    same(masks, values[:, 0] > 4)
    dist.gather(make(values[me, 0]), parts := [] if is_last else None, dst=last, group=group)
    if is_last:
        same(parts, values[:, 0])
    dist.scatter(x, [*map(make, values[me])] if is_last else None, src=last, group=group)
    same(x, values[-1, me])
    dist.alltoall(parts := [], [*map(make, values[me])], group)
    same(parts, values[:, me])
    dist.alltoall(whole, make(values[me]), group)
    same(whole, values[:, me])
    dist.all_gather_object(objects := ["kept"], dist.get_rank(), group)
    assert objects == ["kept", *group.ranks]
    dist.broadcast_object_list(objects := [{"rank": dist.get_rank()}], last, group)
    assert objects == [{"rank": last}]
    dist.barrier(group)


def _check_messages(make, same, values, group):
    if group.nranks == 1:
        return
    me = group.rank
    left = group.ranks[me - 1]
    right = group.ranks[(me + 1) % group.nranks]
    # Each rank would block in the first call of each pair.
    task = dist.recv(x := make(values[me, 0]), src=left, group=group, sync_op=False)
    dist.send(make(values[me, 0]), dst=right, group=group)
    assert task.wait() and task.is_completed()
    same(x, values[me - 1, 0])
    task = dist.send(make(np.full(20_000, me * 1.0)), right, group, False)
    dist.recv(x := make(np.empty(20_000)), src=left, group=group)
    task.wait()
    same(x, np.full(20_000, (me - 1.0) % group.nranks))
