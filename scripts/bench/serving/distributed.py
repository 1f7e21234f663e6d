"""Measure how evenly `mpidl predict` spreads texts of skewed lengths over its ranks.

    python scripts/bench/serving/distributed.py [--ranks 16] [--seconds 10]

The model sleeps in proportion to the length of its texts, so that ranks can outnumber the cores.
The baselines split the file in advance. Their efficiency is counted, and so has no overhead.
"""

from __future__ import annotations

import argparse
import heapq
import json
import subprocess
import tempfile
from pathlib import Path

import numpy as np

from mpidl.data.storage.hdf5 import open_file
from mpidl.report.table import markdown_table

MODEL = """
import time
import torch

class Sleeper(torch.nn.Module):
    def __init__(self, seconds: float):
        super().__init__()
        self.seconds = seconds

    def predict_step(self, batch):
        start = time.monotonic()
        time.sleep(self.seconds * sum(map(len, batch["text"])))
        times = torch.tensor([start, time.monotonic()], dtype=torch.float64)
        return {"times": times.expand(len(batch["text"]), 2)}
"""


def draw_lengths(count: int) -> np.ndarray:
    """Return log-normal numbers of characters."""
    return np.random.default_rng(0).lognormal(5, 1, count).clip(2, 2048).astype(int)


def predict(lengths: np.ndarray, ranks: int, seconds: float) -> tuple[np.ndarray, float]:
    """Return a job's chunk boundaries, and the time from its first to its last batch."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "net.py").write_text(MODEL)
        lines = (json.dumps({"id": n, "text": "a" * size}) for n, size in enumerate(lengths))
        Path(folder, "in.jsonl").write_text("\n".join(lines))
        command = f"mpirun -n {ranks} mpidl predict net.py:Sleeper in.jsonl --out out.h5".split()
        argument = f"--model-arg=seconds={seconds * ranks / lengths.sum():.12f}"
        subprocess.run([*command, argument], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        with open_file(Path(folder, "out.h5")) as file:
            return file["chunk_bounds"][...], float(np.ptp(file["times"][...]))


def make_row(name: str, lengths: np.ndarray, ranks: int, efficiency: float) -> dict[str, object]:
    """Return a row of the table, with the baselines for these texts."""
    mean = lengths.sum() / ranks
    blocks = max(part.sum() for part in np.array_split(lengths, ranks))
    strided = max(lengths[rank::ranks].sum() for rank in range(ranks))
    shares = {"mpidl": efficiency, "equal blocks": mean / blocks, "every Nth text": mean / strided}
    job = {"job": f"{len(lengths):,} {name}", "ranks": ranks}
    return job | {key: f"{value:.2f}" for key, value in shares.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=10)
    args = parser.parse_args()
    lengths = draw_lengths(4000)
    _, seconds = predict(lengths, args.ranks, args.seconds)
    rows = [make_row("texts, timed", lengths, args.ranks, args.seconds / seconds)]
    many = draw_lengths(100_000)
    for name, lengths in ("texts", many), ("sorted texts", np.sort(many)):
        bounds, _ = predict(lengths, 1, 0)
        loads = [0] * 1000
        for size in np.add.reduceat(lengths, bounds[:-1]):
            heapq.heapreplace(loads, loads[0] + size)
        name += f", counted; {np.count_nonzero(loads):,} ranks get work"
        rows.append(make_row(name, lengths, len(loads), np.mean(loads) / max(loads)))
    print(markdown_table(rows))


if __name__ == "__main__":
    main()
