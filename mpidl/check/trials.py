"""Runs and records the first steps of a job: on all ranks, or on one rank as a reference."""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from itertools import count
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from msgspec.structs import replace

from mpidl import step as user_step
from mpidl.adapter.memory import release_memory
from mpidl.assembly.build import fill_model
from mpidl.base.log import current_writer
from mpidl.base.usercode.allowed import agreed
from mpidl.check.causes import Randomness
from mpidl.check.steps import RecordedStep, StepCapture, StepInput, Tensors, split_flat
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.load import build_config
from mpidl.config.recommended import apply_recommended
from mpidl.data.storage.locations import is_remote
from mpidl.errors import MpidlError
from mpidl.step import StepContext
from mpidl.sync import AsynchronousStrategy
from mpidl.task.custom import CustomTask
from mpidl.train.assemble import Parts, assemble
from mpidl.train.micro_batches import BY_DEFAULT, with_micro_batches
from mpidl.train.observers.events import Observer, StepRecord
from mpidl.train.step.engine import StepBatch
from mpidl.train.torch_flags import torch_flags
from mpidl.train.trainer import Trainer


@contextmanager
def open_on_one_rank(config: Config, context: Context) -> Iterator[Parts]:
    """Build and initialize a job on this rank alone. It writes no files."""
    config = with_settings(config, {"sync": {}, "parallel": {}, "train.shares": "even"})
    alone = context.alone()
    release_memory()  # of earlier trials
    parts = assemble(config, alone, ())
    with closing(parts.data), closing(parts.feed.loader):
        parts.strategy.initialize(config.train.seed)
        fill_model(parts.model, config.model, parts.data.access, alone)
        parts.strategy.start()
        yield parts
        for binding in parts.model.parameters.bindings.values():
            binding.release()  # its hooks would keep the model alive


def read_batches(parts: Parts) -> Iterator[StepBatch]:
    """Yield the batches of a job from its first step on, across epochs."""
    for epoch in count():
        yield from parts.feed.epoch(epoch)


class OneRank:
    """Repeats a job's training steps with mpidl on a single rank, for comparison.

    Args:
        fixed: The random numbers of a PyTorch module to fix per sample, if any.
    """

    def __init__(self, config: Config, context: Context, *, fixed: Randomness | None) -> None:
        self._config = config
        self._context = context
        self._fixed = fixed

    def replay(self, inputs: Sequence[StepInput]) -> list[RecordedStep]:
        """Repeat the recorded steps, starting each from its recorded parameters."""
        steps = []
        with open_on_one_rank(self._config, self._context) as parts:
            capture, batches = StepCapture(parts), read_batches(parts)
            for number, start in enumerate(inputs):
                _load_parameters(parts, start.parameters)
                parts.rate.at(number)  # sets the momentum of a one-cycle schedule
                flags = torch_flags(self._config.backend, parts.model)
                with _fix_random_numbers(self._fixed, parts), flags:
                    sums = parts.step.run(batches, start.lr, step=number)
                steps.append(capture.finish(start, sums.mean_loss))
        return steps


def _load_parameters(parts: Parts, parameters: Tensors) -> None:
    model = parts.model
    flat = np.zeros(model.parameters.length, model.parameters.dtype)
    for name, view in split_flat(model, flat, model.parameters.slots).items():
        view[...] = parameters[name]
    parts.strategy.load_values(model.ops.to_device(flat))


T = TypeVar("T")
Settings = Mapping[str, Any]  # values by dotted name; the value of a section's name replaces it


def with_settings(config: Config, settings: Settings) -> Config:
    """Return a configuration with some settings or whole sections replaced."""
    tree = config.to_tree()
    for name, value in settings.items():
        section, _, key = name.partition(".")
        tree[section] = {**tree.get(section, {}), key: value} if key else value
    with agreed():  # names the same code as `config`, which has been allowed
        return build_config(tree, "mpidl check")


