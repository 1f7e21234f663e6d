"""Compare the "mpidl" backend of torch.distributed with gloo: collectives and an FSDP2 step.

    mpirun --bind-to none -n 2 python scripts/bench/collectives/torch_backend.py

Both backends run in the same processes and take turns. Times are medians on the slowest rank.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as c10d

import mpidl.torch
from mpidl.collectives import get_group
from mpidl.comm.context import init
from mpidl.observe.table import markdown_table
from mpidl.performance.measure import time_interleaved

SIZES = [4 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20, 16 << 20, 64 << 20]  # bytes
# PyTorch 2.13 renamed these two functions.
ALL_GATHER = getattr(c10d, "all_gather_single", c10d.all_gather_into_tensor)
REDUCE_SCATTER = getattr(c10d, "reduce_scatter_single", c10d.reduce_scatter_tensor)


def collective(name: str, nbytes: int, group: Any) -> Callable[[], Any]:
    """Return a call of a collective whose larger tensor has `nbytes` bytes of float32."""
    block = torch.zeros(nbytes // 4 // group.size())
    whole = torch.zeros(len(block) * group.size())
    calls = {
        "all-reduce": partial(c10d.all_reduce, whole),
        "all-gather": partial(ALL_GATHER, whole, block),
        "reduce-scatter": partial(REDUCE_SCATTER, block, whole),
    }
    return partial(calls[name], group=group)


def fsdp_step(group: Any) -> Callable[[], None]:
    """Return a training step of a sharded transformer with 3.2 million parameters."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    mesh = DeviceMesh.from_group(group, "cpu")
    layers = [torch.nn.TransformerEncoderLayer(256, 4, 1024, batch_first=True) for _ in range(4)]
    model = torch.nn.Sequential(*layers)
    for module in (*layers, model):
        fully_shard(module, mesh=mesh)
    optimizer, batch = torch.optim.AdamW(model.parameters()), torch.randn(4, 32, 256)

    def step() -> None:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each comparison")
    args = parser.parse_args()
    mpidl.torch.init_process_group()
    groups = {"mpidl": c10d.group.WORLD, "gloo": c10d.new_group(backend="gloo")}

    def compare(name: str, size: str, prepare: Callable[[Any], Any], seconds: float) -> Any:
        calls = {backend: prepare(group) for backend, group in groups.items()}
        times = time_interleaved(calls, get_group(init().comm), seconds=seconds, min_rounds=7)
        row = {f"{backend}, us": 1e6 * time for backend, time in times.items()}
        return {"operation": name, "KiB": size} | row | {"speedup": times["gloo"] / times["mpidl"]}

    rows = [
        compare(name, str(nbytes >> 10), partial(collective, name, nbytes), args.seconds)
        for name in ("all-reduce", "all-gather", "reduce-scatter")
        for nbytes in SIZES
    ]
    rows.append(compare("FSDP2 step", "", fsdp_step, 5 * args.seconds))
    if c10d.get_rank() == 0:
        print(markdown_table(rows))
    c10d.destroy_process_group()


if __name__ == "__main__":
    main()
