"""Final Fashion-MNIST accuracy of the asynchronous strategies and of all-reduce, in percent.

    mpirun -n 8 python scripts/bench/strategies/accuracy.py

All runs share one job, and use the `Trainer` of `mpidl train` without logs and plots.
The MLP has 64 hidden units, and each figure is the mean over the seeds.
"""

from __future__ import annotations

import argparse
import statistics
import sys

from fashion import ASYNCHRONOUS, DATA, OPTIMIZERS, sections

import mpidl
from mpidl.config import build_config
from mpidl.observe.table import markdown_table


def measure(strategy: str, optimizer: str, seed: int) -> float:
    settings = sections(strategy, optimizer, seed=seed)
    settings["data"] = {"train": str(DATA / "train"), "validation": str(DATA / "test")}
    settings["model"] = {"name": "mlp", "hidden": [64]}
    settings["train"]["output"] = "runs/accuracy"
    trainer = mpidl.Trainer(build_config(settings, "accuracy.py"), observers=[])
    trainer.prepare(overwrite=True)
    accuracy = 100 * float(trainer.run().record()["accuracy"])
    trainer.close()
    if trainer.context.is_root:
        print(f"{strategy}, {optimizer}, seed {seed}: {accuracy:.2f}", file=sys.stderr, flush=True)
    return accuracy


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--optimizers", nargs="+", choices=OPTIMIZERS, default=list(OPTIMIZERS))
    parser.add_argument("--strategies", nargs="+", default=["allreduce", *ASYNCHRONOUS])
    args = parser.parse_args()
    context = mpidl.init()
    for optimizer in args.optimizers:
        row = {"ranks": context.size, "optimizer": optimizer}
        for strategy in args.strategies:
            mean = statistics.mean(measure(strategy, optimizer, seed) for seed in args.seeds)
            row[strategy] = f"{mean:.1f}"
        if context.is_root:
            print(markdown_table([row]), flush=True)


if __name__ == "__main__":
    main()