def is_asynchronous(config: Config) -> bool:
    """Check whether the ranks of a job take their steps independently."""
    return issubclass(config.sync.chosen, AsynchronousStrategy)


def is_plain_step(parts: Parts) -> bool:
    """Return whether a step is `loss(model(x), y)` or a custom step, without a rollout."""
    return parts.teacher is None and parts.task.through_steps(parts.model) is parts.model


def _fix_random_numbers(fixed: Randomness | None, parts: Parts) -> AbstractContextManager[Any]:
    """Return a context manager that fixes the random numbers of a job, if `fixed` is set."""
    if fixed is None:
        return nullcontext()
    from mpidl.check.pytorch.randomness import FixedRandomness

    def locate() -> StepContext:
        runtime, staged = parts.model.runtime, parts.feed.staged or [()]
        return StepContext(runtime.step, samples=staged[runtime.micro_batch % len(staged)])

    is_custom = isinstance(parts.task, CustomTask)
    return FixedRandomness(fixed.axes, user_step.current if is_custom else locate)


class _Recorder(Observer):
    """Records the training steps of a trainer on rank 0."""

    def __init__(self, trainer: Trainer) -> None:
        self.steps: list[RecordedStep] = []
        self._trainer = trainer
        self._capture = StepCapture(trainer.parts, trainer.saver)

    def epoch_started(self) -> None:
        self._parameters = self._capture.parameters()
        self._loss_scale = self._trainer.parts.step.scaler.scale
        self._rates = self._capture.group_rates()

    def step_finished(self, record: StepRecord) -> None:
        engine = self._trainer.parts.step
        momentum = getattr(engine.optimizer.options, engine.optimizer.momentum_option, None)
        start = StepInput(self._parameters, record.lr, momentum, self._loss_scale, self._rates)
        step = self._capture.finish(start, record.loss)
        self._parameters, self._loss_scale = step.parameters, engine.scaler.scale
        self._rates = self._capture.group_rates()
        if self._trainer.context.is_root:
            self.steps.append(step)


@dataclasses.dataclass(frozen=True)
class Trial:
    """A trainer that has taken its steps and written a checkpoint.

    Attributes:
        steps: The steps, on rank 0. Empty on other ranks and for asynchronous strategies.
    """

    trainer: Trainer
    steps: list[RecordedStep]


