"""Training and inference of well-known models on mpidl's kernels, against PyTorch and ONNX Runtime.

    python scripts/bench/kernels/architectures.py train|infer [MODEL]... [--threads 1 2]

mpidl converts each module with `from_torch`. It trains with the step of `mpidl train` in one
pass, as PyTorch does. See `families.py` for the method.

To limit mpidl and PyTorch to AVX2, set MPIDL_CPU_LEVEL=v3, ATEN_CPU_CAPABILITY=avx2,
ONEDNN_MAX_CPU_ISA=AVX2 and MKL_ENABLE_INSTRUCTIONS=AVX2.
"""

from __future__ import annotations

import argparse
import copy
import io
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import onnxruntime
import torch
from families import LR, Contest, Step, as_tensor, choose_fastest, measure
from known_models import ARCHITECTURES

from mpidl.adapter.memory import keep_memory
from mpidl.comm.context import init
from mpidl.nn import CrossEntropy
from mpidl.optim import Adam
from mpidl.report.table import markdown_table
from mpidl.sync import AllReduce
from mpidl.train.step.engine import MicroBatch, StepBatch, StepOptions, TrainingStep

LEVELS = {"v4": "AVX512", "v3": "AVX2"}


def training_step(contest: Contest) -> Step:
    """Return a function that runs one `TrainingStep` with default settings."""
    model = contest.model
    context = init()
    strategy = AllReduce(model.parameters, context)
    optimizer = Adam(model.parameters, model.ops)
    options = StepOptions(micro_batches=1, graphs="auto")
    training = TrainingStep(model, CrossEntropy(model.ops), strategy, optimizer, context, options)
    strategy.start()
    samples = len(contest.x)
    x = contest.x.copy()
    y = contest.y.copy()

    def stage() -> Iterator[MicroBatch]:
        x[...] = contest.x
        y[...] = contest.y
        yield x, y

    return lambda: training.run(iter([StepBatch(stage(), samples, samples)]), LR).loss / samples


def mpidl_inference(contest: Contest) -> Step:
    """Return a function that computes the logits of the batch, as `mpidl predict` does."""
    return lambda: contest.model.forward(contest.x)[0].copy()


def torch_inference(contest: Contest, configuration: str) -> Step:
    """Return a function that computes the logits in PyTorch. Compilation freezes the weights."""
    module = copy.deepcopy(contest.module).eval()
    x = as_tensor(contest.x, "channels_last" in configuration)
    if "channels_last" in configuration:
        module = module.to(memory_format=torch.channels_last)
    if "compile" in configuration:
        torch._inductor.config.freezing = True
        module = torch.compile(module, dynamic=False)
    return torch.no_grad()(lambda: module(x).numpy())


def onnx_inference(contest: Contest) -> Step:
    """Return a function that computes the logits in ONNX Runtime, with all its optimizations."""
    x = as_tensor(contest.x, False)
    file = io.BytesIO()
    module = copy.deepcopy(contest.module).eval()
    torch.onnx.export(module, (x,), file, input_names=["x"], dynamo=False)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = torch.get_num_threads()
    options.add_session_config_entry("session.force_spinning_stop", "1")  # between the runs
    session = onnxruntime.InferenceSession(file.getvalue(), options)
    return lambda: session.run(None, {"x": x.numpy()})[0]


def compare(name: str, threads: int, args: argparse.Namespace) -> dict[str, Any]:
    """Time one model, after checking that all contenders compute the same results."""
    from train_step import count_flops, plain_matmuls, sgemm_rates

    torch.compiler.reset()
    contest = Contest(ARCHITECTURES[name], threads)
    trains = args.task == "train"
    steps = {"mpidl": training_step(contest) if trains else mpidl_inference(contest)}
    expected = steps["mpidl"](), steps["mpidl"]()
    make: Callable[[Contest, str], Step] = Contest.torch_step if trains else torch_inference
    options = [each for each in contest.configurations() if not (args.eager and "compile" in each)]
    if "compile, channels_last" in options:
        options.remove("compile")  # the compiler converts convolutions to channels_last anyway
    candidates = {option: make(contest, option) for option in options}
    best = choose_fastest(candidates, expected, args.seconds / 4)
    steps["PyTorch"] = candidates[best]
    if not trains:
        steps["ONNX Runtime"] = onnx_inference(contest)
        np.testing.assert_allclose(steps["ONNX Runtime"](), expected[0], rtol=2e-3, atol=1e-4)
    matmuls = plain_matmuls(contest.ops)
    times = measure(steps | matmuls, args.seconds, 7)
    rates = sgemm_rates({key: times[key] for key in matmuls})
    rate = 1e-6 * len(contest.x) * count_flops(contest.model, train=trains) / times["mpidl"]
    level = vars(contest.ops)["level"]
    sets = dict.fromkeys([LEVELS.get(level, level), torch.backends.cpu.get_cpu_capability()])
    return {
        "model": name,
        "threads": threads,
        **{f"{key}, ms": times[key] for key in steps},
        "fastest PyTorch configuration": best + (" (not compiled)" if args.eager else ""),
        "speedup": times["PyTorch"] / times["mpidl"],
        "fraction of sgemm": rate / max(rates.values()),
        **rates,
        "instruction set": " / ".join(sets),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("task", choices=["train", "infer"])
    parser.add_argument("models", nargs="*", help=", ".join(ARCHITECTURES))
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--seconds", type=float, default=6, help="time to measure each row")
    parser.add_argument("--eager", action="store_true", help="skip torch.compile, to save minutes")
    args = parser.parse_intermixed_args()
    init()  # first, because it resets the thread counts
    keep_memory()
    rows = []
    for name in args.models or ARCHITECTURES:
        for threads in args.threads:
            rows.append(compare(name, threads, args))
            print(rows[-1], file=sys.stderr)
    print(markdown_table(rows))


if __name__ == "__main__":
    main()
