"""A training step of PyTorch modules on 2 ranks: `mpidl train` beside DDP under torchrun.

    python scripts/bench/modules/run.py [hogwild mlp cnn gpt potential diffusion lora]

All contenders of a row are started, and then take turns; the others' ranks are stopped or asleep.
A time is the mean over the steps of a turn, without the first. A speedup is the quotient of the
median times, against PyTorch's faster memory format.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import harmonic_mean, median

import numpy as np
from rows import RANKS, ROWS, Row
from ticks import COUNT, PID, SAMPLES, TIMES, open_cells

HERE = Path(__file__).resolve().parent
EXAMPLES = HERE.parents[2] / "examples"
COLUMNS = (
    "model",
    "samples per rank",
    "PyTorch, ms",
    "mpidl, ms",
    "speedup",
    "range",
    "speedup if PyTorch may compile",
    "limit",
)


class TrainingJob:
    """`mpidl train`, whose ranks run only during their turns."""

    def __init__(self, name: str, seconds: float) -> None:
        self._samples = ROWS[name].samples
        self._seconds = seconds
        self._output = f"{name}-run"
        self._cells = [open_cells(self._output, rank) for rank in range(RANKS)]
        settings = Path(f"{self._output}.toml")
        settings.write_text(f"{ROWS[name].format_settings()}\n")
        command = f"mpirun -n {RANKS} mpidl train {settings} --set train.output={self._output}"
        variables = os.environ | {"TICKS": str(Path(self._output).resolve())}
        with open(f"{self._output}.log", "w") as log:
            self._process = subprocess.Popen(
                command.split(), env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def warm_up(self) -> None:
        self._wait(Path(self._output, "metrics.jsonl").exists)
        first = self._counts()
        self._wait(lambda: min(self._counts() - first) >= 6)
        self.take_turn()

    def take_turn(self) -> float:
        """Let the job run, and return its seconds per step."""
        passes = self._samples // int(self._cells[0][SAMPLES])
        first = self._counts()
        self._send(signal.SIGCONT)
        time.sleep(self._seconds)
        self._wait(lambda: min(self._counts() - first) > 2 * passes)
        self._send(signal.SIGSTOP)
        means = []
        for cells, start, stop in zip(self._cells, first, self._counts(), strict=True):
            means.append(np.diff(cells[TIMES + start : TIMES + stop : passes]).mean())
        return harmonic_mean(means)

    def close(self) -> None:
        self._send(signal.SIGKILL)
        self._process.terminate()
        self._process.wait()

    def _counts(self) -> np.ndarray:
        return np.array([int(cells[COUNT]) for cells in self._cells])

    def _wait(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            if self._process.poll() is not None:
                raise SystemExit(Path(f"{self._output}.log").read_text())
            time.sleep(0.03)

    def _send(self, number: int) -> None:
        for cells in self._cells:
            if cells[PID] and self._process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(cells[PID]), number)


def time_peer(peer: subprocess.Popen[str], name: str, variant: str, steps: int) -> float:
    assert peer.stdin and peer.stdout
    print(name, variant, steps, file=peer.stdin, flush=True)
    return float(peer.stdout.readline())


def list_variants(row: Row, *, compiles: bool) -> list[str]:
    modes = ["eager"] if row.data == "ratings" else ["eager", "alone"]
    if row.compiles and compiles:
        modes.append("compile")
    return modes + [f"{mode},channels_last" for mode in modes if row.has_convolutions]


def measure(
    name: str, peer: subprocess.Popen[str], args: argparse.Namespace
) -> dict[str, list[float]]:
    """Return each contender's seconds per step in each round."""
    turns: dict[str, Callable[[], float]] = {}
    for variant in list_variants(ROWS[name], compiles=not args.eager):
        steps = max(2, round(args.seconds / time_peer(peer, name, variant, 3)))
        turns[variant] = partial(time_peer, peer, name, variant, steps)
    with contextlib.closing(TrainingJob(name, args.seconds)) as job:
        job.warm_up()
        turns["mpidl"] = job.take_turn
        times: dict[str, list[float]] = {label: [] for label in turns}
        for number in range(args.rounds):
            for label in reversed(turns) if number % 2 else turns:
                times[label].append(turns[label]())
    return times


def summarize(name: str, times: dict[str, list[float]]) -> list[str]:
    def fastest(mode: str) -> list[float]:
        variants = [values for label, values in times.items() if label.startswith(mode)]
        return min(variants, key=median, default=[])

    def speedup(mode: str, baseline: str) -> str:
        if not (fastest(mode) and fastest(baseline)):
            return ""
        return f"{median(fastest(baseline)) / median(fastest(mode)):.2f}"

    ratios = np.divide(fastest("eager"), times["mpidl"])
    return [
        name,
        str(ROWS[name].samples),
        f"{1e3 * median(fastest('eager')):.2f}",
        f"{1e3 * median(times['mpidl']):.2f}",
        speedup("mpidl", "eager"),
        f"{min(ratios):.2f} to {max(ratios):.2f}",
        min(speedup("mpidl", "eager"), speedup("mpidl", "compile"), key=lambda s: float(s or 0)),
        speedup("alone", "eager"),
    ]


def prepare(names: list[str]) -> None:
    """Write the code and the data of these rows into the current folder."""
    for example in "potential", "diffusion", "lora":
        shutil.copytree(EXAMPLES / example, ".", dirs_exist_ok=True)
    for script in "work.py", "peer.py":
        shutil.copy(HERE / script, ".")
    rng = np.random.default_rng(0)
    needed = {ROWS[name].data for name in names}
    if "images" in needed:
        images = rng.integers(256, size=(64_000, 28, 28), dtype=np.uint8)
        np.savez("images", x=images, y=rng.integers(10, size=len(images)))
    if "ratings" in needed:
        pairs = rng.integers(20_000, size=(2_048_000, 2))
        np.savez("ratings", pairs=pairs, target=rng.standard_normal((len(pairs), 1), np.float32))
    for path in Path().glob("*.npz"):
        subprocess.run(["mpidl", "shard", path, "--out", path.stem], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.6, help="of a turn")
    parser.add_argument("--eager", action="store_true", help="omit torch.compile")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no stopped rank remains
    os.environ.update(OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo", PYTHONPATH=str(HERE))
    command = f"torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node {RANKS} peer.py"
    pipe = subprocess.PIPE
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        prepare(args.names)
        print(f"| {' | '.join(COLUMNS)} |", flush=True)
        with subprocess.Popen(command.split(), stdin=pipe, stdout=pipe, text=True) as peer:
            for name in args.names:
                print(f"| {' | '.join(summarize(name, measure(name, peer, args)))} |", flush=True)


if __name__ == "__main__":
    main()