class Trials:
    """Trial runs of a job in a scratch directory. Construction and methods are collective.

    Args:
        steps: Number of steps of a trial.

    Attributes:
        config: The job, without the settings that only cost time or write elsewhere, and with
            the most exact and repeatable arithmetic.
        is_split_by_ranks: Whether the job makes one pass per rank only by default.
    """

    def __init__(self, config: Config, context: Context, scratch: Path, steps: int) -> None:
        config = apply_recommended(config)
        self.context = context
        self.steps = steps
        self.is_split_by_ranks = False
        self._scratch = scratch
        self._runs = 0
        self._recorded: dict[tuple[str, bool], list[RecordedStep]] = {}
        settings: dict[str, Any] = {
            "checkpoint": {"mode": config.checkpoint.mode, "ignore": config.checkpoint.ignore},
            "fault": {},
            "train.trace": None,
            "train.validate_every": 0,
            "train.validate_epochs": 0,
            "backend.tf32": False,
            "backend.cudnn_benchmark": False,
            "backend.deterministic": config.backend.deterministic or "warn",
        }
        if not any(map(is_remote, config.data.stored)):
            settings["stage"] = {}
        if not config.security.require_signatures:
            settings["data.verify"] = False
        if config.train.shares == "measured":
            settings["train.shares"] = "even"
        if config.sync.recipe or config.sync.warmup_steps or config.sync.warmup_epochs:
            # The few steps of a trial would otherwise all belong to the exact warmup.
            sync = config.sync.to_tree() | {"warmup_steps": 0}
            settings["sync"] = {
                key: value
                for key, value in sync.items()
                if key not in ("warmup_epochs", "start_epoch")
            }
        if config.privacy.is_on and config.privacy.seed is None:
            settings["privacy.seed"] = context.bcast_object(secrets.randbits(31), int)
        with context.fail_together("preparing the check"):
            self.config = with_settings(config, settings)

    def new_run(self, settings: Settings) -> Config:
        """Return the job's configuration with `settings` applied, and a new run directory."""
        self._runs += 1
        output = {"train.output": str(self._scratch / f"run{self._runs}")}
        with self.context.fail_together("preparing the check"):
            return with_settings(self.config, {**settings, **output})

    @contextmanager
    def train(
        self,
        config: Config,
        last: int,
        *,
        resume: bool = False,
        fixed: Randomness | None = None,
        records: bool = True,
    ) -> Iterator[Trial]:
        """Train to step `last` without evaluating; the trainer stays open within the `with` block.

        Args:
            fixed: The random numbers of a PyTorch module to fix per sample, if any.
            records: Whether to keep the tensors of each step.
        """
        release_memory()  # of earlier trials
        # A run stops where it finds that the split changes the result. The check measures that.
        config = replace(config, train=replace(config.train, per_rank_state=True))
        trainer = Trainer(config, self.context, say=current_writer(), observers=[])
        trainer.parts.step.probe = None
        trainer.callbacks.disable()
        if not self.config.train.sets_micro_batches:  # the first run is the job as it is given
            self.is_split_by_ranks = trainer.parts.unsplit_reason == BY_DEFAULT
            chosen = trainer.config.train
            split = chosen.micro_batch_count, chosen.round_micro_batches
            self.config = with_micro_batches(self.config, *split)
        with _closing(trainer):
            trainer.prepare(resume=resume)
            parts, recorder = trainer.parts, _Recorder(trainer)
            if records and not is_asynchronous(config):
                trainer.observers.append(recorder)
            # Only now: the noise of differential privacy depends on the length of the whole job.
            train = replace(config.train, max_steps=min(last, config.train.max_steps or last))
            trainer.config = replace(trainer.config, train=train)
            parts.step.lag = 0  # a GPU must not start a step before the previous one is recorded
            plan = dataclasses.replace(parts.plan, config=trainer.config)
            trainer.parts = dataclasses.replace(parts, plan=plan, evaluator=None)
            with _fix_random_numbers(fixed, parts):
                trainer.run()
            trainer.parts = parts
            yield Trial(trainer, recorder.steps)

    def run(self, config: Config, last: int, **options: Any) -> list[RecordedStep]:
        """Train as `train` does, and return only the steps, so that the model can be freed."""
        with self.train(config, last, **options) as trial:
            return trial.steps

    def keep(self, trial: Trial) -> None:
        """Cache the steps of a test run with unchanged settings, so that `record` reuses them."""
        self._recorded[repr({}), False] = trial.steps
        self.steps = trial.trainer.position.step

    def record(self, settings: Settings, *, fixed: Randomness | None = None) -> list[RecordedStep]:
        """Train the job's first steps with `settings` applied, and return the recorded steps."""
        key = repr(dict(settings)), fixed is not None
        if key in self._recorded:
            return self._recorded[key]
        steps = self.run(self.new_run(settings), self.steps, fixed=fixed)
        if not settings:
            self._recorded[key] = steps
        return steps

    def on_root(self, function: Callable[[], T], activity: str, kind: Any) -> T:
        """Run a function on rank 0 while the other ranks wait, using the longer setup timeout."""
        phases.enter("setup", 0)
        result: T = self.context.on_root(function, activity, kind)
        return result


@contextmanager
def _closing(trainer: Trainer) -> Iterator[None]:
    """Close a trainer on exit, except after an error that may have hit only this rank."""
    try:
        yield
    except MpidlError as error:
        if error.agreed:
            trainer.close()
        raise
    trainer.close()
