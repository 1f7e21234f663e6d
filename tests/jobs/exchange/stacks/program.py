"""Runs the parts that its arguments name, on two ranks of one node and one rank of another."""

import faulthandler
import re
import sys
import time
from functools import partial
from pathlib import Path

import numpy as np

import mpidl
from mpidl import collectives, distributed, fleet, nn, optim
from mpidl.comm import mpi
from mpidl.comm.polling import sleep_with_progress
from mpidl.data import FieldPart, Reader, ShardWriter

README = Path(__file__).parents[4] / "README.md"


def beside_messages(call, comm):
    """Make a call that the other ranks reach only after rank 0 has accepted their halos."""
    halos = np.full((comm.size, 1 << 15), comm.rank)
    comm.Barrier()
    if comm.rank:
        time.sleep(0.02)
        comm.Ssend(halos[0], 0)
        return call()
    requests = [comm.Irecv(halos[peer], peer) for peer in range(1, comm.size)]
    result = call()
    MPI.Request.Waitall(requests)
    assert (np.arange(comm.size) == halos.T).all()
    return result


def readme():
    exec(re.search(r"```python\n(.*?)```", README.read_text(), re.DOTALL)[1], {})


def solver():
    for comm in (world, world.Split_type(MPI.COMM_TYPE_SHARED)):
        group = beside_messages(partial(collectives.Group, comm), comm)
        beside_messages(partial(collectives.barrier, comm=group), comm)
        for length in (6, 6 << 14):
            for algorithm in ("auto", "ring", "ring", "hierarchical"):
                values = np.ones(length)
                call = partial(collectives.all_reduce, values, comm=group, algorithm=algorithm)
                beside_messages(call, comm)
                assert (values == comm.size).all()
            for name in [
                "reduce",
                "broadcast",
                "reduce_scatter",
                "all_gather",
                "gather",
                "scatter",
            ]:
                beside_messages(partial(getattr(collectives, name), values, comm=group), comm)
            call = partial(collectives.all_to_all, values, values.copy(), comm=group)
            beside_messages(call, comm)
        group.free()
    beside_messages(distributed.init, world)
    assert beside_messages(partial(distributed.all_gather_object, job.rank), world) == [0, 1, 2]
    beside_messages(wait_for_files, world)


def wait_for_files():
    Path(f"arrived{job.rank}").touch()
    while len(list(Path().glob("arrived*"))) < job.size:
        sleep_with_progress(0.01)


def parts():
    whole = np.random.default_rng(0).normal(size=(3, 200, 301))
    rows = slice(200 * job.rank // job.size, 200 * (job.rank + 1) // job.size)
    for direct in (False, True):
        with ShardWriter(f"flow{direct}", comm=world, direct=direct) as writer:
            for field in whole:
                part = FieldPart(field[rows], at=(rows,), shape=field.shape)
                beside_messages(partial(writer.append_parts, u=part), world)
            beside_messages(writer.commit, world)
        with Reader(f"flow{direct}") as reader:
            np.testing.assert_array_equal(reader.read([(0, 3)])["u"], whole)


def train(strategy):
    fleet.init(strategy)
    ops = fleet.create_ops()
    model = nn.Model([nn.Dense(8)], (8,), ops)
    loss = nn.CrossEntropy(ops)
    optimizer = fleet.distributed_optimizer(optim.SGD(model.parameters, ops), model)
    for epoch in optimizer.iterate_epochs("shards", 240, epochs=2, folder=strategy):
        for _, batch in epoch:
            outputs, backward = model.forward(batch.arrays["x"], train=True)
            result = loss(outputs, batch.arrays["y"], optimizer.loss_divisor(batch.count))
            backward(result.gradient, optimizer.on_gradients_ready)
            optimizer.step(0.3, count=batch.count)
        beside_messages(optimizer.synchronize, world)
    beside_messages(optimizer.close, world)
    x = np.random.default_rng(9).normal(size=(500, 8)).astype("f4")
    assert (model.forward(x)[0].argmax(axis=1) == x.argmax(axis=1)).mean() > 0.7, strategy


def predict():
    from mpidl.cli.main import main

    def forward(model, x, *arguments, **options):
        """If the work is balanced, hold rank 0 until the other node has done over a third."""
        passes.append(len(x))
        if job.rank == 2 and sum(passes) > 0.4 * len(inputs):
            Path("enough").touch()
        if job.threads_allowed and job.rank < 2 and sum(passes) > 1000:
            while not Path("enough").exists():
                time.sleep(0.01)
        return original(model, x, *arguments, **options)

    inputs = np.random.default_rng(1).normal(size=(60000, 8)).astype("f4")
    if job.is_root:
        np.save("inputs.npy", inputs)
    labels = inputs[:300].argmax(axis=1)
    run = mpidl.fit(inputs[:300], labels, model="mlp", epochs=1, output="run", verbose=False)
    expected = run.predict(inputs)
    passes = []
    original = nn.Model.forward
    nn.Model.forward = forward
    assert main(["predict", "run", "inputs.npy", "--out", "p.csv", "--batch-size", "256"]) == 0
    nn.Model.forward = original
    assert job.rank < 2 or sum(passes) > 0.25 * len(inputs)
    if job.is_root:
        table = np.genfromtxt("p.csv", delimiter=",", names=True)
        assert (table["label"] == expected).mean() > 0.999  # up to ties


if __name__ == "__main__":
    job = mpidl.init()
    MPI = mpi.load()
    world = MPI.COMM_WORLD
    assert job.nodes == 2 and collectives.Group(job).piece, "no TCP between two nodes"
    PARTS = {part.__name__: part for part in (readme, solver, parts, predict)}
    for name in sys.argv[1:]:
        faulthandler.dump_traceback_later(200, exit=True)
        PARTS.get(name, partial(train, name))()
        if job.is_root:
            print(f"> {name} passed under {MPI.get_vendor()}", flush=True)
    faulthandler.cancel_dump_traceback_later()
