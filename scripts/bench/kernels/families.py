"""Training steps of ordinary PyTorch modules on mpidl's kernels, against PyTorch at its fastest.

    python scripts/bench/kernels/families.py [FAMILY]... [--threads 2] [--memory]

A step is the forward pass, the loss, the backward pass and an Adam update. PyTorch is tried with
and without channels_last and torch.compile, always with its fused optimizer and with malloc set to
keep freed memory. Its fastest configuration then alternates with mpidl, and times are medians.
"""

from __future__ import annotations

import argparse
import copy
import ctypes
import gc
import itertools
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from family_models import FAMILIES, Family
from torch._dynamo.exc import BackendCompilerFailed
from torch.nn import functional as F

import mpidl  # noqa: F401  (MPI before anything else)
from mpidl.adapter.memory import keep_memory
from mpidl.backend import create_ops
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model, MSELoss, from_torch
from mpidl.optim import Adam
from mpidl.report.table import markdown_table

sys.path.append(str(Path(__file__).parents[1] / "step"))

Step = Callable[[], Any]
LR = 1e-4
FORMATS = {4: torch.channels_last, 5: torch.channels_last_3d}


class Contest:
    """One model in mpidl and in PyTorch, with the same parameters and the same batch."""

    def __init__(self, family: Family, threads: int) -> None:
        from torch_models import twin

        torch.manual_seed(0)
        torch.set_num_threads(threads)
        self.family, self.ops = family, create_ops("numpy", threads=threads)
        self.module = twin(self.model) if isinstance(family.make, str) else family.make()
        rng = np.random.default_rng(0)
        self.x: Any = rng.standard_normal(family.batch, np.float32)
        for part in self.module.modules():
            if isinstance(part, torch.nn.Embedding):
                self.x = rng.integers(0, part.num_embeddings, family.batch)
                break
        with torch.no_grad():
            y = copy.deepcopy(self.module)(as_tensor(self.x, False))
        outputs = tuple(y.movedim(1, -1).shape if y.ndim in FORMATS else y.shape)
        self.y: Any = rng.standard_normal(outputs, np.float32)
        if family.classifies:
            self.y = rng.integers(0, outputs[-1], outputs[:-1])

    @cached_property
    def model(self) -> Model:
        """The module, converted to mpidl's layers, or the built-in model."""
        shape = self.family.batch[1:]
        if not isinstance(self.family.make, str):
            return from_torch(self.module, shape, self.ops, synchronized=False)
        model = Model(build_layers(self.family.make, shape, 1, {}), shape, self.ops)
        model.parameters.initialize(0)
        return model

    def configurations(self) -> list[str]:
        """List the ways to run the module in PyTorch."""
        layouts = ["", "channels_last"] if self.x.ndim in FORMATS else [""]
        recurrent = any(isinstance(part, torch.nn.RNNBase) for part in self.module.modules())
        modes = ["eager"] if recurrent else ["eager", "compile"]  # torch.compile skips RNNs
        return [", ".join(filter(None, pair)) for pair in itertools.product(modes, layouts)]

    def mpidl_step(self) -> Step:
        """Return a function that runs one step in mpidl and returns the loss."""
        model, ops = self.model, self.model.ops
        loss = CrossEntropy(ops) if self.family.classifies else MSELoss(ops)
        optimizer = Adam(model.parameters, ops)

        def step() -> float:
            outputs, backward = model.forward(self.x, train=True)
            result = loss(outputs, self.y, len(self.y))
            backward(result.gradient, None)
            optimizer.step(LR)
            return float(result.total / result.count)

        return step

    def torch_step(self, configuration: str) -> Step:
        """Return a function that runs one step in PyTorch and returns the loss."""
        module = copy.deepcopy(self.module)
        x, y = (as_tensor(array, "channels_last" in configuration) for array in (self.x, self.y))
        for weight in module.parameters() if "channels_last" in configuration else ():
            if weight.ndim == x.ndim:
                weight.data = weight.data.contiguous(memory_format=FORMATS[x.ndim])
        optimizer = torch.optim.Adam(module.parameters(), LR, fused=True)

        def compute_loss() -> torch.Tensor:
            if self.family.classifies:
                return F.cross_entropy(module(x).flatten(0, -2), y.flatten())
            return F.mse_loss(module(x), y)

        forward = (
            torch.compile(compute_loss, dynamic=False)
            if "compile" in configuration
            else compute_loss
        )

        def step() -> float:
            optimizer.zero_grad()
            loss = forward()
            loss.backward()
            optimizer.step()
            return loss.item()

        return step


