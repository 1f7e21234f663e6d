"""Measures the peak memory of commands, in bytes per parameter and rank. Linux only.

The peak is the kernel's high-water mark of resident memory (VmHWM), so no short peak is missed. It
includes the resident pages of mapped files, and each rank is charged for all shared memory that it
has touched. The slope between two model sizes removes the interpreter, the libraries and buffers of
fixed size. Every command runs in new processes, because malloc keeps freed memory.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple

from tests.jobs.helpers import finish, start
from tests.paths import ROOT

WIDTH = 1024  # a layer of `tests/support/memory_models.py` has WIDTH**2 parameters
# With fewer layers, the 16 MiB blocks of a checkpoint of 4 ranks would still grow with the model.
LAYERS = (16, 32)
RANKS = (2, 4)

Command = Callable[[int], Sequence[str]]  # number of layers -> arguments of `mpidl`

_METER = """
import os, sys
from mpidl.cli.main import main
status = main()
os.write(2, b"".join(line for line in open("/proc/self/status", "rb") if b"VmHWM" in line))
sys.exit(status)
"""
_TRAINER = """
import json, sys
from mpidl.cli.main import main
sys.exit(any(main(command) for command in json.loads(sys.argv[1])))
"""


def peak_bytes(ranks: int, *args: str) -> int:
    """Run `mpidl ARGS`, and return the largest peak of resident memory among its ranks.

    In "shard=N", N stands for the number of ranks.
    """
    args = tuple(word.replace("shard=N", f"shard={ranks}") for word in args)
    job = finish(start(ranks, "python", "-c", _METER, *args))
    peaks = re.findall(r"VmHWM:\s*(\d+) kB", job.err)
    assert job.status == 0 and len(peaks) == ranks, job.err
    return 1024 * max(map(int, peaks))


def bytes_per_parameter(ranks: int, command: Command, layers: Sequence[int] = LAYERS) -> float:
    """Return how much the peak of a command grows with each parameter of the model."""
    small, large = (peak_bytes(ranks, *command(count)) for count in layers)
    return (large - small) / ((layers[1] - layers[0]) * WIDTH**2)


def training(folder: Path, *settings: str, model: str = "Stack", **options: Any) -> Command:
    """Return the command that trains with AdamW, validates, and saves to `run_folder`.

    The second and last batch is incomplete, so the run also makes trial passes.

    Args:
        settings: Further settings, such as "sync.strategy=zero".
        model: A class of `tests/support/memory_models.py`.
        options: Its arguments, besides the number of layers.
    """

    def command(layers: int) -> list[str]:
        arguments = {
            "name": f"{ROOT}/tests/support/memory_models.py:{model}",
            "layers": layers,
            **options,
        }
        lines = ["[model]", *(f"{key} = {json.dumps(value)}" for key, value in arguments.items())]
        lines += ["[data]", "train = 6", "validation = 2"]
        lines += ["[optim]", 'name = "adamw"', "lr = 0.001"]
        lines += ["[train]", "global_batch = 4", "micro_batches = 4", "epochs = 1"]
        lines += [f'output = "{run_folder(folder, layers)}"']
        folder.mkdir(parents=True, exist_ok=True)
        config = folder / f"run-{layers}.toml"
        config.write_text("\n".join(lines))
        changes = (word for item in settings for word in ("--set", item))
        return ["train", str(config), "--overwrite", *changes]

    return command


def run_folder(folder: Path, layers: int) -> str:
    """Return the output folder of `training(folder)` for a model of this size."""
    return str(folder / f"run-{layers}")


def zero(stage: int) -> tuple[str, str]:
    """Return the settings that select a ZeRO stage."""
    return "sync.strategy=zero", f"sync.stage={stage}"


def after_training(folder: Path, line: str, model: str = "Stack", lora: bool = False) -> Command:
    """Train a run of each size unless it exists, and return a command that uses it.

    Args:
        line: The arguments of `mpidl`, with the placeholders {run} and {out}.
    """
    folder /= f"{model}-{lora}"
    if not folder.exists():
        options = {"base": str(folder / "base")} if model == "Llama" else {}
        commands = list(map(training(folder, model=model, lora=lora, **options), LAYERS))
        job = finish(start(1, "python", "-c", _TRAINER, json.dumps(commands)))
        assert job.status == 0, job.err

    def command(layers: int) -> list[str]:
        paths = {"run": run_folder(folder, layers), "out": mkdtemp(dir=folder) + "/out"}
        return [word.format(**paths) for word in line.split()]

    return command


class Bar(NamedTuple):
    """A limit on the peak memory of a command.

    Attributes:
        limit: Returns the bytes per parameter that each of so many ranks may use.
        prepare: Takes a scratch folder, which bars may share, and returns the command.
    """

    title: str
    limit: Callable[[int], float]
    prepare: Callable[[Path], Command]


def _training(*settings: str, **options: Any) -> Callable[[Path], Command]:
    return lambda folder: training(folder / "training", *settings, **options)


_PREDICT_LINE = "predict {run} 4 --out {out}.h5"
_PREDICT = partial(after_training, line=_PREDICT_LINE)
_FOLDER = partial(after_training, line="export {run} {out}", model="Llama")
# With float32 and AdamW, a parameter has 4 bytes, its gradient 4, and its optimizer state 8.
BARS = {
    "lora": Bar("LoRA, bfloat16 base", lambda n: 2.5, _training(lora=True)),
    "lora-zero3": Bar(
        "LoRA, bfloat16 base, ZeRO 3", lambda n: 2.5 / n + 0.5, _training(*zero(3), lora=True)
    ),
    "zero1": Bar("float32, ZeRO 1", lambda n: 1.3 * (8 + 8 / n), _training(*zero(1))),
    "zero2": Bar("float32, ZeRO 2", lambda n: 1.3 * (4 + 12 / n), _training(*zero(2))),
    "predict": Bar("predict, float32", lambda n: 1.2 * 4, _PREDICT),
    "predict-sharded": Bar(
        "predict, bfloat16 base, sharded",
        lambda n: 2.5 / n + 0.5,
        partial(after_training, line=f"{_PREDICT_LINE} --parallel shard=N", lora=True),
    ),
    "export-file": Bar(
        "export a .safetensors file, float32",
        lambda n: 1.2 * 4,
        partial(after_training, line="export {run} {out}.safetensors --names module"),
    ),
    "llama-folder": Bar("export a folder, float32", lambda n: 1.2 * 4, _FOLDER),
    "llama-merged": Bar(
        "export with --merge, bfloat16 base",
        lambda n: 1.2 * 2,
        partial(_FOLDER, line="export {run} {out} --merge", lora=True),
    ),
    # Independent of the base: 0.2 is 3 MiB, which allows for noise.
    "llama-adapter": Bar("export an adapter", lambda n: 0.2, partial(_FOLDER, lora=True)),
}
UNLISTED_BARS = {  # tested, but not in the benchmark
    "predict-lora": Bar("predict, bfloat16 base", lambda n: 1.2 * 2, partial(_PREDICT, lora=True)),
    "llama-predict": Bar("predict, converted", lambda n: 1.2 * 4, partial(_PREDICT, model="Llama")),
}
