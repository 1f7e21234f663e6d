"""The speedup of a training step by each compressor, on the link that links.sh has set up.

    mpirun -n 2 python scripts/bench/strategies/links.py LABEL

The model has 64 MiB and the batch is tiny, so a step is mostly communication.
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
from language import DEVICE, OUTPUT, Wait

import mpidl
from mpidl.compression import COMPRESSORS
from mpidl.nn import Dense, Layer
from mpidl.report.table import markdown_table

WIDTH = 1024
BATCH = 8
STEPS = 10
TIMED = 6  # the last steps
ROUNDS = 3  # one slow run without compression would inflate every speedup


def network(input_shape: Any, outputs: int) -> list[Layer]:
    return [Wait(), *(Dense(WIDTH, activation="relu") for _ in range(16)), Dense(outputs)]


def time_step(compression: str) -> float:
    x = np.random.default_rng(0).normal(size=(STEPS * BATCH, WIDTH)).astype(np.float32)
    mpidl.fit(
        x,
        x[:, 0] > 0,
        model=network,
        validation=None,
        sync={"compression": compression},
        optim={"name": "sgd", "lr": 0.001},
        epochs=1,
        batch_size=BATCH,
        train={"micro_batches": mpidl.init().size},
        **OUTPUT,
    )
    return float(np.median(np.diff(DEVICE.starts[-TIMED - 1 :])))


def main() -> None:
    rounds = [{name: time_step(name) for name in ("none", *COMPRESSORS)} for _ in range(ROUNDS)]
    times = {name: [one[name] for one in rounds] for name in rounds[0]}
    low, plain, high = np.quantile(times["none"], [0, 0.5, 1])
    row = {
        "link, Mbit/s": sys.argv[1],
        "step, ms": f"{1000 * plain:.0f} ({1000 * low:.0f} to {1000 * high:.0f})",
    }
    row |= {name: f"{plain / np.median(times[name]):.2f}" for name in COMPRESSORS}
    if mpidl.init().is_root:
        print(markdown_table([row]))


if __name__ == "__main__":
    main()
