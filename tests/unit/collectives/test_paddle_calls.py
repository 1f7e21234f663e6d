"""Paddle's arguments on thread ranks, and the rule that distinguishes them from mpidl's."""

import sys
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

import mpidl.distributed as dist
from mpidl.distributed import groups
from mpidl.distributed.paddle import calls, spelling, tasks
from mpidl.errors import CollectiveError
from tests.support.collectives.paddle_calls import check_paddle_calls
from tests.support.raising import raises
from tests.support.thread_nodes import on_nodes

ARRAY = np.zeros(2)
TENSOR = type("Tensor", (), {"__module__": "paddle", "shape": (2,)})()


def run_world(function):
    def run(context):
        groups.init_world(context)
        function()

    local = [(groups, "_world", None), (groups, "_context", None), (tasks, "_pending", [])]
    on_nodes((0, 0, 1), run, local=local)


@pytest.mark.parametrize("members", [[0, 1, 2], [1, 2]], ids=str)
@pytest.mark.parametrize("order", "CF")  # a call works on a copy of a Fortran array
def test_calls_equal_numpy(members, order):
    run_world(lambda: check_paddle_calls(partial(np.array, order=order), members))


def test_each_target_must_be_writable():
    def run():
        fixed, blocks = np.broadcast_to(np.zeros(2), 2), [ARRAY] * 3
        for call in (
            lambda: dist.scatter(fixed, blocks, src=0),
            lambda: dist.reduce_scatter(fixed, blocks),
            lambda: dist.all_gather([fixed] * 3, ARRAY),
            lambda: dist.recv(fixed, src=0, sync_op=False),
        ):
            with raises(CollectiveError, match="read-only|writable"):
                call()
        dist.all_gather([], fixed)

    run_world(run)


def test_tasks_and_mistakes():
    def run():
        x, rank = np.full(2, dist.rank() * 1.0), dist.rank()
        sending = dist.send(x, dst=(rank + 1) % 3, sync_op=False)
        x[:] = -1
        assert not sending.is_completed()
        dist.barrier()
        dist.recv(x, src=(rank - 1) % 3, sync_op=False).synchronize()
        task = dist.all_reduce(total := x.copy(), 1, sync_op=False)
        assert task.wait() and task.is_completed() and (total[0], x[0]) == (2, (rank - 1) % 3)
        assert dist.new_group(ranks=None).ranks == (0, 1, 2) and dist.barrier(None) is None
        assert dist.new_group().ranks == dist.new_group(None).ranks == (0, 1, 2)
        for match, call in {
            "each of 3": lambda: dist.scatter(x, [x, x] if rank == 1 else None, src=1),
            "float32": lambda: dist.all_gather([x.astype("float32")] * 3, x),
            "placeholders": lambda: dist.all_gather_object([None] * 3, 1),
            "must be a list": lambda: dist.all_gather_object((), 1),
            "got none": lambda: dist.reduce_scatter(x, []),
            r"got (2 x float64, ){7}2 x float64\s": lambda: dist.all_gather([x] * 9, x),
            "backend": lambda: dist.new_group(backend="nccl"),
            "empty": lambda: dist.alltoall(out_tensor_list=[], in_tensor_list=[]),
        }.items():
            with raises(CollectiveError, match=match):
                call()
        with raises(CollectiveError, match="gather_list") if rank == 1 else nullcontext():
            dist.gather(x, dst=1)
        for objects in ([], [None, 5]):
            dist.all_gather_object(objects, rank)
            assert objects[-3:] == [0, 1, 2]

    run_world(run)


@pytest.mark.parametrize(
    ("name", "args", "options", "meaning"),
    [
        ("reduce", (ARRAY,), {}, "mpidl"),
        ("reduce", (ARRAY, 1, "max"), {}, "mpidl"),
        ("reduce", (ARRAY, 1, "max", None), {}, "paddle"),
        ("reduce", (ARRAY,), {"dst": 1}, "paddle"),
        ("reduce", (ARRAY, 1, dist.ReduceOp.MAX), {}, "paddle"),
        ("reduce", (ARRAY, 1), {"op": dist.ReduceOp.MAX}, "paddle"),
        ("reduce", (ARRAY,), {"op": dist.ReduceOp.MAX, "root": 1}, "mpidl"),
        ("reduce", (), {"op": dist.ReduceOp.MAX}, "mpidl"),
        ("reduce", (ARRAY, 0, 1), {}, "mpidl"),
        ("reduce", (TENSOR, 0, 1), {}, "paddle"),
        ("reduce", (TENSOR, None), {}, "mpidl"),
        ("reduce", (ARRAY, [0]), {}, "mpidl"),
        ("gather", (ARRAY, []), {}, "paddle"),
        ("gather", (ARRAY, ARRAY), {}, "paddle"),
        ("gather", (ARRAY, np.int64(1)), {}, "mpidl"),
        ("gather", (TENSOR, None), {}, "paddle"),
        ("gather", (ARRAY, None), {}, "mpidl"),
        ("gather", (TENSOR, 1), {}, "mpidl"),
        ("gather", (TENSOR,), {"group": SimpleNamespace(rank=-1, ranks=(1,))}, "paddle"),
        ("gather", (TENSOR,), {"group": SimpleNamespace(rank=0, ranks=(1,))}, "mpidl"),
        ("gather", (TENSOR, 1), {"group": SimpleNamespace(rank=0, ranks=(0, 1))}, "mpidl"),
        ("gather", (TENSOR, 0), {"group": SimpleNamespace(rank=0, ranks=(1, 2))}, "mpidl"),
        ("gather", (TENSOR, 1), {"group": SimpleNamespace(rank=0, ranks=(1, 2))}, "ambiguous"),
    ],
)
def test_a_call_that_is_valid_for_mpidl_keeps_its_meaning(
    name, args, options, meaning, monkeypatch
):
    def function(array=None, root=0, op="sum", *, group=None):
        return "mpidl"

    function.__name__ = name
    monkeypatch.setitem(sys.modules, "paddle", SimpleNamespace())
    monkeypatch.setattr(calls, "call_as_paddle", lambda *arguments: "paddle")
    call = spelling.with_paddle_arguments(function)
    if meaning == "ambiguous":
        with raises(CollectiveError, match="src="):
            call(*args, **options)
    else:
        assert call(*args, **options) == meaning


def test_a_barrier_waits_for_its_group_and_only_unfinished_tasks_are_kept():
    def run():
        job, rank = groups.world_context().comm.job, dist.rank()
        group = dist.new_group(ranks=[0, 1])
        job.sleep(0.1 * rank)
        dist.barrier(group)
        assert job.now >= 0.1
        for _ in range(2):
            sending = dist.send(ARRAY, dst=(rank + 1) % 3, sync_op=False)
            assert tasks._pending == [sending]
            receiving = dist.recv(x := np.ones(2), src=(rank - 1) % 3, sync_op=False)
            assert sending.wait() and receiving.wait() and not x.any()
            x[:] = 5
            assert receiving.is_completed() and x.all()  # it fills the array only once

    run_world(run)


def test_a_nonblocking_message_has_a_limited_length(monkeypatch):
    def run():
        for call in dist.send, dist.recv:
            call(np.ones(2), (dist.rank() + 1) % 3, sync_op=False)
            with raises(CollectiveError, match="at most 2"):
                call(np.ones(3), (dist.rank() + 1) % 3, sync_op=False)

    monkeypatch.setattr(tasks, "transport", SimpleNamespace(MAX_COUNT=2))
    run_world(run)
