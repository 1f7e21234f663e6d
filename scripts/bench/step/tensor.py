"""A GPT that ranks divide by its tensors, beside one rank and PyTorch's tensor parallelism (gloo).

    mpirun -n 2 python scripts/bench/step/tensor.py --width 1024

The same tokens and initial parameters; rounds of all contenders alternate in time; each round is as
slow as its slowest rank; medians over rounds. One thread a rank for all. "one rank" takes the whole
step alone, while the others wait.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

import mpidl  # noqa: F401  (MPI before anything else)
from mpidl.backend import create_ops
from mpidl.comm import mpi
from mpidl.comm.context import Context, init
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from mpidl.report.table import markdown_table
from mpidl.sync import AllReduce
from mpidl.train.step.divided import DividedStep
from mpidl.train.step.engine import StepBatch, TrainingStep

Step = Callable[[Any, Any], float]
LR = 0.001


def build(args: argparse.Namespace, context: Context, division: Division | None = None) -> Model:
    options = {"width": args.width, "depth": args.depth, "heads": args.width // 64}
    shape = (args.tokens,)
    layers: Any = build_layers("gpt", shape, args.vocabulary, options)
    part = None
    if division is not None:
        layers, part = division.divide(layers, shape)
    ops = create_ops()
    model = Model(layers, shape, ops, part=part)
    model.parameters.initialize(0)
    return model


def stepper(model: Model, context: Context, division: Division | None = None) -> Step:
    """A training step of ours: takes tokens and those that follow, returns the loss."""
    ranks = context if division is None else division.replicas
    if division is not None:
        division.connect(model)
    strategy = AllReduce(model.parameters, ranks)
    optimizer = SGD(model.parameters, model.ops)
    kind: Any = TrainingStep if division is None else DividedStep
    training = kind(model, CrossEntropy(model.ops), strategy, optimizer, division or context)
    strategy.start()

    def step(x: Any, y: Any) -> float:
        sums = training.run(iter((StepBatch.whole(x, y),)), LR)
        return float(sums.loss / sums.count)

    return step


def torch_stepper(whole: Model, context: Context) -> Step:
    """The same step in PyTorch, whose DTensor divides the linear layers."""
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor.parallel import (
        ColwiseParallel,
        RowwiseParallel,
        parallelize_module,
    )
    from torch_gpt import TorchGPT

    torch.set_num_threads(1)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = context.bcast_object(probe.getsockname()[1], int)
    dist.init_process_group(
        "gloo", init_method=f"tcp://127.0.0.1:{port}", rank=context.rank, world_size=context.size
    )
    network = TorchGPT(whole)
    mesh = init_device_mesh("cpu", (context.size,))
    for block in network.blocks:
        columns = dict.fromkeys(("q", "k", "v", "up"), ColwiseParallel())
        parallelize_module(
            block, mesh, columns | {"out": RowwiseParallel(), "down": RowwiseParallel()}
        )
    optimizer = torch.optim.SGD(network.parameters(), LR)
    criterion = torch.nn.CrossEntropyLoss()

    def step(x: Any, y: Any) -> float:
        optimizer.zero_grad()
        logits = network(torch.from_numpy(x))
        loss = criterion(logits.flatten(0, 1), torch.from_numpy(y).flatten())
        loss.backward()
        optimizer.step()
        return float(loss.detach())

    return step


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--depth", type=int, default=2)
    parser.add_argument("--tokens", type=int, default=128, help="of a sample")
    parser.add_argument("--batch", type=int, default=4)
    parser.add_argument("--vocabulary", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--no-peer", action="store_true", help="without PyTorch")
    parser.add_argument("--json", action="store_true")
    return parser.parse_args()


def main() -> None:
    args = parse()
    context = init()
    alone = replace(context, comm=mpi.load().COMM_SELF, rank=0, size=1)
    division = Division.of(ParallelConfig(tensor=context.size), context)
    whole = build(args, alone)
    steps = {} if args.no_peer else {"PyTorch DTensor": torch_stepper(whole, context)}
    steps["tensor parallel"] = stepper(build(args, context, division), context, division)
    steps["one rank"] = stepper(whole, alone) if context.is_root else lambda x, y: 0.0
    rng = np.random.default_rng(0)
    text = rng.integers(0, args.vocabulary, (args.batch, args.tokens + 1))
    x, y = text[:, :-1].copy(), text[:, 1:].copy()
    losses = {name: step(x, y) for name, step in steps.items()}
    times: dict[str, list[float]] = {name: [] for name in steps}
    for _ in range(args.rounds):
        for name, step in steps.items():
            context.barrier()
            begin = time.perf_counter()
            step(x, y)
            times[name].append(max(context.allgather_object(time.perf_counter() - begin, float)))
    if context.is_root:
        report(args, losses, times)


def report(
    args: argparse.Namespace, losses: dict[str, float], times: dict[str, list[float]]
) -> None:
    """Medians, and how much faster tensor parallelism is than the others."""
    ours, found = times["tensor parallel"], {}
    for name, seconds in times.items():
        ratio = statistics.median(seconds) / statistics.median(ours)
        found[name] = {
            "ms": 1e3 * statistics.median(seconds),
            "tokens/s": args.batch * args.tokens / statistics.median(seconds),
            "speedup of tensor parallel": ratio,
            "first loss": losses[name],
        }
    if args.json:
        print(json.dumps(found))
        return
    print(markdown_table([{"implementation": name} | row for name, row in found.items()]))


if __name__ == "__main__":
    main()
