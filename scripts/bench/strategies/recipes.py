"""The final result of each lossy method on two further tasks, without and with `sync.recipe`.

    mpirun -n 8 python scripts/bench/strategies/recipes.py

The tasks are the examples' CNN with SGD on Fashion-MNIST, and their FNO with Adam on Burgers'
equation. Both keep the example's learning rate, and are shorter. Figures are means over the seeds.
"""

from __future__ import annotations

import argparse
import runpy
import statistics
import sys
from functools import cache
from pathlib import Path
from typing import Any

from language import LOSSY, OUTPUT

import mpidl
from mpidl.report.table import markdown_table

EXAMPLES = Path(__file__).parents[3] / "examples"
DATA = (EXAMPLES.parent / "data" / "fashion-mnist").resolve()


def train_cnn(sync: dict[str, Any], seed: int) -> float:
    """Return the validation accuracy in percent, after one epoch."""
    optim = {"lr": 0.1, "nesterov": True, "weight_decay": 5e-4, "warmup_epochs": 0.5}
    run = mpidl.fit(
        DATA / "train",
        validation=DATA / "test",
        model={"name": "cnn", "channels": [16, 32], "hidden": [64]},
        optim=optim | {"name": "sgd", "schedule": "cosine"},
        epochs=1,
        batch_size=128,
        sync=sync,
        seed=seed,
        **OUTPUT,
    )
    return 100 * float(run.metrics["accuracy"][-1] or "nan")


@cache
def solve_burgers(samples: int, seed: int) -> Any:
    return runpy.run_path(str(EXAMPLES / "burgers" / "make_data.py"))["make"](samples, 64, seed)


def train_fno(sync: dict[str, Any], seed: int) -> float:
    """Return the relative L2 error on the validation set in percent, after 480 steps."""
    run = mpidl.fit(
        *solve_burgers(1024, 0),
        validation=solve_burgers(128, 1),
        model={"name": "fno", "width": 32, "modes": 16, "depth": 4},
        data={"layout": "series"},
        task="regression",
        loss={"name": "relative_l2"},
        optim={"name": "adam", "lr": 3e-3, "schedule": "cosine", "warmup_epochs": 1},
        epochs=15,
        batch_size=32,
        sync=sync,
        seed=seed,
        **OUTPUT,
    )
    return 100 * float(run.metrics["loss"][-1] or "nan")


TASKS = {"CNN, accuracy": train_cnn, "FNO, error": train_fno}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--methods", nargs="+", default=["allreduce", *LOSSY])
    args = parser.parse_args()
    is_root = mpidl.init().is_root
    rows = []
    for method in args.methods:
        row = {"method": method}
        for title, train in TASKS.items():
            for suffix, recipe in (("", False), (" with the recipe", True)):
                row[title + suffix] = ""
                if method in LOSSY or not recipe:
                    sync = LOSSY.get(method, {}) | {"recipe": recipe}
                    mean = statistics.mean(train(sync, seed) for seed in args.seeds)
                    row[title + suffix] = f"{mean:.2f} %"
        rows.append(row)
        if is_root:
            print(row, file=sys.stderr, flush=True)
    if is_root:
        print(markdown_table(rows))


if __name__ == "__main__":
    main()
