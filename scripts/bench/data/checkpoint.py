"""What checkpoints cost: mpirun -n 2 python scripts/bench/data/checkpoint.py

Contenders alternate in one run; medians over rounds:
  write   a checkpoint that the run waits for, beside `dd conv=fsync` of as many bytes to the same
          disk, and beside torch.save with fsync where PyTorch is installed
  read    that checkpoint from the page cache on one rank, beside torch.load with and without mmap
  steps   training with a checkpoint every 100 steps, in the background and not, beside training
          without any
  memory  zero, stage 3: how much more memory than before a rank needs at its peak, in saving and in
          loading, beside the part of the state that it holds
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpidl import checkpoint as ckpt
from mpidl.comm.context import Context, init
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.report.table import markdown_table
from mpidl.train.observers.events import Observer, StepRecord
from mpidl.train.trainer import Trainer

EVERY = 100  # steps between checkpoints
MIB = 1 << 20
Figures = dict[str, Any]


def median_seconds(
    context: Context, rounds: int, contenders: dict[str, Callable[[], object]]
) -> dict[str, float]:
    """Of each contender; all take turns."""
    found: dict[str, list[float]] = {name: [] for name in contenders}
    for _ in range(rounds):
        for name, work in contenders.items():
            context.barrier()
            started = time.perf_counter()
            work()
            context.barrier()
            found[name].append(time.perf_counter() - started)
    return {name: statistics.median(times) for name, times in found.items()}


# --- write ---
def bench_write(context: Context, folder: Path, mib: int, rounds: int) -> Figures:
    """Return the MiB/s of each contender, and mpidl's speedups."""
    values = np.random.default_rng(0).normal(size=mib * MIB // 4).astype(np.float32)
    meta = ckpt.Meta(ckpt.VERSION, 1, 0, 1, {}, {}, {}, {}, None)

    def save() -> None:
        ckpt.save(folder / "mpidl", meta, {"parameters": values}, context, keep=1, best=False)

    def dd() -> None:
        if context.is_root:
            out = f"of={folder}/dd"
            command = ["dd", "if=/dev/zero", out, "bs=16M", f"count={mib // 16}", "conv=fsync"]
            subprocess.run(command, check=True, capture_output=True)

    contenders: dict[str, Callable[[], object]] = {"dd": dd, "mpidl": save}
    try:
        import torch
    except ImportError:
        pass
    else:
        tensor = torch.from_numpy(values)

        def torch_save() -> None:
            if context.is_root:
                with open(folder / "torch", "wb") as file:
                    torch.save({"parameters": tensor}, file)
                    file.flush()
                    os.fsync(file.fileno())

        contenders["torch.save"] = torch_save
    return compare_rates(mib, median_seconds(context, rounds, contenders))


def bench_read(context: Context, folder: Path, mib: int, rounds: int) -> Figures:
    """Read the files of `bench_write` into memory."""
    import torch

    if not (folder / "torch").exists():
        bench_write(context, folder, mib, 1)
    path = ckpt.list_checkpoints(folder / "mpidl")[0]
    load = partial(torch.load, folder / "torch", weights_only=True)
    contenders: dict[str, Callable[[], object]] = {
        "mpidl": lambda: context.is_root and ckpt.read_checkpoint(path),
        "torch.load": lambda: context.is_root and load(),
        "torch.load with mmap": lambda: context.is_root and load(mmap=True)["parameters"].clone(),
    }
    median_seconds(context, 1, contenders)  # fills the page cache
    return compare_rates(mib, median_seconds(context, rounds, contenders))


def compare_rates(mib: int, found: dict[str, float]) -> Figures:
    """Return the MiB/s and mpidl's speedups, given each contender's seconds."""
    speeds: Figures = {f"{name} MiB/s": mib / seconds for name, seconds in found.items()}
    peers = [name for name in found if name != "mpidl"]
    return speeds | {f"speedup over {name}": found[name] / found["mpidl"] for name in peers}


# --- a training run ---
class Clock(Observer):
    """Times steps: from the first one after a checkpoint could be due."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def step_finished(self, record: StepRecord) -> None:
        """Note the time."""
        self.times.append(time.perf_counter())


def make_data(context: Context, folder: Path) -> None:
    rng = np.random.default_rng(0)
    image = rng.integers(0, 255, (4096, 28, 28), np.uint8)
    label = rng.integers(0, 10, 4096)
    source = Source(4096, lambda low, high: {"image": image[low:high], "label": label[low:high]})
    write_dataset(source, folder / "data", WriteOptions(context.size), context, lambda count: None)


def make_trainer(
    context: Context, folder: Path, hidden: list[int], observers: list[Observer], **tree: Any
) -> Trainer:
    whole: dict[str, Any] = {
        # epochs end with a checkpoint too: one is longer than the run
        "data": {"train": f"{folder}/data", "epoch_samples": 256 * 1000},
        "model": {"name": "mlp", "hidden": hidden},
        "optim": {"name": "sgd", "momentum": 0.9, "lr": 0.001},
        "train": {"epochs": 1000, "global_batch": 256, "output": f"{folder}/run"},
    }
    for name, section in tree.items():
        whole[name] = whole.get(name, {}) | section
    return Trainer(build_config(whole, "benchmark"), context, observers=observers)


def bench_steps(context: Context, folder: Path, rounds: int) -> Figures:
    """Milliseconds of a step: the mean over three intervals between checkpoints."""
    kinds = {
        "without": {},
        "async": {"every_steps": EVERY},
        "sync": {"every_steps": EVERY, "mode": "sync"},
    }
    found: dict[str, list[float]] = {name: [] for name in kinds}
    for _ in range(rounds):
        for name, checkpoint in kinds.items():
            clock = Clock()
            trainer = make_trainer(
                context,
                folder,
                [1024, 1024],
                [clock],
                train={"max_steps": 3 * EVERY + EVERY // 2},
                checkpoint=checkpoint,
            )
            trainer.prepare(overwrite=True)
            trainer.run()
            trainer.close()
            first = EVERY // 2
            found[name].append((clock.times[-1] - clock.times[first]) / (3 * EVERY - 1))
    steps = {name: 1000 * statistics.median(times) for name, times in found.items()}
    figures: Figures = {f"{name}, ms": value for name, value in steps.items()}
    for name in ("async", "sync"):
        figures[f"{name} costs %"] = 100 * (steps[name] / steps["without"] - 1)
    return figures


# --- memory ---
def peak_over(work: Callable[[], object]) -> float:
    """MiB of resident memory that this process needs more than before, at the peak of `work`."""
    Path("/proc/self/clear_refs").write_text("5")  # forget the peak so far
    before = read_status("VmRSS")
    work()
    return read_status("VmHWM") - before


def read_status(name: str) -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name)) / 1024


def bench_memory(context: Context, folder: Path) -> Figures:
    """MiB of the rank that needs most."""
    trainer = make_trainer(
        context, folder, [4096, 4096, 4096], [], sync={"strategy": "zero", "stage": 3}
    )
    trainer.prepare(overwrite=True)
    state = trainer.saver.state()
    figures: Figures = {
        "part, MiB": 2 * trainer.parts.strategy.shard.values.nbytes / MIB,
        "saving, MiB": peak_over(
            lambda: trainer.saver.save(trainer.position, trainer.parts.steps, state)
        ),
    }
    trainer.saver.files.finish()
    figures["loading, MiB"] = peak_over(trainer.saver.restore)
    trainer.close()
    every = context.allgather_object(figures, dict[str, float])
    return {name: max(one[name] for one in every) for name in figures}


def main() -> None:
    """Run the benchmarks that are asked for."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("kinds", nargs="*", default=["write", "steps", "memory"])
    parser.add_argument("--folder", help="on the disk to measure")
    parser.add_argument("--mib", type=int, default=512, help="size of the checkpoint written")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    context = init()
    folder = Path(
        context.on_root(lambda: tempfile.mkdtemp(dir=args.folder), "making a folder", str)
    )
    make_data(context, folder)
    run = {
        "write": lambda: bench_write(context, folder, args.mib, args.rounds),
        "read": lambda: bench_read(context, folder, args.mib, args.rounds),
        "steps": lambda: bench_steps(context, folder, args.rounds),
        "memory": lambda: bench_memory(context, folder),
    }
    figures = {kind: run[kind]() for kind in args.kinds}
    if context.is_root:
        rows = [
            {"measurement": f"{kind}: {name}", "value": value}
            for kind, found in figures.items()
            for name, value in found.items()
        ]
        print(markdown_table(rows))
    context.barrier()
    if context.is_root:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
