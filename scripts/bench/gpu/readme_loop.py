"""Time the README's loop beside eager PyTorch: python -m scripts.bench.gpu.readme_loop [--small]"""

from __future__ import annotations

import sys
from importlib.util import find_spec

import numpy as np
from numpy.typing import NDArray

from mpidl import collectives, create_ops, data, init, nn, optim
from scripts.bench.gpu.workloads import report, time_rounds, wait_for_turn

IS_SMALL = "--small" in sys.argv
STEPS, BATCH = 4 if IS_SMALL else 500, 32


def time_mpidl(x: NDArray[np.float32]) -> list[float]:
    job, ops = init(), create_ops()
    with data.ShardWriter("shards") as writer:
        writer.append(x=x, y=x.argmax(axis=1))
    model = nn.Model([nn.Dense(32, relu=True), nn.Dense(8)], (8,), ops)
    model.parameters.initialize(0)
    loss, optimizer = nn.CrossEntropy(ops), optim.Adam(model.parameters, ops)

    def take_epoch() -> None:
        for batch in loader.epoch(0):
            logits, backward = model.forward(batch.arrays["x"], train=True)
            backward(loss(logits, batch.arrays["y"], batch.global_count).gradient)
            collectives.all_reduce(model.parameters.gradients, comm=job, algorithm="ring")
            optimizer.step(0.02)
        ops.synchronize()

    with data.Reader("shards", comm=job) as reader:
        loader = data.Loader(reader, data.LaneSampler(len(reader), BATCH, comm=job), comm=job)
        return time_rounds(take_epoch, STEPS)


def time_torch(samples: NDArray[np.float32]) -> list[float]:
    import torch

    device = "cpu" if IS_SMALL else "cuda"
    layers = torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 8)
    network = torch.nn.Sequential(*layers).to(device)
    optimizer = torch.optim.Adam(network.parameters(), 0.02, fused=not IS_SMALL)
    x = torch.from_numpy(samples).to(device)
    y = x.argmax(dim=1)

    def take_epoch() -> float:
        for rows in torch.randperm(len(x), device=device).split(BATCH):
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(network(x[rows]), y[rows])
            loss.backward()
            optimizer.step()
        return loss.item()

    return time_rounds(take_epoch, STEPS)


if __name__ == "__main__":
    inputs = np.random.default_rng(0).normal(size=(STEPS * BATCH, 8)).astype("float32")
    wait_for_turn()
    report("readme", "mpidl", time_mpidl(inputs))
    if find_spec("torch"):
        report("readme", "eager", time_torch(inputs))
