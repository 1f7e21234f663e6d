"""All-reduce and training steps between hosts with limited links, beside gloo and DDP.

    scripts/bench/collectives/between_nodes.sh link

The parts are "link" (all-reduce beside a TCP stream), "latency" (`auto` beside each algorithm, on
links with a delay) and "steps". All contenders run in the same processes and take turns. Times are
medians on the slowest rank.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as c10d
from contenders import make_contenders
from torch import nn

import mpidl.torch
from mpidl.adapter.module import TorchModule
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.dispatch import choose
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.comm import objects
from mpidl.comm.context import Context, init
from mpidl.nn import Dense, Model, MSELoss
from mpidl.nn.layer import ShapePreserving
from mpidl.optim import SGD
from mpidl.report.performance.measure import Call, usable_algorithms
from mpidl.report.table import markdown_table
from mpidl.sync import AllReduce, RunInfo
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep

Row = dict[str, object]
FEATURES, SAMPLES = 16, 8  # of a rank's batch
DEFAULT_MICRO_BATCHES = 4


def take_turns(calls: dict[str, Call], group: Group, rounds: int, repeats: int) -> dict[str, float]:
    """Return the median seconds of each call, from `rounds` turns of `repeats` calls each."""
    times: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(rounds):
        for name, call in calls.items():
            group.comm.Barrier()
            began = time.perf_counter()
            for _ in range(repeats):
                call()
            times[name].append(objects.largest(group.comm, time.perf_counter() - began) / repeats)
    return {name: statistics.median(seconds) for name, seconds in times.items()}


def connect_stream(group: Group) -> Callable[[int], None]:
    """Return a function that sends bytes to the next host while as many arrive from the previous.

    Its argument is the size of an all-reduce, which sends as many bytes.
    """
    with socket.create_server(("", 0)) as server:
        addresses = group.comm.allgather((socket.gethostname(), server.getsockname()[1]))
        right = socket.create_connection(addresses[(group.rank + 1) % group.size])
        left, _ = server.accept()
    right.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def stream(nbytes: int) -> None:
        outgoing, incoming = np.zeros((2, all_reduce_bytes(nbytes, group.size)), np.uint8)
        sender = threading.Thread(target=right.sendall, args=(outgoing,))
        sender.start()
        left.recv_into(incoming, 0, socket.MSG_WAITALL)
        sender.join()

    return stream


def link(args: argparse.Namespace, context: Context, group: Group, gloo: Any) -> Iterator[Row]:
    """Compare all-reduces with a two-way TCP stream of the same bytes."""
    stream = connect_stream(group)
    contenders = make_contenders(group, ("auto", "ring", "native"))
    for mib in args.mib:
        buffer = np.zeros(mib << 18, np.float32)
        calls = {"stream": partial(stream, buffer.nbytes)}
        calls |= {name: make(buffer) for name, make in contenders.items()}
        calls["gloo"] = partial(c10d.all_reduce, torch.from_numpy(buffer), group=gloo)
        times = take_turns(calls, group, args.rounds, max(1, 4 // mib))
        mbit = 8e-6 * all_reduce_bytes(buffer.nbytes, group.size) / times["stream"]
        row: Row = {"hosts": group.size, "MiB": mib, "stream, Mbit/s": mbit}
        yield row | {name: times["stream"] / times[name] for name in (*contenders, "gloo")}


def latency(args: argparse.Namespace, context: Context, group: Group, gloo: Any) -> Iterator[Row]:
    """Compare `auto` with the fastest algorithm."""
    for nbytes in (4, 4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20):
        buffer = np.zeros(nbytes // 4, np.float32)
        calls: dict[str, Call] = {
            name: partial(all_reduce, buffer, comm=group, algorithm=name)
            for name in ("auto", *usable_algorithms(group))
        }
        times = take_turns(calls, group, args.rounds, min(max((512 << 10) // nbytes, 1), 20))
        auto, best = times.pop("auto"), min(times, key=times.__getitem__)
        chosen = choose(nbytes, group.nodes, shared=group.shares, tcp=group.piece > 0)
        row: Row = {"hosts": group.size, "bytes": nbytes, "auto, ms": 1e3 * auto, "uses": chosen}
        yield row | {"fastest": best, "auto / fastest": auto / times[best]}


class Network(nn.Module):
    """A perceptron whose backward pass sleeps before each block, as a host waits for a GPU.

    Args:
        pause: Seconds per block and sample.
        declared: "in order", "in reverse", or "irregularly": the input layer last, after an unused
            layer.
    """

    def __init__(self, width: int, depth: int, pause: float, declared: str = "in order") -> None:
        super().__init__()
        sizes = [FEATURES, *[width] * (depth + 1), FEATURES]
        self.used = tuple(map(nn.Linear, sizes[:-1], sizes[1:]))
        irregular = (*self.used[1:], nn.Linear(4, 4), self.used[0])
        orders = {"in order": self.used, "in reverse": self.used[::-1], "irregularly": irregular}
        self.layers, self.pause = nn.ModuleList(orders[declared]), pause

    def forward(self, x: Any) -> Any:
        x = self.used[0](x)
        for block in self.used[1:-1]:
            x = block(x).relu()
            if x.requires_grad:
                x.register_hook(lambda gradient: time.sleep(self.pause * len(gradient)))
        return self.used[-1](x)


class Pause(ShapePreserving):
    """The sleep of `Network`, as a layer of a built-in model."""

    kind = "pause"

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds

    def forward(self, x: Any, *, train: bool) -> Any:
        def backward(dy: Any) -> Any:
            time.sleep(self.seconds * len(dy))
            return dy

        return x, backward


def run_step(layers: list[Any], context: Context, passes: int = 1) -> Call:
    """Return the step of `mpidl train` with the default [sync] settings."""
    model = Model(layers, (FEATURES,), NumpyOps())
    run = RunInfo(context.size, micro_batches=passes * context.size)
    strategy = AllReduce(model.parameters, context, None, run)
    strategy.start()
    optimizer = SGD(strategy.shard, model.ops, momentum=0.9)
    step = TrainingStep(
        model, MSELoss(model.ops), strategy, optimizer, context, StepOptions(passes)
    )
    parts = np.random.default_rng(context.rank).random((passes, SAMPLES // passes, FEATURES), "f4")
    batch = StepBatch([(part, part) for part in parts], SAMPLES, SAMPLES * context.size)
    return lambda: step.run(iter([batch]), 0.01)  # type: ignore[return-value]


def loop_step(module: Any, **ddp: Any) -> Call:
    """Return the step of a PyTorch loop: under DDP with these options, else `use_all_ranks`."""
    optimizer, x = torch.optim.SGD(module.parameters(), 0.01, 0.9), torch.rand(SAMPLES, FEATURES)
    if ddp:
        module = nn.parallel.DistributedDataParallel(module, **ddp)
    else:
        mpidl.torch.use_all_ranks(module, optimizer, torch.utils.data.DataLoader(x, SAMPLES))

    def step() -> None:
        optimizer.zero_grad()
        nn.functional.mse_loss(module(x), x).backward()
        optimizer.step()

    return step


def steps(args: argparse.Namespace, context: Context, group: Group, gloo: Any) -> Iterator[Row]:
    """Compare steps whose backward pass takes as long as a TCP stream of their gradients."""
    width, depth = args.width, args.depth
    nbytes = sum(4 * tensor.numel() for tensor in Network(width, depth, 0).parameters())
    stream = partial(connect_stream(group), nbytes)
    wire = min(take_turns({"stream": stream}, group, 1, 1)["stream"] for _ in range(5))
    pause = wire / depth / SAMPLES
    network = partial(Network, width, depth, pause)
    blocks = [layer for _ in range(depth) for layer in (Dense(width), Pause(pause))]
    passes = 1 if DEFAULT_MICRO_BATCHES % group.size else DEFAULT_MICRO_BATCHES // group.size
    calls = {
        f"DDP, gloo, {mb} MB": loop_step(network(), process_group=gloo, bucket_cap_mb=mb)
        for mb in (1, 4)
    }
    calls |= {
        "DDP, gloo, default": loop_step(network(), process_group=gloo),
        'DDP, "mpidl", 1 MB': loop_step(network(), bucket_cap_mb=1),
        'DDP, "mpidl", default': loop_step(network(), process_group=None),
        "built-in model": run_step([Dense(width), *blocks, Dense(FEATURES)], context),
        "module, default micro-batches": run_step([TorchModule(network)], context, passes),
    }
    for declared in ("in order", "in reverse", "irregularly"):
        calls[f"module, {declared}"] = run_step([TorchModule(partial(network, declared))], context)
        calls[f"`use_all_ranks`, {declared}"] = loop_step(network(declared))
    take_turns(calls, group, 1, 2)  # DDP and mpidl both learn the order of the gradients
    times = take_turns(calls, group, args.rounds, 1)
    best = min(seconds for name, seconds in times.items() if "gloo" in name)
    for name, seconds in times.items():
        row: Row = {"hosts": group.size, "step": name, "ms": 1e3 * seconds}
        yield row | {"speedup over the best DDP": best / seconds, "link busy": wire / seconds}


def main() -> None:
    parts = {part.__name__: part for part in (link, latency, steps)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mib", type=int, nargs="+", default=[1, 4, 16, 64], help="for link")
    parser.add_argument("--width", type=int, default=512, help="of the blocks, for steps")
    parser.add_argument("--depth", type=int, default=8, help="number of blocks, for steps")
    args = parser.parse_args()
    mpidl.torch.init_process_group()
    context = init()
    group, gloo = Group(context.comm, name="bench"), c10d.new_group(backend="gloo")
    rows = list(parts[args.part](args, context, group, gloo))
    if context.is_root:
        print(markdown_table(rows))
    c10d.destroy_process_group()


if __name__ == "__main__":
    main()
