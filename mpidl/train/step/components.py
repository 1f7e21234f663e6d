"""The batches and options of a training step, and the components that its parts share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.nn import Forward, GradientsReady, Loss, Model
from mpidl.optim import LossScaler, Optimizer, Stateful
from mpidl.sync import AnyStrategy, StepScalars
from mpidl.train.observers.events import Observers
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.shared_state import SharedState

if TYPE_CHECKING:
    from mpidl.train.privacy.steps import PrivateSteps

MicroBatch = tuple[Array, Array]  # inputs (n, ...) and targets (n, ...), on the device
PendingResult = Callable[[], StepScalars]  # waits for a step; returns its result or raises


def enter_read(step: int) -> None:
    """Begin the first phase of a zero-based step, unless the loop has done so to read its batch."""
    if phases.current() != ("read", step + 1):
        phases.enter("read", step + 1)


@dataclass(frozen=True)
class StepBatch:
    """This rank's part of a global batch.

    Attributes:
        micro_batches: `StepOptions.micro_batches` pairs (inputs, targets); None for an empty
            micro-batch. The next pair is fetched while the device still computes the previous one.
        count: Number of samples on this rank.
        global_count: Number of samples on all ranks.
    """

    micro_batches: Iterable[MicroBatch | None]
    count: int
    global_count: int

    @classmethod
    def whole(cls, inputs: Array, targets: Array, ranks: int = 1) -> StepBatch:
        """Return a batch with one micro-batch, assuming that each rank has equally many samples."""
        return cls([(inputs, targets)], len(inputs), len(inputs) * ranks)


@dataclass(frozen=True)
class StepOptions:
    """Options of a `TrainingStep`.

    Attributes:
        micro_batches: Gradient accumulation: micro-batches per step on this rank.
        clip_norm: Maximum global gradient norm. 0 disables gradient clipping.
        scale_loss: Use dynamic loss scaling, for float16.
        graphs: Capture the forward and backward pass as a CUDA graph. "auto" does so unless
            communication overlaps with the backward pass. Inputs and targets should then reuse the
            same buffers in every step.
        seed: Seed of random layers such as dropout.
        through: A wrapper to call instead of the model, such as a rollout or distillation.
        private: Differential privacy: clips per-sample gradients and adds noise to their sum.
        queued: Allow whole steps to be enqueued on a GPU without host synchronization. Must be
            False with fault tolerance, or if the speed of the ranks is measured.
        ahead: Allow step n + 1 to be enqueued before the results of step n are read on the host.
        timed: Wraps the callback that sends gradients in the backward pass, to measure its time.
        skip_nonfinite: If the loss or a gradient is not finite, skip the update instead of raising
            an error. Requires `queued=False` and a strategy that sums gradients.
    """

    micro_batches: int = 1
    clip_norm: float = 0.0
    scale_loss: bool = False
    graphs: Literal["auto", "on", "off"] = "off"
    seed: int = 0
    through: Forward | None = None
    private: PrivateSteps | None = None
    queued: bool = True
    ahead: bool = True
    timed: Callable[[GradientsReady], GradientsReady] | None = None
    skip_nonfinite: bool = False


class StepComponents(Protocol):
    """The members of a `TrainingStep` that its parts use; importing it would be a cycle."""

    model: Model
    through: Forward
    loss: Loss
    strategy: AnyStrategy
    optimizer: Optimizer
    context: Context
    observers: Observers
    micro_batches: int
    scaler: LossScaler
    shared: SharedState
    dynamic: DynamicParameters
    is_queued: bool
    lag: int
    terms: Mapping[str, tuple[float, float]]
    stateful: Mapping[str, Stateful]

    @property
    def waits_in_passes(self) -> bool:
        """Whether a failure on this rank would leave other ranks blocked in a collective."""
