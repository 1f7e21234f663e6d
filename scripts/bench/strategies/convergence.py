"""Final loss, bytes sent and time to a fixed loss of each strategy and compressor.

convergence.sh runs the parts of this program on 8 ranks, and each part adds to FOLDER:

    learn FOLDER GROUP      train the task of language.py with each method of a group
    time FOLDER CONDITION   time the steps of every method; a pass waits for 50 ms, as for a GPU
    table FOLDER            print the table

The time to the target is the number of steps at which the training loss reaches it, times the
measured time of a step. Steps of a warmup take as long as those of the exact all-reduce.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import language
import numpy as np
from language import BATCH, DEVICE, LOSSY, STEPS, Outcome

import mpidl
from mpidl.config import SyncConfig
from mpidl.config.sync import count_warmup_steps
from mpidl.options import Place
from mpidl.report.table import markdown_table

TARGET = 2.3  # training loss
WINDOW = 50  # steps over which the training loss is averaged
PASS = 0.05  # seconds, for an even share of the batch
SLOWDOWN = 4  # of the straggler, rank 1
TIMED_STEPS = 32
TIMED_PASSES = 24  # the last ones of each rank; a multiple of the period of local SGD
CONDITIONS = ("slow", "fast", "straggler")
ASYNCHRONOUS = ("async_gossip", "hogwild", "parameter_server", "one_sided_server")
SKIPPING = ("async_gossip", "hogwild")  # skip averages on a slow link, and then learn differently


@dataclass(frozen=True)
class Method:
    """A row of the table.

    Attributes:
        group: "synchronous", "asynchronous" or "peers"; "" if `learns_like` has the losses.
        peer: The method of torch_peers.py, which takes its warmup from `sync`.
        exact: The method that takes the steps of the warmup.
    """

    group: str
    sync: dict[str, Any] = field(default_factory=dict)
    peer: str = ""
    exact: str = "allreduce"
    learns_like: str = ""

    @property
    def warmup(self) -> int:
        return count_warmup_steps(SyncConfig.read(self.sync, Place()), STEPS, STEPS)


RECIPES = {name: sync | {"recipe": True} for name, sync in LOSSY.items()}
SHARES = "allreduce, train.shares"
METHODS = {
    "allreduce": Method("synchronous"),
    SHARES: Method("", learns_like="allreduce"),
    **{name: Method("synchronous", {"compression": name}) for name in ("bf16", "int8")},
    **{name: Method("synchronous", sync) for name, sync in RECIPES.items()},
    **{name: Method("asynchronous", {"strategy": name}) for name in ASYNCHRONOUS},
    "hogwild": Method("asynchronous", {"strategy": "hogwild", "average_every": 1}),
    "PyTorch DDP": Method("peers", {}, "ddp", "PyTorch DDP"),
    "PyTorch PowerSGD": Method("peers", RECIPES["powersgd"], "powersgd", "PyTorch DDP"),
    "PyTorch post-local SGD": Method("peers", RECIPES["local_sgd"], "local_sgd", "PyTorch DDP"),
}
PLAIN = {f"{name}, no recipe": Method("synchronous", sync) for name, sync in LOSSY.items()}


def save(path: Path, name: str, result: Any) -> None:
    if mpidl.init().is_root:
        results = json.loads(path.read_text()) if path.exists() else {}
        path.write_text(json.dumps(results | {name: result}))


def train(method: Method, seed: int, warmup: int, steps: int, **settings: Any) -> Outcome:
    if method.peer:
        import torch_peers

        return torch_peers.train(method.peer, seed, warmup, steps)
    sync = method.sync if warmup == method.warmup else method.sync | {"warmup_steps": warmup}
    return language.train(sync, seed, steps, **settings)


def learn(name: str, method: Method, seed: int) -> dict[str, Any]:
    """Return the final loss, rank 0's traffic, and the mean training loss of each window."""
    world = mpidl.init()
    if method.group == "asynchronous":  # busy cores would delay the background transfers
        DEVICE.seconds_per_sample = PASS * world.size / BATCH
    outcome = train(method, seed, method.warmup, STEPS)
    windows = STEPS // WINDOW
    # Asynchronous workers take different numbers of steps, and a server takes none.
    everyone = world.allgather_object(outcome.losses, list[float])
    curves = [np.array_split(losses, windows) for losses in everyone if len(losses) >= windows]
    curve = [float(np.concatenate(parts).mean()) for parts in zip(*curves, strict=True)]
    if world.is_root:
        print(f"{name}, seed {seed}: {outcome.final_loss:.3f}", file=sys.stderr, flush=True)
    return {"loss": outcome.final_loss, "bytes": outcome.sent_bytes, "curve": curve}


