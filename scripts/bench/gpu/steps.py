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
from mpidl.nn.logits import padded_logits
from mpidl.optim import SGD
from mpidl.sync import StepScalars, SynchronousStrategy
from mpidl.train.step.device_step import QueuedModelExecutor
from mpidl.train.step.engine import StepBatch, StepOptions, StepParts, TrainingStep, make_room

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
    "GPT-2 small": Example("gpt", (1024,), 50257, 8, {"width": 768, "depth": 12, "heads": 12}),
    "U-Net": Example("unet", (256, 256, 3), 2, 16),
    "FNO": Example("fno", (128, 128, 1), 1, 64),
}
SMALL = {
    "ResNet-50": Example("resnet50", (32, 32, 3), 10, 2, {"synchronized": False}),
    "GPT-2 small": Example("gpt", (16,), 257, 2, {"width": 48, "depth": 12, "heads": 12}),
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
        self.sums = scalars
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


class Session:
    """Training steps and validation passes of an example on mpidl.

    Args:
        graphs: The setting `backend.graphs`.
    """

    def __init__(self, example: Example, model: Model, graphs: str = "auto") -> None:
        ops = model.ops
        self.model = model
        self._loss = MSELoss(ops) if example.regression else CrossEntropy(ops)
        optimizer = SGD(model.parameters, ops, momentum=MOMENTUM)
        options = StepOptions(graphs=graphs)
        parts = StepParts(executor=QueuedModelExecutor) if ops.memory else StepParts()
        strategy = Alone(model.parameters)
        self._step = TrainingStep(
            model, self._loss, strategy, optimizer, ONE, options, _parts=parts
        )
        self._x, self._y = draw(example, model)
        self._count = 0

    def train(self, samples: int | None = None) -> Callable[[], StepScalars]:
        """Enqueue a step on the first `samples` of the batch; the result waits for its loss."""
        ops = self.model.ops
        x, y = self._x[:samples], self._y[:samples]
        batch = StepBatch(iter([(ops.stage(x, "x"), ops.stage(y, "y"))]), len(x), len(x))
        self._count += 1
        return self._step.take(iter([batch]), RATE, step=self._count)

    def validate(self) -> float:
        """Return the mean loss of the batch, computed as in a run's validation."""
        ops = self.model.ops
        make_room(self._step)
        x, y = ops.to_device(self._x), ops.to_device(self._y)
        with padded_logits(self.model, self._loss, y, overwrite=False):
            result = self._loss(self.model.forward(x)[0], y, 1)
        return result.total / result.count


def run_epoch(session: Any, batch: int, steps: int, validations: int) -> list[float]:
    """Run full steps, a last step of half a batch, and validation passes; return their losses.

    Args:
        session: A `Session`, or its counterpart for PyTorch.
    """
    losses = []
    pending = session.train()
    for samples in [batch] * (steps - 1) + [max(1, batch // 2)]:
        following = session.train(samples)  # as a run does, read each loss one step late
        losses.append(float(pending().mean_loss))
        pending = following
    losses.append(float(pending().mean_loss))
    return losses + [session.validate() for _ in range(validations)]
