"""Compare the host time of a module's GPU step with that of DDP, on tiny CPU tensors.

python scripts/bench/overhead/host_step.py
"""

from __future__ import annotations

import os
import tempfile
from contextlib import chdir
from functools import partial
from unittest.mock import patch

import numpy as np
import torch
from tiny import Net
from turns import compare

import mpidl
from mpidl.report.table import markdown_table

BATCH = 16
STEPS = 100
STARTS: list[float] = []
X = torch.randn(STEPS * BATCH, 8)
Y = torch.randint(8, (STEPS * BATCH,))


def median_step() -> float:
    return float(np.median(np.diff(STARTS[-STEPS // 2 :])))


def time_ddp(depth: int) -> float:
    model = torch.nn.parallel.DistributedDataParallel(Net(8, depth), gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for inputs, labels in zip(X.split(BATCH), Y.split(BATCH), strict=True):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    return median_step()


def time_mpidl(depth: int) -> float:
    with patch("mpidl.backend.tensors.ops.has_fused_optimizer", lambda *_: True):  # as on a GPU
        mpidl.fit(
            X,
            Y,
            model=Net(8, depth),
            epochs=1,
            batch_size=BATCH,
            validation=None,
            test=None,
            verbose=False,
            optim={"name": "adamw"},
            train={"micro_batches": 1},
        )
    return median_step()


def measure(depth: int) -> dict[str, object]:
    cells = compare({"DDP": partial(time_ddp, depth), "mpidl": partial(time_mpidl, depth)}, "ms", 3)
    return {"layers": depth, **cells}


if __name__ == "__main__":
    os.environ["MPIDL_BACKEND"] = "torch-cpu"
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    mpidl.init()
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=0, world_size=1)
        print(markdown_table([measure(3), measure(75)]))
        torch.distributed.destroy_process_group()
