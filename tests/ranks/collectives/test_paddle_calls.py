"""Paddle's arguments, with NumPy arrays. tests/jobs/exchange repeats them with Paddle's tensors."""

import numpy as np
import pytest

import mpidl.distributed as dist
from mpidl.errors import CollectiveError
from tests.support.collectives.paddle_calls import check_paddle_calls

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


@pytest.fixture(scope="module", autouse=True)
def world():
    dist.init()
    yield
    dist.shutdown()


@pytest.mark.parametrize(("members", "shape"), [([0, 1, 2], ()), ([1, 2], (2, 3)), ([2], (1,))])
def test_calls_equal_numpy(members, shape):
    check_paddle_calls(np.array, members, shape)


def test_mpidls_arguments_keep_their_meaning():
    group = dist.new_group([1, 2])
    x = np.array([dist.rank() * 1.0])
    if group.included():
        assert dist.broadcast(x, 1, group=group) is x and x == 2
        with pytest.raises(CollectiveError, match="global"):
            dist.broadcast(x, src=0, group=group)
    group.free()
    assert dist.all_gather_object([]) == [[]] * 3
    assert dist.all_reduce(x, dist.ReduceOp.SUM, async_op=True).wait() == 4
    assert dist.all_reduce(x, dist.ReduceOp.MAX, name="x") == 4
    assert dist.grouped_all_reduce([x], dist.ReduceOp.AVG) == [4]
    env = dist.ParallelEnv()
    assert (env.local_rank, env.nranks, env.dev_id) == (dist.rank(), 3, dist.local_rank())


def test_mistakes_raise_on_all_ranks():
    x = np.zeros(2)
    with pytest.raises(TypeError, match="tensor, src, group, sync_op"):
        dist.broadcast(x, root=1, sync_op=True)
    with pytest.raises(CollectiveError, match="each of 3"):
        dist.scatter(x, [x, x] if dist.rank() == 1 else None, src=1)
    with pytest.raises(CollectiveError, match="float32"):
        dist.all_gather([x.astype("float32")] * 3, x)
    with pytest.raises(CollectiveError, match="placeholders"):
        dist.all_gather_object([None] * 3, 1)
    with pytest.raises(CollectiveError, match="src="):
        dist.scatter(x) if dist.rank() else dist.scatter(x, [x] * 3)


def test_a_short_message_is_rejected():
    if dist.rank() == 0:
        dist.send(np.zeros(1), dst=1)
    elif dist.rank() == 1:
        with pytest.raises(CollectiveError, match="8 bytes"):
            dist.recv(np.zeros(2), src=0, sync_op=False).wait()


@pytest.mark.slow
def test_pytorch_tensors():
    check_paddle_calls(pytest.importorskip("torch").tensor, [0, 2])
