"""Matrix factorization with a sparse embedding table: `mpidl.fit` beside PyTorch.

    mpirun -n 2 python scripts/bench/collectives/sparse.py

Prints the mean milliseconds per step of 1,024 ratings with plain SGD, as the median of the rounds,
and their quotient with its range in the rounds. The PyTorch loops slice tensors in memory, whereas
mpidl also runs its loader and metrics.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

import mpidl

BATCH = 1024
WIDTH = 32
RATE = 0.01
PEERS = {"allreduce": "DDP", "hogwild": "Hogwild!", "parameter_server": "DDP"}  # by strategy
TIMES: list[float] = []


class Factors(nn.Module):
    """Predicts a rating as the dot product of two rows."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        weight = torch.full((rows, WIDTH), 0.1)
        self.table = nn.Embedding.from_pretrained(weight, freeze=False, sparse=True)

    def forward(self, pairs: Tensor) -> Tensor:
        vectors = self.table(pairs)
        return (vectors[:, 0] * vectors[:, 1]).sum(1, keepdim=True)


def timed_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    sys.modules["__main__"].TIMES.append(time.perf_counter())  # fit runs a copy of this function
    return nn.functional.mse_loss(outputs, targets)


def train_pytorch(shared_file: str, net: Factors, pairs: Tensor, ratings: Tensor) -> None:
    """Train with Hogwild! on a table that is mapped from `shared_file`, or else with DDP."""
    if shared_file:
        weight = net.table.weight
        weight.data = torch.from_file(shared_file, True, weight.numel()).view_as(weight).fill_(0.1)
    model = net if shared_file else nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    local = slice(dist.get_rank(), None, dist.get_world_size())
    dist.barrier()
    for inputs, targets in zip(pairs.split(BATCH), ratings.split(BATCH), strict=True):
        optimizer.zero_grad()
        timed_loss(model(inputs[local]), targets[local]).backward()
        optimizer.step()
    dist.barrier()


def train_mpidl(strategy: str, net: Factors, pairs: Tensor, ratings: Tensor) -> None:
    mpidl.fit(
        pairs,
        ratings,
        model=net,
        loss=timed_loss,
        task="regression",
        epochs=1,
        batch_size=BATCH,
        validation=None,
        test=None,
        verbose=False,
        sync={"strategy": strategy},
        optim={"name": "sgd", "lr": RATE, "momentum": 0, "weight_decay": 0, "nesterov": False},
    )


def print_table(sizes: list[int], seconds: dict[tuple[int, str], list[float]]) -> None:
    """Print each strategy beside its peer; `seconds` has the rounds of each size and contender."""
    print("| rows | strategy | PyTorch's method | PyTorch, ms | mpidl, ms | speedup (range) |")
    for rows in sizes:
        for strategy, peer in PEERS.items():
            peer_ms = 1e3 * np.array(seconds[rows, peer])
            mpidl_ms = 1e3 * np.array(seconds[rows, strategy])
            speedups = peer_ms / mpidl_ms
            print(
                f"| {rows:,} | `{strategy}` | {peer} | {np.median(peer_ms):.2f} "
                f"| {np.median(mpidl_ms):.2f} | {np.median(peer_ms) / np.median(mpidl_ms):.2f} "
                f"({speedups.min():.2f} to {speedups.max():.2f}) |"
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[20_000, 2_000_000])
    parser.add_argument("--steps", type=int, default=800)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    world = mpidl.init()
    seconds = defaultdict(list)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as local_folder:
        folder = world.bcast_object(local_folder, str)
        store = f"file://{folder}/store"
        dist.init_process_group("gloo", store, rank=world.rank, world_size=world.size)
        contenders: dict[str, Callable[[Factors, Tensor, Tensor], None]] = {
            "DDP": partial(train_pytorch, ""),
            "Hogwild!": partial(train_pytorch, f"{folder}/table"),
            **{name: partial(train_mpidl, name) for name in PEERS},
        }
        for rows in args.rows * args.rounds:
            torch.manual_seed(0)
            pairs = torch.randint(rows, (BATCH * args.steps, 2))
            ratings = torch.randn(len(pairs), 1)
            for name, train in contenders.items():
                TIMES.clear()
                train(Factors(rows), pairs, ratings)
                seconds[rows, name].append(np.diff(TIMES[len(TIMES) // 4 :]).mean())
        dist.destroy_process_group()
        world.barrier()
    if world.is_root:
        print_table(args.rows, seconds)


if __name__ == "__main__":
    main()
