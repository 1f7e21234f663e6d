"""Time `mpidl train` on the shards of a workload: python -m scripts.bench.gpu.train NAME

The times come from the run's metrics.jsonl. "init" is the whole run that `mpidl init` writes, with
its evaluations and checkpoints. The dense workloads have its settings, but no validation set.
"""

from __future__ import annotations

import argparse
import collections
import json
import subprocess
import sys
import time
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.data import ShardWriter
from scripts.bench.gpu.workloads import (
    RATE,
    ROUNDS,
    Workload,
    find_workload,
    report,
    wait_for_turn,
)

MPIDL = sys.executable, "-m", "mpidl"
RECIPE = {"lr": 0.01, "beta1": 0.98, "beta2": 0.99, "weight_decay": 2e-4, "warmup_steps": 200}


def write_shards(workload: Workload) -> None:
    """Write the samples into the folder "shards"."""
    x, y = workload.draw()
    fields = {"x": x, "y": y}
    if workload.model == "gpt":
        fields = {"tokens": np.concatenate([x, y[:, -1:]], axis=1).astype(np.int32)}
    with ShardWriter("shards") as writer:
        writer.append(**fields)


def write_settings(workload: Workload) -> None:
    """Write run.toml for one warmup round and the timed rounds."""
    steps = (ROUNDS + 1) * workload.steps
    sections: dict[str, dict[str, Any]] = {
        "data": {"train": "shards"},
        "model": {"name": workload.model, **workload.options},
        "task": dict(workload.task),
        "optim": {"name": "adamw", "lr": RATE, "schedule": "cosine"},
        "train": {"steps": steps, "validate_epochs": steps, "global_batch": workload.batch},
    }
    sections["train"] |= {"precision": workload.precision, "output": "runs/shards"}
    if workload.steps < 100:
        sections["train"]["log_every"] = workload.steps
    if workload.model == "gpt":
        sections["task"]["name"] = "language_model"
    if workload.is_dense:
        sections["data"]["normalize"] = "channel"
        sections["task"] = {"name": "regression", "linear_path": "auto"}
        sections["optim"] |= RECIPE
    lines = [f"{s}.{k} = {json.dumps(v)}" for s in sections for k, v in sections[s].items()]
    Path("run.toml").write_text("\n".join(lines))


def run_init(workload: Workload) -> None:
    """Shard the table, and let `mpidl init` write run.toml."""
    x, y = replace(workload, samples=workload.samples * 10 // 9).draw()
    np.savez("table.npz", x=x, y=y)
    subprocess.run([*MPIDL, "shard", "table.npz", "--split=0.9,0.1", "--out=shards"], check=True)
    subprocess.run([*MPIDL, "init", "shards"], check=True)


def read_step_seconds() -> list[float]:
    """Return the seconds per step in equal parts of the run, without the first part."""
    lines = Path("runs/shards/metrics.jsonl").read_text().splitlines()
    records = [record for record in map(json.loads, lines) if record["kind"] == "step"]
    marks = [records[(len(records) - 1) * part // (ROUNDS + 1)] for part in range(1, ROUNDS + 2)]
    return [(b["seconds"] - a["seconds"]) / (b["step"] - a["step"]) for a, b in pairwise(marks)]


def list_kernels(name: str, settings: list[str], steps: int) -> None:
    """Print the GPU time of each kernel per step, from PyTorch's profiler."""
    import torch

    import mpidl
    from mpidl.config import load_config

    config = load_config(Path("run.toml"), [*settings, f"train.max_steps={steps}"])
    trainer = mpidl.Trainer(config, observers=[])
    trainer.prepare(overwrite=True)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        trainer.run()
    trainer.close()
    times = collections.defaultdict(list)
    for event in profile.events():
        if event.device_type.name == "CUDA":
            times[event.name[:70]].append(event.device_time)
    times.pop("Memcpy DtoH (Device -> Pageable)", None)  # the final checkpoint
    in_steps = {kernel: each for kernel, each in times.items() if len(each) >= steps // 2}
    print(f"TEXT {name}: {sum(map(sum, in_steps.values())) / steps:,.1f} us of kernels per step")
    for kernel, each in sorted(in_steps.items(), key=lambda item: -sum(item[1]))[:24]:
        print(f"TEXT {sum(each) / steps:10,.1f} us {len(each) / steps:6.1f} x {kernel}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("--small", action="store_true")
    parser.add_argument("--kernels", action="store_true")
    parser.add_argument("--set", action="append", default=[], dest="settings")
    args = parser.parse_args()
    workload, settings = find_workload(args.name, small=args.small), args.settings
    if args.name == "init":
        run_init(workload)
        settings += ["train.max_steps=8", "train.log_every=2"] if args.small else []
    else:
        write_shards(workload)
        write_settings(workload)
    command = [*MPIDL, "train", "run.toml", "--overwrite", *(f"--set={s}" for s in settings)]
    if not args.small:  # compiles and tests the kernels
        subprocess.run([*command, "--set=train.max_steps=1"], check=True)
    wait_for_turn()
    begun = time.perf_counter()
    subprocess.run(command, check=True)
    if args.name == "init":
        report("init-command", "mpidl", [time.perf_counter() - begun])
    report(args.name, "mpidl", read_step_seconds())
    if args.kernels:
        list_kernels(args.name, settings, min(workload.steps, 160))


if __name__ == "__main__":
    main()
