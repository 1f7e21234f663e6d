"""A step of a user's loop with the Horovod or PaddlePaddle API, beside one without communication.

    mpirun -n 2 python scripts/bench/collectives/loop_apis.py horovod|paddle

The contenders alternate in the same processes. Times are medians on the slowest rank.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial

from mpidl.collectives.group import get_complete_group
from mpidl.comm.context import init
from mpidl.report.performance.measure import time_interleaved
from mpidl.report.table import markdown_table

Steps = dict[str, Callable[[], None]]  # the first does not communicate
LAYERS = 4
WIDTH = 1024
BATCH = 256  # of a rank
LR = 1e-3
SECONDS = 10.0


def horovod_steps() -> Steps:
    import gloo
    import torch
    from torch import nn
    from torch.nn.parallel import DistributedDataParallel

    import mpidl.torch as hvd

    hvd.init()
    gloo.connect(get_complete_group(init().comm))
    x = torch.randn(BATCH, WIDTH)

    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(0)
        blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU()) for _ in range(LAYERS)]
        model = nn.Sequential(*blocks)
        return model, torch.optim.SGD(model.parameters(), LR, fused=True)

    def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), x).backward()
        optimizer.step()

    steps: Steps = {"PyTorch without communication": partial(step, *build())}
    model, optimizer = build()
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    steps["mpidl's Horovod API"] = partial(step, model, optimizer)
    model, optimizer = build()
    model = DistributedDataParallel(model, gradient_as_bucket_view=True)
    steps["PyTorch DDP over gloo"] = partial(step, model, optimizer)
    return steps


def paddle_steps() -> Steps:
    import paddle
    from paddle import nn

    from mpidl import fleet

    fleet.init(is_collective=True)
    x = paddle.randn([BATCH, WIDTH])

    def build() -> tuple[nn.Layer, paddle.optimizer.Optimizer]:
        blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU()) for _ in range(LAYERS)]
        model = nn.Sequential(*blocks)
        return model, paddle.optimizer.SGD(LR, model.parameters())

    def step(model: nn.Layer, optimizer: paddle.optimizer.Optimizer) -> None:
        nn.functional.mse_loss(model(x), x).backward()
        optimizer.step()
        optimizer.clear_grad()

    steps: Steps = {"Paddle without communication": partial(step, *build())}
    model, optimizer = build()
    model = fleet.distributed_model(model)
    steps["mpidl's PaddlePaddle API"] = partial(step, model, fleet.distributed_optimizer(optimizer))
    return steps


def main() -> None:
    apis = {"horovod": horovod_steps, "paddle": paddle_steps}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("api", choices=apis)
    steps = apis[parser.parse_args().api]()
    times = time_interleaved(steps, get_complete_group(init().comm), seconds=SECONDS)
    limit = times[next(iter(steps))]
    rows = [
        {"loop": name, "step, ms": 1e3 * seconds, "efficiency": f"{limit / seconds:.2f}"}
        for name, seconds in times.items()
    ]
    if init().is_root:
        print(markdown_table(rows))


if __name__ == "__main__":
    main()
