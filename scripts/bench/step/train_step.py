"""Whole training steps compared with PyTorch DDP (gloo).

    mpirun -n 2 python scripts/bench/step/train_step.py --model cnn --peer torch

The same batches, initial parameters and optimizer; rounds of both alternate in time; each round is
as slow as its slowest rank; medians over rounds. One thread a rank for both. A step is forward,
backward, gradient exchange and update. Peak memory is that of a process which takes a few steps of
one of them alone, so that neither carries the other's libraries.

DDP uses the fused optimizer, gradients that are views of its buckets, and malloc set to keep freed
memory. It is tried with and without channels_last and torch.compile, and the fastest counts.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import mpidl  # noqa: F401  (MPI before anything else)
from mpidl.backend import Ops, create_ops
from mpidl.comm.context import Context, init
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD
from mpidl.report.table import markdown_table
from mpidl.sync import AllReduce
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep

MOMENTUM = 0.9
SGEMM = 1024  # rows, columns and depth of the plain matmul
SGEMM_CALLS = 3  # in each round
CONTEXT, VOCABULARY = 128, 256
# input shape, classes, options, samples a rank, learning rate (low enough that rounding is not
# blown up within 50 steps)
MODELS: dict[str, tuple[tuple[int, ...], int, dict[str, Any], int, float]] = {
    "mlp": ((28, 28, 1), 10, {}, 64, 0.005),
    "cnn": ((28, 28, 1), 10, {}, 64, 0.005),
    "resnet18": ((32, 32, 3), 10, {"synchronized": False}, 8, 0.0002),
    "gpt": ((CONTEXT,), VOCABULARY, {"width": 256, "depth": 6, "heads": 8}, 8, 0.005),
}


def build(name: str, context: Context) -> Model:
    shape, classes, options, _, _ = MODELS[name]
    model = Model(
        build_layers(name, shape, classes, options),
        shape,
        create_ops(),
    )
    model.parameters.initialize(0)
    return model


Step = Callable[[Any, Any], float]


def our_stepper(context: Context, model: Model, lr: float) -> Step:
    """One training step of mpidl: takes inputs and labels, returns the loss over all ranks.

    As in `mpidl train` batches come into memory that every step reuses.
    """
    ops = model.ops
    space = ops.workspace()
    strategy = AllReduce(model.parameters, context)
    optimizer = SGD(model.parameters, ops, momentum=MOMENTUM)
    options = StepOptions(graphs="auto")
    training = TrainingStep(model, CrossEntropy(ops), strategy, optimizer, context, options)
    strategy.start()

    def step(x: Any, y: Any) -> float:
        held = [space.get(name, given.shape, given.dtype) for name, given in (("x", x), ("y", y))]
        for array, given in zip(held, (x, y), strict=True):
            array[...] = ops.to_device(given)
        batch = StepBatch.whole(held[0], held[1], context.size)
        sums = training.run(iter((batch,)), lr)
        return sums.loss / sums.count

    return step


def torch_stepper(context: Context, model: Model, lr: float, configuration: str = "eager") -> Step:
    """One training step of PyTorch DDP with gloo, from the same initial parameters."""
    import torch
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel
    from torch_models import twin

    torch.set_num_threads(1)
    if not dist.is_initialized():
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            address = f"tcp://127.0.0.1:{context.bcast_object(probe.getsockname()[1], int)}"
        dist.init_process_group(
            "gloo", init_method=address, rank=context.rank, world_size=context.size
        )
    is_last = "channels_last" in configuration
    module = twin(model).to(memory_format=torch.channels_last) if is_last else twin(model)
    network = DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(network.parameters(), lr, MOMENTUM, fused=True)
    if "compile" in configuration:
        # One graph: split at DDP's buckets, a ResNet exceeds the limit on recompilations.
        torch._dynamo.config.optimize_ddp = False
        torch._dynamo.config.recompile_limit = 64  # for each block in each memory format
        network = torch.compile(network, dynamic=False)
    criterion = torch.nn.CrossEntropyLoss()

    def step(x: Any, y: Any) -> float:
        inputs = torch.from_numpy(x.transpose(0, 3, 1, 2) if x.ndim == 4 else x)
        inputs = inputs if is_last else inputs.contiguous()
        optimizer.zero_grad()
        logits = network(inputs)
        loss = criterion(logits.reshape(-1, logits.shape[-1]), torch.from_numpy(y).reshape(-1))
        loss.backward()
        optimizer.step()
        return float(loss.detach())

    return step


def choose_configuration(context: Context, model: Model, batches: list[Any]) -> str:
    """Time DDP in each of its configurations, and return the fastest."""
    from mpidl.adapter.memory import keep_memory

    keep_memory()
    layouts = ("", ", channels_last") if len(model.input_shape) == 3 else ("",)
    names = [mode + layout for mode in ("eager", "compile") for layout in layouts]
    steps = {name: torch_stepper(context, model, 1e-5, name) for name in names}
    for step in steps.values():  # compiles
        step(*batches[0])
    times = measure_times(steps, batches, context, 2, 2)
    return min(names, key=lambda name: statistics.median(times[name]))


def make_batches(name: str, batch: int, rank: int) -> list[tuple[Any, Any]]:
    """Something to learn: tokens for the gpt, else a pattern for each class, under noise."""
    import numpy as np

    shape, classes, *_ = MODELS[name]
    rng, patterns = np.random.default_rng(rank), np.random.default_rng(99)
    if name == "gpt":
        return [make_text(rng, patterns.permutation(VOCABULARY), batch) for _ in range(8)]
    kinds = patterns.standard_normal((classes, *shape))
    batches: list[tuple[Any, Any]] = []
    for _ in range(8):
        y = rng.integers(0, classes, batch)
        x = 0.2 * kinds[y] + rng.standard_normal((batch, *shape))
        batches.append((x.astype(np.float32), y))
    return batches


def make_text(rng: Any, successor: Any, batch: int) -> tuple[Any, Any]:
    """Tokens that mostly follow from the one before them, and the same one token later."""
    import numpy as np

    text = np.empty((batch, CONTEXT + 1), np.int64)
    text[:, 0] = rng.integers(0, VOCABULARY, batch)
    for index in range(CONTEXT):
        surprise = rng.integers(0, VOCABULARY, batch)
        follows = rng.random(batch) < 0.7
        text[:, index + 1] = np.where(follows, successor[text[:, index]], surprise)
    return text[:, :-1].copy(), text[:, 1:].copy()


def plain_matmuls(ops: Ops) -> dict[str, Step]:
    """Return each contender's plain sgemm."""
    import torch

    a, b, c = torch.randn(3, SGEMM, SGEMM)
    peer = partial(torch.mm, a, b, out=c)
    ours = partial(ops.matmul, a.numpy(), b.numpy(), c.numpy())
    return {
        "mpidl sgemm": lambda *batch: [ours() for _ in range(SGEMM_CALLS)],
        "PyTorch sgemm": lambda *batch: [peer() for _ in range(SGEMM_CALLS)],
    }


