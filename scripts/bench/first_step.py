"""Time from mpirun to the first step of `mpidl train`, beside that to the end of MPI's own start.

    python scripts/bench/first_step.py [--ranks 2] [--runs 7] [MODEL ...]

Both run in turns. Times are those of the slowest rank, medians over the runs; "processor" is what a
rank has computed until then, which a busy machine changes less.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

BEGUN = "MPIDL_BENCH_BEGUN"  # time.monotonic() of this program before it calls mpirun
MODELS = {  # data set, settings of the model
    "resnet18": ("images", 'name = "resnet18"'),
    "gpt": ("texts", 'name = "gpt"\nwidth = 256\ndepth = 6\nheads = 8'),
    "gpt, 85 M": ("texts", 'name = "gpt"'),
}
RUN = """
[data]
train = "{data}"
[model]
{model}
[train]
max_steps = 1
global_batch = 16
output = "run"
"""
SAID = re.compile(r"^ready after (\S+) s, (\S+) s", re.MULTILINE)


def say_ready() -> None:
    """Print how long this rank took, and how long it has computed."""
    waited = time.monotonic() - float(os.environ[BEGUN])
    os.write(1, f"ready after {waited:.3f} s, {time.process_time():.3f} s\n".encode())


def start_mpi() -> None:
    """What a rank does that only starts MPI."""
    from mpi4py import MPI

    MPI.COMM_WORLD.Barrier()
    say_ready()


def train(config: str) -> int:
    """What a rank does that trains: it says when its first step begins."""
    from mpidl.cli.main import main
    from mpidl.comm import phases

    def entered(phase: str, step: int) -> None:
        if (phase, step) == ("forward", 1):
            phases.forget(entered)
            say_ready()

    phases.listen(entered)
    return main(["train", config, "--overwrite"])


def launch(ranks: int, folder: Path, *words: str) -> tuple[float, float]:
    """The slowest rank's time until it was ready, and the mean of what they have computed."""
    command = ["mpirun", "-n", str(ranks), sys.executable, __file__, *words]
    environment = os.environ | {BEGUN: str(time.monotonic())}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    found = [(float(time), float(used)) for time, used in SAID.findall(done.stdout)]
    if done.returncode or len(found) != ranks:
        sys.exit(f"{' '.join(command)} has failed:\n{done.stderr[-2000:]}")
    return max(time for time, _ in found), statistics.mean(used for _, used in found)


def make_data(folder: Path) -> None:
    """Images of 32 x 32 x 3 in 10 classes, and a text."""
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (5000, 32, 32, 3), dtype=np.uint8)
    np.savez(folder / "images.npz", x=images, y=np.arange(5000) % 10)
    (folder / "texts.txt").write_bytes(rng.integers(32, 120, 2_000_000, dtype=np.uint8).tobytes())
    for name in ("images.npz", "texts.txt"):
        command = [sys.executable, "-m", "mpidl", "shard", name, "--out", Path(name).stem]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)


def measure(name: str, ranks: int, runs: int, folder: Path) -> dict[str, object]:
    """The row of a model."""
    data, model = MODELS[name]
    (folder / "run.toml").write_text(RUN.format(data=data, model=model))
    plain, trained = [], []
    for _ in range(runs):
        plain.append(launch(ranks, folder, "--mpi"))
        trained.append(launch(ranks, folder, "--train", "run.toml"))
    median = statistics.median
    return {
        "model": name,
        "MPI alone, s": median(time for time, _ in plain),
        "first step, s": median(time for time, _ in trained),
        "overhead, s": median(b[0] - a[0] for a, b in zip(plain, trained, strict=True)),
        "CPU overhead, s": median(b[1] - a[1] for a, b in zip(plain, trained, strict=True)),
    }


def main() -> None:
    from mpidl.report.table import markdown_table

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", metavar="MODEL", help=f"of {', '.join(MODELS)}")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--runs", type=int, default=7)
    args = parser.parse_args()
    if unknown := {*args.models} - {*MODELS}:
        parser.error(f"no such model: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory() as name:
        make_data(Path(name))
        rows = [measure(one, args.ranks, args.runs, Path(name)) for one in args.models or MODELS]
    print(markdown_table(rows))


if __name__ == "__main__":
    if sys.argv[1:] == ["--mpi"]:
        start_mpi()
    elif sys.argv[1:2] == ["--train"]:
        sys.exit(train(sys.argv[2]))
    else:
        main()
