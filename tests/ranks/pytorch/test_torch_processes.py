"""`torch.distributed` with our messages: what libraries that set up DDP themselves ask of it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest

from mpidl.errors import CollectiveError, ConfigError

torch = pytest.importorskip("torch")
import torch.distributed as theirs  # noqa: E402

import mpidl.torch as hvd  # noqa: E402

pytestmark = pytest.mark.mpi


@pytest.fixture(scope="module", autouse=True)
def group() -> Iterator[None]:
    before = dict(os.environ)
    hvd.init_process_group("nccl", init_method="env://")
    assert int(os.environ["RANK"]) == theirs.get_rank() == hvd.rank()
    yield
    theirs.destroy_process_group()
    hvd.shutdown()
    os.environ.clear()
    os.environ.update(before)


def row(value: float) -> Any:
    return torch.full((2,), float(value))


@pytest.mark.ranks(1, 2, 3)
def test_collectives() -> None:
    rank, size = theirs.get_rank(), theirs.get_world_size()
    everyone = [row(one) for one in range(size)]
    x = row(rank)
    theirs.all_reduce(x, theirs.ReduceOp.MAX)
    assert torch.equal(x, everyone[-1])
    later = theirs.all_reduce(x, async_op=True)
    later.wait()
    assert torch.equal(x, everyone[-1] * size)
    flags = torch.tensor([rank == 0, True])
    theirs.broadcast(flags, size - 1)
    assert flags.tolist() == [size == 1, True]
    got = [row(-1) for _ in range(size)]
    theirs.all_gather(got, row(rank))
    assert torch.equal(torch.stack(got), torch.stack(everyone))
    theirs.gather(row(rank), got if rank == 0 else None)
    theirs.scatter(x, everyone if rank == 0 else None)
    assert torch.equal(x, row(rank))
    theirs.reduce_scatter(x, everyone)
    assert torch.equal(x, row(rank * size))
    theirs.reduce(x, 0)
    assert rank or torch.equal(x, row(sum(range(size)) * size))
    objects: list[Any] = [None] * size
    theirs.all_gather_object(objects, {"rank": rank})
    assert objects == [{"rank": one} for one in range(size)]
    theirs.barrier()


@pytest.mark.ranks(2, 3)
def test_groups_of_some_ranks() -> None:
    last = theirs.get_world_size() - 1
    some = theirs.new_group([0, last] if last else [0])
    x = torch.ones(1)
    if theirs.get_rank() in (0, last):
        theirs.all_reduce(x, group=some)
        assert x == (2 if last else 1)


def test_their_module_wrapper_averages_gradients() -> None:
    """As Accelerate and the trainers on it use it: passes without an exchange, then one with."""
    rank, size = theirs.get_rank(), theirs.get_world_size()
    torch.manual_seed(rank)
    wrapped = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    with wrapped.no_sync():
        wrapped(row(rank)).backward()
    wrapped(row(1)).backward()
    mean = (size - 1) / 2 + 1
    torch.testing.assert_close(wrapped.module.weight.grad, torch.full((1, 2), mean))
    assert len({float(one) for one in hvd.allgather(wrapped.module.bias.detach())}) == 1


def test_what_is_missing_is_said() -> None:
    with pytest.raises(CollectiveError, match=r"mpidl\.distributed\.send"):
        theirs.send(row(0), (theirs.get_rank() + 1) % 4)
    with pytest.raises(CollectiveError, match="SUM, AVG"):
        theirs.all_reduce(torch.ones(1, dtype=torch.int64), theirs.ReduceOp.BAND)
    with pytest.raises(ConfigError, match="no store"):
        theirs.new_group(backend="gloo")
