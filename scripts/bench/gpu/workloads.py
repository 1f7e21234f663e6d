"""The workloads of the GPU benchmark: their models, sizes and generated data."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

ROUNDS = 3  # of each measurement, after a warmup of the same length
RATE = 1e-3


@dataclass(frozen=True)
class Workload:
    """A model with the sizes of its training.

    Attributes:
        model: The name of a built-in model.
        options: Its settings.
        shape: The shape of an input sample.
        outputs: The number of classes, tokens or target channels.
        steps: The steps of one timed round.
    """

    model: str
    options: dict[str, Any]
    shape: tuple[int, ...]
    outputs: int
    batch: int
    samples: int
    steps: int
    precision: str = "bfloat16"
    task: dict[str, Any] = field(default_factory=dict)

    @property
    def is_dense(self) -> bool:
        return self.model == "mlp"

    @property
    def is_regression(self) -> bool:
        return self.model in ("mlp", "fno")

    def draw(self) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the inputs and the targets of all samples."""
        rng, shape = np.random.default_rng(0), (self.samples, *self.shape)
        if self.is_dense:
            x = rng.uniform(-1, 1, shape).astype(np.float32)
            first = np.sin(3 * x[:, 0] * x[:, 1]) + x[:, 2] ** 2
            second = np.exp(x[:, 3] - x[:, 4] * x[:, 5])
            return x, np.stack([first, second, np.tanh(4 * x[:, 6]) * x[:, 7] + x[:, 0]], axis=1)
        if self.model == "fno":
            return rng.random(shape, np.float32), rng.random(shape, np.float32)
        if self.model == "gpt":
            tokens = rng.integers(0, self.outputs, (self.samples, self.shape[0] + 1))
            return tokens[:, :-1], tokens[:, 1:]
        images = rng.integers(0, 256, shape, np.uint8)
        if self.model == "unet":
            return images, images[..., 0] // 128
        return images, np.arange(self.samples) % self.outputs


def _dense(width: int, batch: int, samples: int = 1 << 20) -> Workload:
    options = {"hidden": [width] * 3, "activation": "silu"}
    return Workload("mlp", options, (8,), 3, batch, samples, 4096, "float32")


_GPT = {"width": 768, "depth": 12, "heads": 12}
_CNN = {"channels": [32, 64], "hidden": [128]}
WORKLOADS = {
    "init": _dense(64, 512, 45_000),  # what `mpidl init` chooses for this table
    **{f"dense-{w}-{b}": _dense(w, b) for w in (64, 128) for b in (256, 1024, 4096)},
    "cnn": Workload("cnn", _CNN, (28, 28, 1), 10, 128, 60_000, 200, "float32"),
    "resnet50": Workload("resnet50", {}, (224, 224, 3), 1000, 128, 2048, 8),
    "gpt2": Workload("gpt", _GPT, (1024,), 50257, 16, 1024, 8, task={"vocabulary": 50257}),
    "unet": Workload("unet", {}, (256, 256, 3), 2, 16, 512, 16, task={"name": "segmentation"}),
    "fno": Workload("fno", {}, (128, 128, 1), 1, 64, 2048, 16),
}
_SMALL: dict[str, dict[str, Any]] = {
    "mlp": {"samples": 400, "batch": 32},
    "cnn": {"shape": (8, 8, 1), "options": {"channels": [4], "hidden": [8]}},
    "resnet50": {"model": "resnet", "shape": (8, 8, 3), "options": {"width": 8, "depth": 10}},
    "gpt": {"shape": (8,), "options": {"width": 16, "depth": 1, "heads": 1}},
    "unet": {"shape": (8, 8, 3), "options": {"channels": [8, 8], "groups": 4}},
    "fno": {"shape": (8, 8, 1), "options": {"width": 8, "modes": 2}},
}


def find_workload(name: str, *, small: bool) -> Workload:
    """Return a workload, with sizes for an emulator if `small`."""
    workload = WORKLOADS[name]
    if not small:
        return workload
    sizes: dict[str, Any] = {"samples": 40, "batch": 4, "steps": 2}
    if workload.outputs > 10:
        sizes |= {"outputs": 10, "task": dict.fromkeys(workload.task, 10)}
    return replace(workload, **sizes | _SMALL[workload.model])


def time_rounds(take_round: Callable[[], object], steps: int) -> list[float]:
    """Return the seconds per step in each round. `take_round` must wait for the device."""
    seconds = []
    for _ in range(ROUNDS + 1):
        begun = time.perf_counter()
        take_round()
        seconds.append((time.perf_counter() - begun) / steps)
    return seconds[1:]


def report(workload: str, contender: str, seconds: list[float]) -> None:
    """Print a result for run.py."""
    figures = statistics.median(seconds), min(seconds), max(seconds)
    print("RESULT", workload, contender, *figures, flush=True)


def wait_for_turn() -> None:
    """Block until run.py gives this process the GPU."""
    print("READY", flush=True)
    input()