def sgemm_rates(times: dict[str, float]) -> dict[str, float]:
    """Convert the milliseconds of `plain_matmuls` to table cells."""
    return {f"{key}, GFLOP/s": SGEMM_CALLS * 2e-6 * SGEMM**3 / ms for key, ms in times.items()}


def count_flops(model: Model, *, train: bool) -> float:
    """Return the nominal FLOPs for one sample, with the backward pass if `train`."""
    flops, shape, first = 0.0, model.input_shape, not model.takes_ids
    for layer in model.layers:
        own = layer.flops(shape)
        # the first layer needs no gradient of its input
        flops += own * (2 if first else 3) if train else own
        first = first and not own
        shape = layer.output_shape(shape)
    return flops


def peak_mib(name: str, contender: str, batch: int) -> float:
    """Peak resident memory of a process that takes three steps of one contender, alone."""
    clean = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith(("OMPI_COMM", "PMIX", "PRTE_LAUNCHED"))
    }
    command = [
        sys.executable,
        __file__,
        "--model",
        name,
        "--batch",
        str(batch),
        "--alone",
        contender,
    ]
    return float(
        subprocess.run(
            command, env=clean, check=True, capture_output=True, text=True
        ).stdout.split()[-1]
    )


def alone(name: str, contender: str, batch: int) -> None:
    begin = time.perf_counter()
    context = init()
    model = build(name, context)
    make, lr = our_stepper if contender == "ours" else torch_stepper, MODELS[name][4]
    step = make(context, model, lr)
    batches = make_batches(name, batch, 0)
    for number in range(3):
        step(*batches[number])
        if number == 0:
            print(f"first step after {time.perf_counter() - begin:.2f} s", file=sys.stderr)
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", choices=list(MODELS), default="cnn")
    parser.add_argument(
        "--batch", type=int, default=0, help="samples a rank (0: 64, and 8 for resnet18 and gpt)"
    )
    parser.add_argument("--peer", choices=["torch"], default="torch")
    parser.add_argument(
        "--seconds", type=float, default=12, help="how long to measure, at least five rounds"
    )
    parser.add_argument(
        "--quick", action="store_true", help="compare few losses, and measure no memory"
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--alone", choices=["ours", "peer"], help=argparse.SUPPRESS)
    return parser.parse_args()


def measure_gap(
    contenders: dict[str, Step], batches: list[Any], context: Context, steps: int
) -> float:
    """The largest relative difference of the losses over the first steps, which are the warm-up."""
    gaps = []
    for number in range(steps):
        losses = [step(*batches[number % 8]) for step in contenders.values()]
        theirs = context.comm.allreduce(losses[1]) / context.size
        gaps.append(abs(losses[0] - theirs) / abs(theirs))
    return max(gaps)


def measure_times(
    contenders: dict[str, Step], batches: list[Any], context: Context, seconds: float, steps: int
) -> dict[str, list[float]]:
    """Milliseconds of a step on the slowest rank, in rounds of `steps` steps of each contender."""
    times: dict[str, list[float]] = {name: [] for name in contenders}
    started = time.perf_counter()
    while (
        min(map(len, times.values())) < 5
        or context.bcast_object(time.perf_counter() - started, float) < seconds
    ):
        for name, step in contenders.items():
            context.barrier()
            begin = time.perf_counter()
            for number in range(steps):
                step(*batches[number % 8])
            taken = (time.perf_counter() - begin) / steps * 1e3
            times[name].append(max(context.allgather_object(taken, float)))
    return times


def measure_memory(args: argparse.Namespace, batch: int, context: Context) -> dict[str, float]:
    """Peak memory in MiB of each contender alone, on the rank that needs most."""
    found = dict.fromkeys(("ours", "peer"), 0.0)
    for contender in found if not args.quick else ():
        own = peak_mib(args.model, contender, batch)
        found[contender] = max(context.allgather_object(own, float))
    return found


def summarize(result: dict[str, Any]) -> dict[str, object]:
    """A row of the table: what is compared, and how it came out."""
    return {
        "model": result["model"],
        "samples per rank": result["batch"],
        "mpidl, ms": result["ours_ms"],
        "PyTorch DDP, ms": result["peer_ms"],
        "fastest DDP configuration": result["peer_configuration"],
        "speedup": result["ratio"],
        "fraction of sgemm": result["roofline_fraction"],
        **result["sgemm"],
        "peak MiB": result["peak_mib"],
        "PyTorch peak MiB": result["peer_peak_mib"],
        "loss gap": result["loss_gap"],
    }


def main() -> None:
    args = parse()
    batch = args.batch or MODELS[args.model][3]
    if args.alone:
        alone(args.model, args.alone, batch)
        return
    context = init()
    memory = measure_memory(args, batch, context)
    batches = make_batches(args.model, batch, context.rank)
    model, lr = build(args.model, context), MODELS[args.model][4]
    flops = batch * count_flops(model, train=True)
    configuration = "eager" if args.quick else choose_configuration(context, model, batches)
    peer = torch_stepper(context, model, lr, configuration)  # before ours changes the parameters
    contenders = {"ours": our_stepper(context, model, lr), "peer": peer}
    gap = measure_gap(contenders, batches, context, 4 if args.quick else 50)
    steps = 5 if args.model in ("mlp", "cnn") else 1
    times = measure_times(contenders, batches, context, args.seconds, steps)
    ours, theirs = statistics.median(times["ours"]), statistics.median(times["peer"])
    matmuls = plain_matmuls(model.ops)
    rounds = measure_times(matmuls, batches, context, args.seconds / 6, 1)
    rates = sgemm_rates({key: statistics.median(values) for key, values in rounds.items()})
    result = {
        "model": args.model,
        "ranks": context.size,
        "batch": batch,
        "backend": model.ops.describe(),
        "ours_ms": ours,
        "peer_ms": theirs,
        "peer_configuration": configuration,
        "ratio": theirs / ours,
        "rounds": len(times["ours"]),
        "roofline_fraction": 1e-6 * flops / ours / max(rates.values()),
        "sgemm": rates,
        "peak_mib": memory["ours"],
        "peer_peak_mib": memory["peer"],
        "loss_gap": gap,
    }
    if context.is_root:
        print(json.dumps(result) if args.json else markdown_table([summarize(result)]), flush=True)
    import torch.distributed as dist

    dist.destroy_process_group()


if __name__ == "__main__":
    main()
