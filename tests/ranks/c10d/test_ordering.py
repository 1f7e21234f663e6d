"""PyTorch's rules for order, futures, point-to-point messages, groups and timeouts."""

import os
import random
import time
from datetime import timedelta

import pytest

from mpidl.errors import CollectiveError, ConfigError
from tests.support.raising import raises

torch = pytest.importorskip("torch")
import torch.distributed as c10d  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import mpidl.torch as hvd  # noqa: E402
from mpidl.torch import processes  # noqa: E402
from mpidl.torch.backend import mailbox  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ci]
SHORT = timedelta(milliseconds=20)


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_synchronous_and_asynchronous_calls_share_one_order(world):
    choices = random.Random(world.rank())
    tensors = [torch.full((1 + index % 3,), float(index)) for index in range(40)]
    works = [c10d.all_reduce(tensor, async_op=choices.random() < 0.6) for tensor in tensors]
    for work in filter(None, reversed(works)):
        work.wait()
    assert [float(tensor[0]) for tensor in tensors] == [i * world.size() for i in range(40)]


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_callbacks_issue_collectives_in_program_order(world):
    delays, size = random.Random(world.rank()), world.size()

    def reduce_again(future):
        return c10d.all_reduce(future.value()[0], async_op=True).get_future().wait()

    futures = []
    for index in range(12):
        first = c10d.all_reduce(torch.tensor([float(index)]), async_op=True).get_future()
        c10d.all_reduce(torch.tensor([-1.0]), async_op=True)
        time.sleep(delays.choice([0, 0.002]))
        futures.append(first.then(reduce_again).then(reduce_again))
    results = torch.futures.wait_all(futures)
    assert [float(result[0]) for result in results] == [index * size**3 for index in range(12)]


def test_an_error_of_a_callback_reaches_its_future(world):
    future = c10d.barrier(async_op=True).get_future().then(lambda _: 1 / 0)
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        future.wait()


def test_an_asynchronous_call_does_not_block_messages(world):
    x, token = torch.ones(1), torch.zeros(1)
    if world.rank() == 0:
        work = c10d.all_reduce(x, async_op=True)
        with pytest.raises(RuntimeError, match="timed out"):
            work.wait(SHORT)
        assert not work.is_completed()
        c10d.send(token, 1)
        work.wait()
    else:
        c10d.recv(token, 0)
        c10d.all_reduce(x)
    assert x == 2


def test_a_posted_receive_progresses_during_a_collective(world):
    large = torch.full((1 << 18,), float(world.rank()))
    work = c10d.irecv(large, 1) if world.rank() == 0 else c10d.send(large, 0)
    c10d.barrier()
    if work is not None:
        work.wait()
    assert (large == 1).all()


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_tags_and_any_source(world):
    x = torch.zeros(1)
    if world.rank():
        tags = (2**31 - 1, 7)
        for work in [c10d.isend(x + world.rank() * tag % 5, 0, tag=tag) for tag in tags]:
            work.wait()
    else:
        for tag in (7, 2**31 - 1):
            received = {c10d.recv(x, tag=tag): float(x) for _ in range(1, world.size())}
            assert received == {rank: rank * tag % 5 for rank in range(1, world.size())}


@pytest.mark.parametrize("length", [1, 50_000])
def test_a_message_may_wait_until_its_mpi_tag_is_reused(world, monkeypatch, length):
    monkeypatch.setattr(mailbox, "PAYLOAD_TAGS", 2)
    if world.rank() == 0:
        for work in [c10d.isend(torch.full((length,), tag), 1, tag=tag) for tag in range(8)]:
            work.wait()
    else:
        x = torch.full((length,), -1)
        for tag in (4, 7, 2, 0, 6, 5, 1, 3):
            c10d.recv(x, 0, tag=tag)
            assert (x == tag).all()


def test_a_message_of_another_dtype_or_size_is_rejected(world):
    if world.rank() == 0:
        for message in (torch.ones(2, dtype=torch.int32), torch.ones(3), torch.ones(2)):
            c10d.send(message, 1)
    else:
        x = torch.zeros(2)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="expects"):
                c10d.recv(x, 0)
        assert not x.any()
        c10d.recv(x, 0)
        assert x.all()


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_monitored_barrier_reports_missing_ranks(world):
    c10d.monitored_barrier()
    group = c10d.new_group()
    if world.rank() == 0:
        with pytest.raises(RuntimeError, match="ranks 1"):
            c10d.monitored_barrier(group, SHORT)
    c10d.barrier()
    c10d.destroy_process_group(group)


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_subgroups_have_names_and_can_be_destroyed(world):
    last = world.size() - 1
    group = c10d.new_group([0, last], timeout=timedelta(hours=2), group_desc="ends")
    if world.rank() in (0, last):
        assert c10d.distributed_c10d._resolve_process_group(group.group_name) is group
        assert group.group_desc == "ends" and group.connected().timeout == 7200
        objects = [world.rank()]
        c10d.broadcast_object_list(objects, last, group)
        assert objects == [last]
        c10d.destroy_process_group(group)
        with pytest.raises(RuntimeError, match="destroyed"):
            group.barrier()


def test_unsupported_calls_are_named(world):
    calls = {
        "split_group": lambda: c10d.split_group(split_ranks=[[0], [1]]),
        "shrink_group": lambda: c10d.shrink_group([1], world),
        "merge_remote_group": lambda: world.merge_remote_group(c10d.HashStore(), 2),
        "_coalescing_manager": c10d._coalescing_manager(world, torch.device("cpu")).__enter__,
    }
    for name, call in calls.items():
        with pytest.raises(RuntimeError, match=name) as raised:
            call()
        assert isinstance(raised.value, CollectiveError)


def test_groups_of_other_backends_get_the_functions_of_pytorch(gloo):
    c10d.monitored_barrier(gloo, wait_all_ranks=True)
    with pytest.raises(ValueError, match="split_ranks"):
        c10d.split_group(gloo, [])


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_worker_cannot_communicate(world):
    if (child := os.fork()) == 0:
        try:
            world.connected()
        except CollectiveError:
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    c10d.barrier()


def test_later_calls_apply_their_timeout(world):
    hvd.init_process_group("nccl", "env://", timedelta(hours=3))
    assert world.connected().timeout == 3 * 3600
    with pytest.raises(ValueError, match="initialized"):
        c10d.init_process_group("mpidl")


def test_variables_of_torchrun(world):
    assert int(os.environ["RANK"]) == world.rank() == hvd.rank()
    addresses = hvd.allgather_object((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
    assert addresses[0] == addresses[1]


def test_another_world_size_is_rejected(world, monkeypatch):
    monkeypatch.setattr(c10d, "is_initialized", lambda: False)
    with raises(ConfigError, match="torchrun"):
        processes.initialize_by_name(world_size=world.size() + 1)


def test_a_failed_all_reduce_raises_in_the_backward_pass(world):
    """The reducer of DDP is C++ code, which reads the future without Python's checks."""
    model = DistributedDataParallel(torch.nn.Linear(2, 1))
    loss = model(torch.ones(2)).sum()
    with pytest.raises(RuntimeError, match="disagree"):
        loss.backward() if world.rank() else c10d.barrier()
