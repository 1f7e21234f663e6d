"""What GPUs make of mpidl: all-reduces, kernels, products and training steps, beside PyTorch.

    python scripts/bench/gpu/run.py          # make bench-gpu
    python scripts/bench/gpu/run.py --dry    # without a GPU: what a step asks of the device

It needs Python 3.11, NumPy, ml_dtypes and CuPy, and for the comparison a CUDA build of PyTorch;
no network, no MPI, and no installed mpidl. An epoch has a smaller last batch and a validation.
Rates are medians; bytes are those of the arrays that a kernel is
given, each counted once.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path
from typing import Any

sys.path[:0] = [str(Path(__file__).parents[3])]
from scripts.bench.gpu.bare import has, prepare  # noqa: E402


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--dry", action="store_true", help="count on the stand-in instead of timing a GPU")
    add("--models", default="", help="a comma list of these (default: all)")
    add("--no-compile", action="store_true", help="do not also time torch.compile")
    add("--minutes", type=float, default=7, help="begin nothing new after these (%(default)s)")
    return parser.parse_args()


def row(*cells: Any) -> None:
    """A line of a table: the first cell to the left."""
    first, *rest = (f"{cell:.3g}" if isinstance(cell, float) else str(cell) for cell in cells)
    print(first.ljust(24), *(text.rjust(10) for text in rest), flush=True)


def chosen(examples: dict[str, Any], names: str) -> dict[str, Any]:
    """The examples that the user wants."""
    wanted = [name.strip().lower() for name in names.split(",") if name.strip()]
    unknown = [part for part in wanted if not any(part in name.lower() for name in examples)]
    if unknown:
        sys.exit(f"no model {', '.join(unknown)}; choose of {', '.join(examples)}")
    return {
        name: example
        for name, example in examples.items()
        if not wanted or any(part in name.lower() for part in wanted)
    }


def dry(names: str) -> None:
    """What a step asks of the device, on the stand-in, which does nothing of it."""
    from tests.gpu.mock_cupy import fake_cupy

    fake_cupy.install()
    from mpidl.backend.cupy_ops import CupyOps
    from mpidl.backend.numpy_ops import NumpyOps
    from scripts.bench.gpu.steps import REAL, SMALL, Session, build
    from tests.gpu.mock_cupy import device
    from tests.gpu.mock_cupy.counters import counted

    queue = device.submit
    device.submit = lambda work, stream=None, together=False: queue(int, stream)  # not done

    row("a training step", "launches", "products", "other", "copies", "blocking", "PyTorch")
    for name, example in chosen(REAL, names).items():
        take = Session(example, build(example, CupyOps()), graphs="off").train
        take(), take()
        with counted() as asked:
            take()
        theirs: Any = "-"
        if has("torch"):
            import torch

            from scripts.bench.gpu import torch_steps as gpu_torch

            small = SMALL[name]  # it computes, and its calls are the same
            session = gpu_torch.TorchSession(small, build(small, NumpyOps()), "cpu", torch.float32)
            theirs = gpu_torch.count(session.train)
        copies = asked.to_device + asked.to_host + asked.copies
        waits = sum(asked.waits.values())
        row(name, asked.launches, asked.products, asked.operations, copies, waits, theirs)


def main() -> None:
    args = parse()
    replaced = prepare()
    if replaced:
        print(f"without {', '.join(replaced)}: plain replacements")
    if args.dry:
        dry(args.models)
        return
    from mpidl.backend.select import find_problem

    problem = find_problem()
    if problem is not None:
        sys.exit(f"no GPU to measure: {problem.what}; {problem.remedy}")
    from scripts.bench.gpu import exchange as gpu_exchange
    from scripts.bench.gpu.rates import measure_all

    end = time.monotonic() + 60 * args.minutes
    gpu_exchange.measure(row, end)  # before this process takes memory of a GPU
    measure_all(chosen, args, end)


if __name__ == "__main__":
    main()
