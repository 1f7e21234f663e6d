"""A job of three ranks of which some train while another simulates: `test_own_loops` runs it.

Rank 2 does nothing with mpidl until the others have done all that they can do without it.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI


def use_everything(part: Any, folder: Path) -> None:
    """Whatever waits for a rank that is not in `part` waits for ever."""
    import mpidl.distributed as dist
    from mpidl import fleet

    dist.init(part)
    assert (dist.rank(), dist.size()) == (part.rank, 2)
    assert (dist.local_rank(), dist.local_size()) == (part.rank, 2)
    group = dist.new_group([0, 1])
    ones = np.ones(1000, np.float32)
    dist.all_reduce(ones, group=group, async_op=True).wait()
    assert dist.all_gather_object(part.rank) == [0, 1] and ones[0] == 2
    dist.barrier()
    fleet.init("local_sgd", steps=2)
    assert fleet.worker_num() == 2
    learn(part.rank, folder / "part")
    run(folder)


def learn(number: int, folder: Path) -> Any:
    """Train a model on the samples of these ranks, y = number of the first one * x."""
    from mpidl import fleet
    from mpidl.backend.numpy_ops import NumpyOps
    from mpidl.nn import Dense, Model, MSELoss
    from mpidl.optim import SGD

    model = Model([Dense(1, bias=False)], (1,), NumpyOps())
    plain = SGD(model.parameters, model.ops, momentum=0.0)
    optimizer, loss = fleet.distributed_optimizer(plain, model), MSELoss(model.ops)
    for _ in range(20):
        x = np.ones((4, 1), np.float32)
        outputs, backward = model.forward(x, train=True)
        result = loss(outputs, number * x, optimizer.loss_divisor(4))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.2, loss=result.total, count=4)
    optimizer.save(folder)
    return float(model.parameters.values[0])


def run(folder: Path) -> None:
    """A whole run of `mpidl train`, on these ranks only."""
    from mpidl.comm.context import init
    from mpidl.config import build_config
    from mpidl.data.prepare.writer import WriteOptions, write_dataset
    from mpidl.data.sources.source import Source
    from mpidl.train.trainer import Trainer

    context = init()
    fields: dict[str, Any] = {"x": np.ones((32, 4), np.float32), "label": np.arange(32) % 2}
    source = Source(32, lambda low, high: {n: array[low:high] for n, array in fields.items()})
    write_dataset(source, folder / "data", WriteOptions(2), context, lambda count: None)
    tree = {
        "data": {"train": f"{folder}/data", "test": f"{folder}/data"},
        "model": {"name": "mlp", "hidden": [8]},
        "train": {"global_batch": 8, "output": f"{folder}/run"},
    }
    trainer = Trainer(build_config(tree, "test"), context)
    trainer.prepare()
    assert trainer.run().ranks == 2
    trainer.close()


def main(folder: Path) -> None:
    world: Any = MPI.COMM_WORLD
    part = world.Split(int(world.rank == 2), world.rank)
    if world.rank < 2:
        use_everything(part, folder)
        if world.rank == 0:
            world.send("done", 2)
    else:
        world.recv(source=0)
    from mpidl import fleet

    fleet.init(comm=part)  # now both parts train, each a model of its own, at the same time
    number = 3 if world.rank == 2 else 5
    found = learn(number, folder / f"model {number}")
    assert abs(found - number) < 0.01, (world.rank, found)
    print(f"rank={world.rank} workers={fleet.worker_num()} weight={number}\n", end="", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
