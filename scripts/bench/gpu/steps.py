"""Training steps of the models that GPUs are compared by, on one device and without MPI."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np

from mpidl.models import MODELS
from mpidl.nn import CrossEntropy, Model, MSELoss
from mpidl.optim import SGD
from mpidl.sync import StepScalars, SynchronousStrategy
from mpidl.train.step.device_step import QueuedModelResults
from mpidl.train.step.engine import StepBatch, StepOptions, StepParts, TrainingStep

MOMENTUM = 0.9
RATE = 1e-3


@dataclass(frozen=True)
class Example:
    """A model with what it is trained on.

    Attributes:
        model: Its name.
        shape: Of an input sample.
        outputs: Classes or channels.
        batch: Samples of a step.
        options: Of the model.
    """

    model: str
    shape: tuple[int, ...]
    outputs: int
    batch: int
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def regression(self) -> bool:
        """Whether it is trained on fields, and not on classes."""
        return self.model == "fno"


# As they are trained on GPUs, and small enough to be counted without one
REAL = {
    "ResNet-50": Example("resnet50", (224, 224, 3), 1000, 128, {"synchronized": False}),
    "GPT-2 small": Example("gpt", (1024,), 50304, 8, {"width": 768, "depth": 12, "heads": 12}),
    "U-Net": Example("unet", (256, 256, 3), 2, 16),
    "FNO": Example("fno", (128, 128, 1), 1, 64),
}
SMALL = {
    "ResNet-50": Example("resnet50", (32, 32, 3), 10, 2, {"synchronized": False}),
    "GPT-2 small": Example("gpt", (16,), 64, 2, {"width": 48, "depth": 12, "heads": 12}),
    "U-Net": Example("unet", (16, 16, 3), 2, 2, {"channels": (8, 16, 32, 64), "groups": 4}),
    "FNO": Example("fno", (16, 16, 1), 1, 2, {"width": 8, "modes": 4}),
}


class Group:
    """One process, for which nothing has to be exchanged."""

    rank, size, stream_ordered = 0, 1, True

    @contextmanager
    def during(self, activity: str) -> Iterator[None]:
        """Nobody watches."""
        yield

    def launched(self, activity: str) -> None:
        """Nobody watches."""

    def captured(self, drop: Callable[[], None]) -> None:
        """No communicator has calls in a graph."""


class Alone(SynchronousStrategy):
    """The exchange of a single process."""

    queues = True

    def __init__(self, parameters: Any) -> None:
        self.parameters = self.shard = parameters
        self.optimizer, self.group, self.sent = None, Group(), 0  # type: ignore[assignment]

    def report_sent(self) -> int:
        """Bytes that were sent."""
        return 0

    def queue_exchange(self) -> None:
        """The sums of one process are there."""

    def step(self, scalars: StepScalars, update: Callable[[], None]) -> StepScalars:
        """Update at once."""
        update()
        return scalars


def _raise(error: Exception | None, activity: str) -> None:
    if error is not None:
        raise error


ONE: Any = SimpleNamespace(rank=0, size=1, local_rank=0, is_root=True, raise_on_all=_raise)


def build(example: Example, ops: Any, compute: Any = np.float32) -> Model:
    """The model of an example, with its initial parameters."""
    layers = MODELS[example.model](example.shape, example.outputs, **example.options)
    model = Model(layers, example.shape, ops, compute_dtype=compute)
    model.parameters.initialize(0)
    return model


def draw(example: Example, model: Model) -> tuple[Any, Any]:
    """A batch: inputs and targets in host memory."""
    rng = np.random.default_rng(0)
    shape = (example.batch, *example.shape)
    tokens = len(example.shape) == 1
    x = rng.integers(0, example.outputs, shape) if tokens else rng.random(shape, np.float32)
    if example.regression:
        return x, rng.random((example.batch, *model.output_shape), np.float32)
    return x, rng.integers(0, example.outputs, (example.batch, *model.output_shape[:-1]))


def stepper(
    example: Example, model: Model, graphs: str = "auto"
) -> Callable[[], Callable[[], Any]]:
    """A function that queues a training step, and returns what waits for its loss."""
    ops = model.ops
    strategy = Alone(model.parameters)
    optimizer = SGD(model.parameters, ops, momentum=MOMENTUM)
    loss = MSELoss(ops) if example.regression else CrossEntropy(ops)
    options = StepOptions(graphs=graphs)
    parts = StepParts(results=QueuedModelResults)
    step = TrainingStep(model, loss, strategy, optimizer, ONE, options, _parts=parts)  # type: ignore[arg-type]
    x, y = draw(example, model)

    def take(number: list[int] = [0]) -> Callable[[], Any]:  # noqa: B006
        batch = StepBatch(
            iter([(ops.stage(x, "x"), ops.stage(y, "y"))]), example.batch, example.batch
        )
        number[0] += 1
        return step.take(iter([batch]), RATE, step=number[0])

    return take
