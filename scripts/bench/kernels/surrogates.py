"""Time scientists' models in turns with PyTorch and ONNX Runtime, on one thread.

    python scripts/bench/kernels/surrogates.py [--only REGEX] [--rounds N]

Times are medians of CPU time. Each row takes PyTorch's fastest memory layout, eager or compiled. A
Jacobian is eager, and takes the faster of a loop over the outputs and one batched backward pass.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnxruntime
import surrogate_models as models
import torch
from surrogate_models import Surrogate, build_mpidl, build_torch, draw_samples

import mpidl
from mpidl.nn import MSELoss
from mpidl.optim import Adam
from mpidl.report.table import markdown_table

Call = Callable[[], object]
DTYPES = "float32", "float64"
TURN_SECONDS = 0.06
LATE_STEPS = 1200  # by then, the moments of dead units have underflowed
LATE = f"step {LATE_STEPS:,}"


class Case(NamedTuple):
    spec: Surrogate
    dtype: str
    work: str  # "step", LATE, or a method of a loaded model
    samples: int


def list_cases() -> Iterator[Case]:
    batches = [
        *[(models.RELU, 32), (models.TANH, 32), (models.TANH, 4096), (models.GELU, 4096)],
        *[(models.WIDE, 256), (models.LINE, 32), (models.PLANE, 4), (models.VOLUME, 2)],
        (models.UNET, 2),
    ]
    for (spec, batch), dtype in product(batches, DTYPES):
        yield Case(spec, dtype, "step", batch)
    yield Case(models.MEDIUM, "float32", LATE, 32)
    for method, cells, dtype in product(("predict", "gradient", "jacobian"), (1, 100_000), DTYPES):
        yield Case(models.TANH, dtype, method, cells)
    yield Case(models.TANH, "float64", "jacobian", 10_000)
    yield Case(models.PLANE, "float32", "predict", 1)
    yield Case(models.PLANE, "float32", "gradient", 1)
    yield Case(models.LINE, "float32", "jacobian", 1)


def draw_batches(case: Case) -> list[tuple[np.ndarray, np.ndarray]]:
    count = 200 if case.work == LATE else 1
    x, y = draw_samples(case.spec, case.dtype, case.samples * count)
    return list(zip(np.split(x, count), np.split(y, count), strict=True))


def mpidl_step(case: Case) -> Call:
    model = build_mpidl(case.spec, case.dtype)
    loss = MSELoss(model.ops)
    optimizer = Adam(model.parameters, model.ops)
    batches = cycle(draw_batches(case))

    def step() -> None:
        inputs, targets = next(batches)
        outputs, backward = model.forward(inputs, train=True)
        backward(loss(outputs, targets, case.samples).gradient)
        optimizer.step(1e-3)

    return step


def torch_step(case: Case, channels_last: bool, *, compiles: bool = False) -> Call:
    def convert(array: np.ndarray) -> torch.Tensor:
        tensor = torch.from_numpy(array).movedim(-1, 1)
        return tensor if channels_last else tensor.contiguous()

    module = build_torch(case.spec, case.dtype, channels_last=channels_last)
    if compiles:
        module = torch.compile(module, dynamic=False)
    optimizer = torch.optim.Adam(module.parameters(), 1e-3, fused=True)
    batches = cycle([(convert(x), convert(y)) for x, y in draw_batches(case)])

    def step() -> None:
        inputs, targets = next(batches)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(module(inputs), targets).backward()
        optimizer.step()

    return step


def statistics(channels: int) -> tuple[np.ndarray, np.ndarray]:
    return np.linspace(0.1, 0.2, channels), np.linspace(1, 2, channels)


def torch_call(
    case: Case, x: np.ndarray, channels_last: bool, is_batched: bool, *, compiles: bool = False
) -> Call:
    """Return a call that takes and returns NumPy arrays in the data's units, as mpidl's does."""
    module = build_torch(case.spec, case.dtype, channels_last=channels_last).requires_grad_(False)
    arrays = *statistics(x.shape[-1]), *statistics(case.spec.outputs)
    mean, std, shift, scale = (torch.from_numpy(array.astype(case.dtype)) for array in arrays)

    def forward(inputs: torch.Tensor) -> torch.Tensor:
        y = (inputs - mean) / std
        y = module(y) if x.ndim == 2 else module(y.movedim(-1, 1)).movedim(1, -1)
        return y * scale + shift

    function = torch.compile(forward, dynamic=False) if compiles else forward

    def call() -> np.ndarray:
        inputs = torch.from_numpy(x).requires_grad_(case.work != "predict")
        y = function(inputs)
        if case.work == "predict":
            return y.numpy()
        if case.work == "gradient":
            return torch.autograd.grad(y.sum(), inputs)[0].numpy()
        sums = y.flatten(1).sum(0)
        if is_batched:
            seeds = torch.eye(len(sums), dtype=sums.dtype)
            (stack,) = torch.autograd.grad(sums, inputs, seeds, is_grads_batched=True)
            return stack.movedim(0, 1).numpy()
        rows = [torch.autograd.grad(total, inputs, retain_graph=True)[0] for total in sums]
        return torch.stack(rows, 1).numpy()

    return call


def onnx_call(saved: Path, x: np.ndarray) -> Call:
    exported = saved.with_suffix(".onnx")
    command = [sys.executable, "-m", "mpidl", "export", str(saved), str(exported)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(exported, options, ["CPUExecutionProvider"])
    return partial(session.run, [session.get_outputs()[0].name], {session.get_inputs()[0].name: x})


def list_contenders(case: Case, folder: Path) -> Iterator[tuple[str, Call]]:
    """Yield the name and the call of each library, once for each of its configurations."""
    layouts = (False, True) if len(case.spec.shape) > 2 else (False,)
    if case.work in ("step", LATE):
        yield "mpidl", mpidl_step(case)
        for channels_last in layouts:
            yield "PyTorch", torch_step(case, channels_last)
        yield "PyTorch", torch_step(case, layouts[-1], compiles=True)
        return
    x, _ = draw_samples(case.spec, case.dtype, case.samples)
    model = build_mpidl(case.spec, case.dtype)
    scales = {"x": statistics(x.shape[-1])}, {"y": statistics(case.spec.outputs)}
    saved = folder / "model.h5"
    mpidl.save_model(saved, model, mpidl.Normalization(model, *scales))
    yield "mpidl", partial(getattr(mpidl.load_model(saved, model.ops), case.work), x)
    for channels_last in layouts:
        yield "PyTorch", torch_call(case, x, channels_last, is_batched=False)
        if case.work == "jacobian":
            yield "PyTorch", torch_call(case, x, channels_last, is_batched=True)
    if case.work != "jacobian":
        yield "PyTorch", torch_call(case, x, layouts[-1], is_batched=False, compiles=True)
    if (case.dtype, case.work) == ("float32", "predict"):
        yield "ONNX Runtime", onnx_call(saved, x)


def time_turn(call: Call) -> float:
    ends = [time.process_time()]
    while ends[-1] - ends[0] < TURN_SECONDS:
        call()
        ends.append(time.process_time())
    return 1e3 * float(np.median(np.diff(ends)))


def measure(case: Case, rounds: int) -> dict[str, object]:
    torch.compiler.reset()
    with tempfile.TemporaryDirectory() as folder:
        names, calls = zip(*list_contenders(case, Path(folder)), strict=True)
        for call, _ in product(calls, range(LATE_STEPS if case.work == LATE else 1)):
            call()
        turns = np.array([[time_turn(call) for call in calls] for _ in range(rounds)]).T
    # The fastest configuration of a library comes last, and replaces the others.
    times = dict(sorted(zip(names, turns, strict=True), key=lambda pair: -np.median(pair[1])))
    row: dict[str, object] = {"model": case.spec.name, "work": case.work}
    row |= {"samples": f"{case.samples:,}", "dtype": case.dtype}
    row["mpidl, ms"] = float(np.median(times["mpidl"]))
    for peer in ("PyTorch", "ONNX Runtime"):
        row[f"speedup over {peer}"] = ""
        if peer in times:
            low, median, high = np.quantile(times[peer] / times["mpidl"], [0, 0.5, 1])
            row[f"speedup over {peer}"] = f"{median:.2f} ({low:.2f} to {high:.2f})"
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="selects rows by 'MODEL DTYPE WORK SAMPLES'")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    torch.set_num_threads(1)
    rows = [
        measure(case, args.rounds)
        for case in list_cases()
        if re.search(args.only, f"{case.spec.name} {case.dtype} {case.work} {case.samples}")
    ]
    print(markdown_table(rows))


if __name__ == "__main__":
    main()
