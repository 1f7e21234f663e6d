"""Builds a training step that is enqueued on a GPU, as a run does."""

from functools import partial

from mpidl.train.step.device_step import QueuedModelExecutor
from mpidl.train.step.engine import StepParts, TrainingStep

queued_step = partial(TrainingStep, _parts=StepParts(executor=QueuedModelExecutor))
