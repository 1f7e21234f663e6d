"""Throughput of each strategy when ranks are slow.

    mpirun -n 4 python scripts/bench/strategies/pace.py

The strategies train the same Fashion-MNIST MLP of 1.1 MB with `mpidl.fit`. A pass also sleeps
for 50 ms, as a host waits for its GPU, so ranks may outnumber cores. With "straggler", rank 1
sleeps four times as long; with "jitter", any pass does so with probability 0.1.
"""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any

import numpy as np
from language import OUTPUT
from recipes import DATA

import mpidl
from mpidl.nn import Dense, Flatten, Layer
from mpidl.observe.table import markdown_table

PASS = 0.05  # seconds
WARM_UP = 3  # passes of each rank that the throughput omits
MODES = ("steady", "straggler", "jitter")
OPTIM = {"name": "sgd", "lr": 0.05, "nesterov": True, "weight_decay": 1e-4, "warmup_epochs": 0.5}
STRATEGIES = (
    *("allreduce", "local_sgd", "gossip", "async_gossip", "hogwild"),
    *("parameter_server", "parameter_server+overlap"),
    *("one_sided_server", "one_sided_server+overlap"),
)


class Pace:
    """Sleeps in each pass, and records the start and the length of each sleep."""

    def reset(self, mode: str) -> None:
        self.mode = mode
        self.rank = mpidl.init().rank
        self.rng = np.random.default_rng(self.rank)
        self.passes: list[tuple[float, float]] = []

    def sleep(self) -> None:
        slow = {"steady": False, "straggler": self.rank == 1, "jitter": self.rng.random() < 0.1}
        seconds = 4 * PASS if slow[self.mode] else PASS
        self.passes.append((time.perf_counter(), seconds))
        time.sleep(seconds)


PACE = Pace()


class Sleep(Layer):
    kind = "sleep"

    def output_shape(self, shape: Any) -> Any:
        return shape

    def forward(self, x: Any, *, train: bool) -> Any:
        if train:
            sys.modules["__main__"].PACE.sleep()  # `fit` runs a copy of this class
        return x, lambda dy: dy


def network(input_shape: Any, outputs: int) -> list[Layer]:
    hidden = [Dense(256, activation="relu"), Dense(256, activation="relu")]
    return [Flatten(), *hidden, Sleep(), Dense(outputs)]


def measure_throughput(strategy: str, mode: str) -> float:
    """Return the workers' passes per second, relative to workers that only sleep."""
    PACE.reset(mode)
    name, _, option = strategy.partition("+")
    mpidl.fit(
        DATA / "train",
        model=network,
        validation=None,
        sync={"strategy": name} | ({option: True} if option else {}),
        optim=OPTIM,
        train={"epochs": 2, "global_batch": 256, "micro_batches": 1, "max_steps": 40},
        **OUTPUT,
    )
    ranks = mpidl.init().allgather_object(PACE.passes[WARM_UP:], list[tuple[float, float]])
    workers = [np.array(passes) for passes in ranks if len(passes) > 2]
    count = sum(len(passes) - 1 for passes in workers)
    span = max(passes[-1, 0] - passes[0, 0] for passes in workers)
    ideal = sum(1 / passes[:-1, 1].mean() for passes in workers)
    return float(count / span / ideal)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--strategies", nargs="+", default=STRATEGIES)
    args = parser.parse_args()
    rows = [
        {"strategy": strategy}
        | {mode: f"{measure_throughput(strategy, mode):.2f}" for mode in args.modes}
        for strategy in args.strategies
    ]
    if mpidl.init().is_root:
        print(markdown_table(rows))


if __name__ == "__main__":
    main()
