"""What thread ranks cannot show: shared memory, windows, and the trainer's rounds."""

from contextlib import closing
from functools import partial

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from mpidl import collectives, data, optim
from mpidl.config import build_config
from mpidl.sync import AllReduce, Zero
from mpidl.train.trainer import Trainer
from tests.support.strategies.traced import build_parameters, start_strategy
from tests.support.strategies.training import train

pytestmark = pytest.mark.mpi


def test_a_window_equals_one_array_per_rank(context):
    rng, expected = np.random.default_rng(0), np.zeros((context.size, 9), np.int64)
    window = collectives.Window(context, 9, np.int64)
    for _ in range(20):
        origin, target = rng.integers(context.size, size=2)
        offset, values = int(rng.integers(6)), rng.integers(-9, 9, rng.integers(1, 4))
        elements = expected[target, offset : offset + values.size]
        elements += values
        if context.rank == origin:
            window.accumulate(target, values, offset)
            assert window.fetch_and_add(target, offset, values[-1]) == elements[0]
        elements[0] += values[-1]
        context.barrier()
        window.get(target, values, offset)
        assert_array_equal(values, elements)
        context.barrier()
    window.free()


@pytest.mark.parametrize("has_kernels", [True, False])
@pytest.mark.parametrize("dtype", ["f4", "c16"])
def test_shared_memory_serves_each_root(context, has_kernels, dtype, monkeypatch):
    if not has_kernels:
        monkeypatch.setattr("mpidl.collectives.shared.load_library", lambda: None)
    group = collectives.Group(context)
    values = np.arange(7 * context.size, dtype=dtype).reshape(context.size, 7)
    for root in range(context.size):
        for what, expected in {"broadcast": values[root], "all_reduce": values.sum(0)}.items():
            group.shared.run(own := values[context.rank].copy(), "sum", what, root)
            assert_array_equal(own, expected)
    group.free()


def test_hogwild_shows_each_update_to_the_other_ranks_at_once(context):
    parameters = build_parameters(context.size, context.rank)
    strategy = start_strategy("hogwild", {}, parameters, context)
    expected = build_parameters(context.size).values
    for rank in range(context.size):
        if rank == context.rank:
            strategy.add(np.array([rank]), np.array([10.0]))
        expected[rank] += 10
        context.barrier()
        assert_array_equal(parameters.values, expected)
        context.barrier()
    strategy.group.free()


@pytest.mark.parametrize("options", [{"stage": 1}, {"stage": 3}, {"stage": 3, "shard_ranks": 1}])
def test_zero_clips_and_sums_as_the_all_reduce_does(context, options):
    def run(kind, **options):
        make = partial(kind, context=context, options=kind.Options(**options))
        values, strategy, _ = train(context, make, optim.SGD, 3, clip=0.5)
        strategy.group.free()
        return values

    assert_allclose(run(Zero, **options), run(AllReduce), atol=1e-6)


@pytest.mark.parametrize("name", ["parameter_server", "one_sided_server"])
def test_a_run_with_one_worker_and_a_server_equals_a_run_on_one_rank(context, name, tmp_path):
    """It has the same samples, learning rates and running statistics in every round."""

    def run(ranks, output, strategy):
        settings = {
            "data": {"train": f"{folder}/data"},
            "model": {"name": "resnet", "depth": 10, "width": 2, "synchronized": False},
            "optim": {"lr": 0.01, "schedule": "cosine"},
            "train": {"epochs": 2, "global_batch": 5, "micro_batches": 1, "output": str(output)},
            "checkpoint": {"every_steps": 3},
            "sync": {"strategy": strategy},
        }
        with closing(Trainer(build_config(settings, "test"), ranks, observers=[])) as trainer:
            trainer.prepare()
            trainer.run()
            parameters = trainer.parts.model.parameters
            assert parameters.state.size
            return np.concatenate([parameters.values, parameters.state])

    folder = context.bcast_object(str(tmp_path), str)
    with data.ShardWriter(f"{folder}/data") as writer:
        x = np.random.default_rng(context.rank).normal(size=(10, 4, 4, 1)).astype("f4")
        writer.append(x=x, y=np.arange(10) % 2)
    expected = run(context.alone(), f"{folder}/alone-{context.rank}", "allreduce")
    assert_allclose(run(context, f"{folder}/run", name), expected, atol=1e-4)