def as_tensor(array: Any, channels_last: bool) -> torch.Tensor:
    tensor = torch.from_numpy(array)
    if tensor.ndim not in FORMATS:
        return tensor
    return tensor.movedim(-1, 1) if channels_last else tensor.movedim(-1, 1).contiguous()


def measure(steps: Mapping[str, Step], seconds: float, rounds: int) -> dict[str, float]:
    """Alternate the steps for at least `seconds` and `rounds`, and return their medians in ms."""
    times: dict[str, list[float]] = {name: [] for name in steps}
    end = time.perf_counter() + seconds
    while rounds > 0 or time.perf_counter() < end:
        rounds -= 1
        for name, step in steps.items():
            begin = time.perf_counter()
            step()
            times[name].append(1e3 * (time.perf_counter() - begin))
    return {name: statistics.median(values) for name, values in times.items()}


def choose_fastest(steps: Mapping[str, Step], expected: tuple[Any, Any], seconds: float) -> str:
    """Check the first two results of each PyTorch configuration, and return the fastest one."""
    working = {}
    for option, step in steps.items():
        try:
            results = step(), step()
        except BackendCompilerFailed:
            print(f"PyTorch fails in the configuration {option!r}", file=sys.stderr)
            continue
        np.testing.assert_allclose(results, expected, rtol=2e-3, atol=1e-4)
        working[option] = step
    trial = measure(working, seconds, 3)
    return min(trial, key=trial.__getitem__)


def compare(name: str, threads: int, seconds: float) -> dict[str, Any]:
    """Time one family, after checking that all contenders compute the same losses."""
    torch.compiler.reset()
    contest = Contest(FAMILIES[name], threads)
    ours = contest.mpidl_step()
    steps = {option: contest.torch_step(option) for option in contest.configurations()}
    best = choose_fastest(steps, (ours(), ours()), seconds / 4)
    times = measure({"mpidl": ours, best: steps[best]}, seconds, 7)
    return {
        "family": name,
        "mpidl, ms": times["mpidl"],
        "PyTorch, ms": times[best],
        "fastest PyTorch configuration": best,
        "speedup": times[best] / times["mpidl"],
    }


def print_step_memory(name: str, contender: str) -> None:
    """Print the peak resident memory, in MiB, of three steps after the first."""
    contest = Contest(FAMILIES[name], 1)
    step = contest.mpidl_step() if contender == "mpidl" else contest.torch_step(contender)
    del contest.module
    vars(contest).pop("model", None)  # the step refers to the model that it needs
    step()
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    for _ in range(3):
        step()
    print(int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) >> 10)


def step_memory(name: str, contender: str) -> int:
    """Measure the memory of one contender in a process of its own."""
    command = [sys.executable, __file__, name, "--alone", contender]
    return int(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("families", nargs="*", help=", ".join(FAMILIES))
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=4, help="time to measure each family")
    parser.add_argument("--memory", action="store_true", help="also measure peak memory")
    parser.add_argument("--alone", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.alone:
        print_step_memory(args.families[0], args.alone)
        return
    keep_memory()
    rows = []
    for name in args.families or FAMILIES:
        row = compare(name, args.threads, args.seconds)
        if args.memory:
            row["peak MiB"] = step_memory(name, "mpidl")
            row["PyTorch peak MiB"] = step_memory(name, row["fastest PyTorch configuration"])
        print(row, file=sys.stderr)
        rows.append(row)
    mean = statistics.geometric_mean(row["speedup"] for row in rows)
    summary = dict.fromkeys(rows[0], "") | {"family": "geometric mean", "speedup": mean}
    print(markdown_table([*rows, summary]))


if __name__ == "__main__":
    main()
