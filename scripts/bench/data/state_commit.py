"""The stall of a periodic commit of `State`, beside `torch.distributed.checkpoint`.

    mpirun -n 2 python scripts/bench/data/state_commit.py [--layers 24] [--rounds 3]

The state is a replicated model with Adam's moments. The contenders alternate, and each write ends
before the next begins. The first round is a warm-up. The last line has the memory of a restore.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

import mpidl
from mpidl.torch import State


def resident_bytes(key: str) -> int:
    return int(Path("/proc/self/status").read_text().partition(f"{key}:")[2].split()[0]) << 10


def time_save(start: Callable[[], Any], finish: Callable[[Any], object]) -> list[float]:
    """Return the slowest rank's seconds until training continues, and until the file is durable."""
    dist.barrier()
    began = time.perf_counter()
    pending = start()
    stall = time.perf_counter() - began
    finish(pending)
    seconds = torch.tensor([stall, time.perf_counter() - began])
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    return list(seconds.tolist())


def compare(folder: Path, layers: int, rounds: int) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(2048, 2048) for _ in range(layers)))
    adam = torch.optim.Adam(model.parameters(), fused=True)
    for parameter in model.parameters():
        parameter.grad = torch.rand_like(parameter)
    size = 3 * sum(parameter.nbytes for parameter in model.parameters())
    state = State(folder / "state", keep=1, model=model, adam=adam)
    steps = state.loop(range(rounds + 2), every_steps=1)
    next(steps)
    cached = DefaultStager(StagingOptions(False, False, False, False))  # the options need a GPU

    def save_async(**options: Any) -> Any:
        return dcp.async_save({"model": model.state_dict(), "adam": adam.state_dict()}, **options)

    contenders: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {
        "`State.loop`": (lambda: next(steps), lambda _: state._writer.wait()),
        "`async_save`": (lambda: save_async(checkpoint_id=folder / "peer"), lambda f: f.result()),
        "`async_save`, keeping a full copy on each rank": (
            lambda: save_async(checkpoint_id=folder / "peer", async_stager=cached),
            lambda future: future.result(),
        ),
    }
    times = defaultdict(list)
    for _ in range(rounds + 1):
        adam.step()
        for name, functions in contenders.items():
            times[name].append(time_save(*functions))
    state._writer._memory = None  # the system may reclaim it, which would lower the result
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = resident_bytes("VmRSS")
    state.restore()
    extra = resident_bytes("VmHWM") - before
    if dist.get_rank() == 0:
        print(f"| {size / 1e9:.1f} GB on {dist.get_world_size()} ranks | stall | durable after |")
        for name, samples in times.items():
            stall, total = map(statistics.median, zip(*samples[1:], strict=True))
            print(f"| {name} | {stall:.2f} s | {total:.1f} s |")
        print(f"State.restore needs {extra / size:.2f} times the state in extra memory")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, default=24, help="of 50 MB of state each")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    context = mpidl.init()
    folder = Path(context.on_root(tempfile.mkdtemp, "creating a folder", str))
    store = f"file://{folder}/store"
    dist.init_process_group("gloo", store, rank=context.rank, world_size=context.size)
    try:
        compare(folder, options.layers, options.rounds)
        dist.destroy_process_group()
        context.barrier()
    finally:
        if context.is_root:
            shutil.rmtree(folder)


if __name__ == "__main__":
    main()