def time_step(name: str, condition: str) -> float:
    """Return the seconds in which the ranks process one global batch, after the warmup."""
    world = mpidl.init()
    speeds = [1.0] * world.size
    if condition == "straggler":
        speeds[1] /= SLOWDOWN
    DEVICE.seconds_per_sample = PASS * world.size / BATCH / speeds[world.rank]
    shares = {"shares": speeds} if name == SHARES else {}
    DEVICE.starts.clear()
    train(METHODS[name], 0, 0, TIMED_STEPS, **shares)
    starts = DEVICE.starts[-TIMED_PASSES - 1 :]
    rate = (len(starts) - 1) / (starts[-1] - starts[0]) if len(starts) > 1 else 0.0
    rates = world.allgather_object(rate, float)
    workers = world.size - name.endswith("server")
    return workers / sum(rates[:workers])


def count_steps_to_target(runs: list[dict[str, Any]]) -> float:
    """Return the step at which the mean training loss of the runs reaches the target, or inf."""
    curve = np.minimum.accumulate(np.mean([run["curve"] for run in runs], axis=0))
    middles = (np.arange(len(curve)) + 0.5) * WINDOW
    return float(np.interp(-TARGET, -curve, middles, right=np.inf))


def describe(name: str, learned: dict[str, Any], times: dict[str, Any]) -> dict[str, str]:
    method = METHODS[name]
    runs = learned[method.learns_like or name]
    losses = [run["loss"] for run in runs]
    plain = [run["loss"] for run in learned.get(f"{name}, no recipe", ())]
    steps = count_steps_to_target(runs)
    sent = statistics.mean(run["bytes"] for run in runs) / learned["allreduce"][0]["bytes"]
    row = {
        "method": name,
        "loss": f"{statistics.mean(losses):.2f} ({min(losses):.2f} to {max(losses):.2f})",
        "without recipe": f"{statistics.mean(plain):.2f}" if plain else "",
        "bytes": f"{sent:.2f}",
        "steps": f"{steps:,.0f}" if np.isfinite(steps) else "never",
    }
    for condition, seconds in times.items():
        warmup = method.warmup * seconds[method.exact]
        total = warmup + (steps - method.warmup) * seconds[name]
        row[condition] = f"{total:.0f} s" if np.isfinite(total) else "never"
    if name in SKIPPING:
        row["slow"] = ""
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=["learn", "time", "table"])
    parser.add_argument("folder", type=Path)
    parser.add_argument("selection", nargs="?", help="the group or the condition")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    args = parser.parse_args()
    if args.part == "learn":
        for name, method in (METHODS | PLAIN).items():
            if args.selection in (method.group, name):
                runs = [learn(name, method, seed) for seed in args.seeds]
                save(args.folder / "learned.json", name, runs)
    elif args.part == "time":
        for name in METHODS:
            save(args.folder / f"{args.selection}.json", name, time_step(name, args.selection))
    else:
        learned = json.loads((args.folder / "learned.json").read_text())
        times = {key: json.loads((args.folder / f"{key}.json").read_text()) for key in CONDITIONS}
        print(markdown_table([describe(name, learned, times) for name in METHODS]))


if __name__ == "__main__":
    main()
