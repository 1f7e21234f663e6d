"""A step of the README's program, beside the same MLP and Adam in NumPy and mpi4py.

env -u OMP_NUM_THREADS mpirun -n 2 python scripts/bench/defaults/loop.py
env -u OMP_NUM_THREADS python scripts/bench/defaults/loop.py
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise

import numpy as np
from pairs import clear_output, compare, in_temporary_folder, job, measure, print_head
from reading import FOLDER, read_plainly

from mpidl import collectives, create_ops, data, nn, optim
from mpidl.comm import mpi

MODELS = {(8, 32, 8): (32, 3000), (784, 128, 10): (64, 300), (256, 1024, 1024, 10): (256, 30)}
Widths = tuple[int, ...]


def train_with_mpidl(widths: Widths, local: int) -> None:
    ops = create_ops()
    hidden = [nn.Dense(width, relu=True) for width in widths[1:-1]]
    model = nn.Model([*hidden, nn.Dense(widths[-1])], widths[:1], ops)
    model.parameters.initialize(0)
    loss, optimizer = nn.CrossEntropy(ops), optim.Adam(model.parameters, ops)
    with data.Reader(FOLDER, comm=job) as reader:
        sampler = data.LaneSampler(len(reader), local * job.size, comm=job)
        for batch in data.Loader(reader, sampler, comm=job).epoch(0):
            logits, backward = model.forward(batch.arrays["x"], train=True)
            backward(loss(logits, batch.arrays["y"], batch.global_count).gradient)
            collectives.all_reduce(model.parameters.gradients, comm=job, algorithm="ring")
            optimizer.step(0.001)


def train_with_numpy(widths: Widths, local: int) -> None:
    shapes = [shape for a, b in pairwise(widths) for shape in ((a, b), (b,))]
    ends = np.cumsum([np.prod(shape) for shape in shapes])
    values = np.random.default_rng(0).standard_normal(ends[-1], np.float32) / 30
    gradient, mean, square = np.zeros((3, ends[-1]), np.float32)
    weights, gradients = (
        list(map(np.reshape, np.split(flat, ends[:-1]), shapes)) for flat in (values, gradient)
    )
    for step, (x, y) in enumerate(next(read_plainly(local)), 1):
        inputs = []
        for n in range(0, len(weights), 2):
            inputs.append(np.maximum(x, 0, out=x) if n else x)
            x = inputs[-1] @ weights[n]
            x += weights[n + 1]
        delta = np.exp(x - x.max(1, keepdims=True))
        delta /= delta.sum(1, keepdims=True)
        delta[np.arange(len(y)), y] -= 1
        delta /= local * job.size
        for n in range(len(weights) - 2, -1, -2):
            np.matmul(inputs[n // 2].T, delta, out=gradients[n])
            delta.sum(0, out=gradients[n + 1])
            if n:
                delta = (delta @ weights[n].T) * (inputs[n // 2] > 0)
        mpi.load().COMM_WORLD.Allreduce(mpi.load().IN_PLACE, gradient)
        mean += 0.1 * (gradient - mean)
        square += 0.001 * (gradient * gradient - square)
        values -= 0.001 / (1 - 0.9**step) * mean / (np.sqrt(square / (1 - 0.999**step)) + 1e-8)


def time_step(train: Callable[[Widths, int], None], widths: Widths) -> list[float]:
    local, steps = MODELS[widths]
    time.sleep(0.2)  # the other contender's threads stop spinning
    return [measure(partial(train, widths, local)) / steps]


def main() -> None:
    print_head("widths", "ranks", "threads")
    for widths, (local, steps) in MODELS.items():
        clear_output()
        x = np.random.default_rng(job.rank).random((local * steps, widths[0]), np.float32)
        with data.ShardWriter(FOLDER, shared=True) as writer:
            writer.append(x=x, y=x[:, : widths[-1]].argmax(1))
        train_with_mpidl(widths, len(x) // 2)  # imports
        title = f"{', '.join(map(str, widths))} | {job.size} | {job.threads}"
        trainers = train_with_numpy, train_with_mpidl
        compare([title], *(partial(time_step, train, widths) for train in trainers))


if __name__ == "__main__":
    with in_temporary_folder():
        main()
