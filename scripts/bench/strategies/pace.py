"""Throughput and time to accuracy of each strategy when ranks are slow.

    mpirun -n 4 python scripts/bench/strategies/pace.py throughput
    mpirun -n 4 python scripts/bench/strategies/pace.py time

Both parts train the same Fashion-MNIST MLP of 1.1 MB with `mpidl.fit`. A pass also sleeps for
50 ms, as a host waits for its GPU, so ranks may outnumber cores. With "straggler", rank 1 sleeps
four times as long; with "jitter", any pass does so with probability 0.1.
"""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any

import numpy as np
from fashion import ASYNCHRONOUS, DATA, SYNCHRONOUS, sections

import mpidl
from mpidl.nn import Dense, Flatten, Layer
from mpidl.observe.table import markdown_table

PASS = 0.05  # seconds
WARM_UP = 3  # passes of each rank that the throughput omits
TARGET = 0.80  # validation accuracy
MODES = ("steady", "straggler", "jitter")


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


class Stopwatch:
    """A callback that ends the run at the target accuracy."""

    seconds = float("inf")
    steps = 0

    def on_train_start(self, run: Any) -> None:
        self.started = time.perf_counter()

    def on_validation_end(self, run: Any) -> None:
        if run.metrics["accuracy"] >= TARGET and not self.steps:
            self.seconds = time.perf_counter() - self.started
            self.steps = run.step
            run.stop()


def fit(**settings: Any) -> None:
    output = {"output": "runs/pace", "overwrite": True, "verbose": False}
    mpidl.fit(DATA / "train", model=network, test=None, **output, **settings)


def measure_throughput(strategy: str, mode: str) -> float:
    """Return the workers' passes per second, relative to workers that only sleep."""
    PACE.reset(mode)
    fit(validation=None, **sections(strategy, max_steps=40))
    ranks = mpidl.init().allgather_object(PACE.passes[WARM_UP:], list[tuple[float, float]])
    workers = [np.array(passes) for passes in ranks if len(passes) > 2]
    count = sum(len(passes) - 1 for passes in workers)
    span = max(passes[-1, 0] - passes[0, 0] for passes in workers)
    ideal = sum(1 / passes[:-1, 1].mean() for passes in workers)
    return float(count / span / ideal)


def measure_time(strategy: str) -> dict[str, Any]:
    """Return the steps and the seconds to the target with a straggler, including validations."""
    PACE.reset("straggler")
    watch = Stopwatch()
    fit(validation=DATA / "test", callbacks=[watch], **sections(strategy, validate_every=30))
    return {"steps": watch.steps, "seconds": watch.seconds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=["throughput", "time"])
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--strategies", nargs="+", default=[*SYNCHRONOUS, *ASYNCHRONOUS])
    args = parser.parse_args()
    rows: list[dict[str, Any]] = []
    for strategy in args.strategies:
        row: dict[str, Any] = {"strategy": strategy}
        rows.append(row)
        if args.part == "throughput":
            row |= {mode: f"{measure_throughput(strategy, mode):.2f}" for mode in args.modes}
        else:
            row |= measure_time(strategy)
            row[f"/ {args.strategies[0]}"] = f"{row['seconds'] / rows[0]['seconds']:.2f}"
    if mpidl.init().is_root:
        print(markdown_table(rows))


if __name__ == "__main__":
    main()
