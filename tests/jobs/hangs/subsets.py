"""A drawn program on subsets of four ranks, with the variables FOLDER, MODE and SEEDS.

The bits of `seed // 6` put the training within a writer, a reader with MPI-IO and a window.
"""

import os
import random
import signal
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
from mpi4py import MPI

import mpidl
from mpidl import collectives, data, fleet, nn, optim
from mpidl.comm.hangs import inquiry, watchdog
from mpidl.data.storage import hdf5

TEAMS = [(0, 0, 1, 1), (0, 1, 2, 3), (0, 1, 1, 1), (0, 1, 0, 2)]


def exchange_messages(rng, job, world):
    """Return an array that messages and halo exchanges among some ranks have changed."""
    x = np.arange(6.0) + 10 * job.rank
    expected = np.arange(6.0) + 10 * np.arange(4)[:, None]
    for _ in range(4):
        comm = rng.choice([job, world])
        ranks = rng.sample(range(4), rng.choice([2, 3]))
        if rng.random() < 0.5:
            expected[ranks[1]] = expected[ranks[0]]
            if job.rank == ranks[0]:
                collectives.send(x, ranks[1], comm=comm)
            elif job.rank == ranks[1]:
                collectives.recv(x, ranks[0], comm=comm)
            continue
        expected[ranks, :2] = expected[np.roll(ranks, 1), 4:]
        if job.rank in ranks:
            place = ranks.index(job.rank)
            right = ranks[(place + 1) % len(ranks)]
            halo = collectives.Exchange(right, (4, 6), ranks[place - 1], (0, 2), False)
            collectives.run_rounds([halo], x, comm=comm, what="halo")
    np.testing.assert_array_equal(x, expected[job.rank])
    return x


def train_member(part, folder, epochs, stop_step):
    """Train for 4 steps an epoch, and return the weights."""
    fleet.init(comm=part)
    x = np.random.default_rng(part.rank).normal(size=(24 // part.size, 3)).astype("f4")
    with data.ShardWriter(f"{folder}-data", comm=part, overwrite=True) as writer:
        writer.append(x=x, y=np.sin(x))
    ops = mpidl.create_ops("numpy")
    model = nn.Model([nn.Dense(4), nn.BatchNorm(), nn.Dropout(), nn.Dense(3)], (3,), ops)
    with fleet.distributed_optimizer(optim.Adam(model.parameters, ops), model) as optimizer:
        for epoch in optimizer.iterate_epochs(f"{folder}-data", 6, epochs=epochs, folder=folder):
            for step, batch in epoch:
                if step == stop_step:
                    signal.raise_signal(signal.SIGUSR1)
                outputs, backward = model.forward(batch.arrays["x"], train=True)
                divisor = optimizer.loss_divisor(batch.count)
                backward(nn.MSELoss(ops)(outputs, batch.arrays["y"], divisor).gradient)
                optimizer.step(0.01, count=batch.count)
    return model.parameters.values


def enter_blocks(stack, rng, seed, job, world):
    """Open resources of all ranks. Return functions that then pass an array through them."""

    def enter_writer():
        writer = data.ShardWriter(f"{seed}-results", comm=comm, append=True)
        stack.enter_context(writer).resume()

        def use(x):
            writer.append(x=np.resize(x, (1, 8)))
            if is_explicit:
                writer.commit(done=True)
            return x

        return use

    def enter_reader():
        with data.ShardWriter(f"{seed}-inputs", comm=comm, shared=True, overwrite=True) as writer:
            writer.append(x=np.full((2, 1), job.rank + 1.0))
        driver = rng.choice(["mpio", "mpio-collective"]) if hdf5.is_parallel() else "posix"
        reader = data.Reader(f"{seed}-inputs", comm=comm, driver=driver)
        if is_explicit:
            stack.callback(reader.close)  # as in a `finally`
        elif rng.random() < 0.5:  # else it is dropped
            stack.enter_context(reader)
        return lambda x: x * reader.read([(job.rank, job.rank + 1)])["x"].item()

    def enter_window():
        window = collectives.Window(comm, 1, np.int64)
        window.fetch_and_add(job.rank, increment=job.rank + 1)
        job.barrier()
        if is_explicit:  # else at the program's exit
            stack.callback(window.free)
        return lambda x: x + window.fetch((job.rank + 1) % 4)

    blocks = [enter_writer, enter_reader, enter_window]
    chosen = [block for index, block in enumerate(blocks) if seed // 6 >> index & 1]
    rng.shuffle(chosen)
    comm = rng.choice([job, world])
    is_explicit = rng.random() < 0.5
    return [enter() for enter in chosen]


def run(seed, *, must_stop):
    rng = random.Random(seed)
    world = MPI.COMM_WORLD.Dup()
    job = mpidl.init(world)
    teams = rng.choice(TEAMS)
    member = teams[job.rank]
    part = world.Split(member)
    if seed % 2:
        collectives.barrier(comm=rng.choice([job, world]))
    result = exchange_messages(rng, job, world)
    lengths = [1, 3, rng.randint(1, 3), rng.randint(1, 3)][: max(teams) + 1]
    rng.shuffle(lengths)
    stop_step = rng.randrange(3, 10)  # the shortest member finishes, and the longest does not
    is_late = member == rng.choice(teams)
    with ExitStack() as stack:
        uses = enter_blocks(stack, rng, seed, job, world)
        time.sleep(1.5 * (is_late and must_stop))
        weights = train_member(
            part, f"{seed}-{member}", lengths[member], stop_step if must_stop else -1
        )
        result = np.concatenate([result, weights])
        for use in uses:
            result = use(result)
        comm = rng.choice([job, world])
        if seed % 3 == 0:
            collectives.all_reduce(result, comm=comm)
        elif seed % 3 == 1:
            result = collectives.all_gather_rows(result[job.rank :], comm=comm)
    np.save(f"result-{seed}-{job.rank}.npy", result)


if __name__ == "__main__":
    Path(os.environ["FOLDER"]).mkdir(exist_ok=True)
    os.chdir(os.environ["FOLDER"])
    watchdog.LEFT = 0.5
    inquiry.FIRST_INQUIRY, inquiry.UNPROVEN, inquiry.REPEAT = 0.4, 0.8, 0.05
    fleet.init()
    watchdog._tick = 0.05
    for argument in os.environ["SEEDS"].split():
        run(int(argument), must_stop=os.environ["MODE"] == "stop")
