"""`python loops.py KIND SEED`: draws a user's loops, and prints the results of all ranks as JSON.

Each program gets a copy of this file, which must work with all releases from 0.6.0 on.
"""

import json
import signal
import sys
from random import Random

import numpy as np

import mpidl.distributed as dist

CASES = 6  # of a program, since starting the ranks costs more than a case
HANG_SECONDS = 90


def call_collective(rng, local):
    dist.init()
    shape = dist.size() * rng.choice((1, 2, 700)), *rng.choice(((), (3,)))
    array = local.integers(1, 5, shape).astype(rng.choice(("f4", "f8", "i4", "i8")))
    op = rng.choice(("sum", "min", "max", "product"))
    root = rng.randrange(dist.size())
    calls = [
        lambda: dist.all_reduce(array, op),
        lambda: dist.synchronize(dist.all_reduce(array, op, async_op=True)),
        lambda: dist.grouped_all_reduce([array, array + 1], op),
        lambda: dist.broadcast(array, root),
        lambda: dist.all_gather(array),
        lambda: dist.reduce_scatter(array, op),
        lambda: dist.broadcast_object(array.tolist(), root),
    ]
    return np.asarray(rng.choice(calls)()).tolist()


def reduce_until_joined(rng, local):
    dist.init(joinable=True)
    counts = [rng.randrange(4) for _ in range(dist.size())]
    op = rng.choice(("sum", "mean", "max"))
    results = [dist.all_reduce(local.normal(size=3), op) for _ in range(counts[dist.rank()])]
    dist.join()
    return np.array(results).tolist()


def train_with_horovod(rng, local):
    import torch

    import mpidl.torch as hvd

    hvd.init()
    torch.manual_seed(hvd.rank())
    table = torch.nn.Embedding(20, 3, sparse=rng.random() < 0.5)
    model = torch.nn.Sequential(table, torch.nn.Tanh(), torch.nn.Linear(3, 1))
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    passes = rng.choice((1, 1, 2))
    optimizer = hvd.DistributedOptimizer(
        rng.choice((torch.optim.SGD, torch.optim.Adagrad))(model.parameters(), 0.1),
        model.named_parameters(),
        backward_passes_per_step=passes,
        op=rng.choice((hvd.Average, hvd.Sum)),
        sparse_as_dense=rng.random() < 0.3,
    )
    joins = rng.random() < 0.5
    losses = []
    for _ in range(2 + joins * hvd.rank()):
        optimizer.zero_grad()
        for _ in range(passes):
            loss = model(torch.from_numpy(local.integers(0, 20, 5))).square().mean()
            loss.backward()
        optimizer.step()
        losses.append(hvd.allreduce(loss.detach()).item())
    if joins:
        hvd.join()
    return [losses, *(weight.tolist() for weight in model.parameters())]


def train_with_fleet(rng, local):
    from mpidl import fleet, nn, optim

    fleet.init(rng.choice(("allreduce", "allreduce", "zero", "local_sgd", "gossip")))
    middle = rng.choice(([], [nn.Dropout(0.3)], [nn.LayerNorm()]))
    model = nn.Model([nn.Dense(6, relu=True), *middle, nn.Dense(3)], (4,), fleet.create_ops())
    model.parameters.initialize(rng.randrange(9))
    inner = rng.choice((optim.SGD, optim.Adam))(model.parameters, model.ops)
    optimizer = fleet.distributed_optimizer(inner, model)
    loss = nn.CrossEntropy(model.ops)
    for _ in rng.choice((range, optimizer.iterate_steps))(rng.randint(1, 9)):
        x = local.normal(size=(8, 4)).astype("f4")
        outputs, backward = model.forward(x, train=True)
        result = loss(outputs, x[:, :3].argmax(axis=1), optimizer.loss_divisor(len(x)))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.01, loss=result.total, count=len(x))
    optimizer.synchronize()
    return model.forward(x, train=False)[0].tolist()


KINDS = {
    "collectives": call_collective,
    "join": reduce_until_joined,
    "horovod": train_with_horovod,
    "fleet": train_with_fleet,
}

if __name__ == "__main__":
    from mpi4py import MPI

    seed = int(sys.argv[2])
    generators = Random(seed), np.random.default_rng([seed, MPI.COMM_WORLD.rank])
    results = []
    for _ in range(CASES):
        signal.alarm(HANG_SECONDS)  # 0.8.0 hangs if ranks with sparse gradients join
        results.append(KINDS[sys.argv[1]](*generators))
    if gathered := MPI.COMM_WORLD.gather(results):
        print(json.dumps({"ranks": gathered}))
