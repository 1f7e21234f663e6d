"""Train a sunspot model with mpidl.fit, validate it on later years, and forecast the future.

    mpirun -n 2 python examples/sunspots/forecast.py

Prints a forecast of the next solar cycle. The training curves are in the run directory.
"""

from __future__ import annotations

import argparse

import numpy as np
from make_data import make

import mpidl

AHEAD = 11  # years: about one solar cycle


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--epochs", type=int, default=60)
    args = parser.parse_args()
    data = make()
    train, test = ((data[part]["series"], data[part]["target"]) for part in ("train", "test"))
    run = mpidl.fit(
        *train,
        test=test,  # a chronological split, not a random one
        model={"name": "lstm", "units": 32},
        epochs=args.epochs,
        batch_size=32,
        optim={"name": "adam", "lr": 0.005, "clip_norm": 1.0, "warmup_epochs": 1},
    )
    run.plot()
    known = test[0][-1:]  # the last 24 years, (1, 24, 1)
    found = []
    for _ in range(AHEAD):  # each prediction is the last year of the next window
        found.append(float(run.predict(known)[0]))
        known = np.concatenate([known[:, 1:], np.float32([[[found[-1]]]])], axis=1)
    if mpidl.init().is_root:
        print(run)
        print(f"sunspots of {AHEAD} years after the data:", *(f"{count:.0f}" for count in found))


if __name__ == "__main__":
    main()
