"""Chooses the parts of a run's training step, and builds its loss, evaluator and scheduler."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from mpidl.assembly.build import (
    adapt_loss,
    build_chosen_loss,
    follow_series_order,
    try_loss,
)
from mpidl.assembly.custom_loss import (
    choose_trial_rows,
    has_own_loss,
    loss_of_model,
    read_trial_samples,
    record_loss_trial,
)
from mpidl.assembly.evaluate import preserving_key
from mpidl.assembly.inputs import Inputs
from mpidl.assembly.module_search import PACKING_TASKS, skip_ignored_outputs
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data import Reader
from mpidl.data.storage.mixture import Mixture
from mpidl.nn import Forward, Loss
from mpidl.nn.layers.tiled import Tiled
from mpidl.optim import Optimizer
from mpidl.sync import AnyStrategy
from mpidl.task import Task
from mpidl.train.coupled_loss import needs_gather
from mpidl.train.evaluator import Evaluator, open_evaluator
from mpidl.train.feed.batches import Feed
from mpidl.train.feed.data_sets import DataSets
from mpidl.train.observers.events import Observers
from mpidl.train.optimization.build import (
    Rates,
    build_rates,
)
from mpidl.train.step.engine import StepOptions, StepParts, TrainingStep

if TYPE_CHECKING:
    from mpidl.adapter.loss import TorchLoss
    from mpidl.parallel.ranks import Division
    from mpidl.train.feed.teacher import Teacher
    from mpidl.train.optimization.module_optimizers import ModuleOptimizers


@dataclass(frozen=True)
class StepPieces:
    """The components from which the training step and the evaluator are built."""

    data: DataSets
    task: Task
    feed: Feed
    strategy: AnyStrategy
    optimizer: Optimizer
    options: StepOptions
    observers: Observers

    @property
    def are_queued(self) -> bool:
        """Return whether steps can run on a GPU without host synchronization."""
        ops = self.feed.inputs.model.ops
        if ops.name == "numpy":
            return False
        from mpidl.train.step.device_step import can_queue

        return can_queue(ops, self.strategy, self.optimizer, self.options)


class AssembledStep(NamedTuple):
    """A training step, and the components that are built together with it."""

    step: TrainingStep
    evaluator: Evaluator | None
    rate: Rates | ModuleOptimizers
    custom_loss: Loss | None = None


def build_standard_step(
    config: Config, pieces: StepPieces, teacher: Teacher | None, division: Division | None
) -> AssembledStep:
    """Build the step and the evaluator of a model with a loss and a built-in task. Collective."""
    data = pieces.data
    task = pieces.task
    options = pieces.options
    inputs = pieces.feed.inputs
    context = data.context
    model = inputs.model
    through = options.through or model
    chosen = _build_loss(config, inputs, through, data.train, context)
    loss = adapt_loss(chosen, task)
    data_ranks = division.data_ranks if division else context
    offer = None
    if task.spec.needs_samples:
        from mpidl.assembly.samples import offer_samples

        offer = partial(offer_samples, config=config)
    evaluator = open_evaluator(data, task, loss, inputs, config.model, data_ranks, division, offer)
    if teacher is not None:
        through, loss = teacher.teach(through, loss, task, config.task.distill)
        options = replace(options, through=through)
    loss.check_outputs((model.ends if division else through).output_shape)
    rate, parts = _choose_update(config, pieces, evaluator)
    components = (model, loss, pieces.strategy, pieces.optimizer)
    step: TrainingStep
    if division is not None:
        from mpidl.train.step.divided import DividedStep

        step = DividedStep(*components, division, options, pieces.observers)
    else:
        if chosen.is_own and needs_gather(config, chosen, pieces.strategy, options.micro_batches):
            from mpidl.train.step.parts.gathered import GatheredPasses

            logger.info("the loss may couple samples, so it gets the outputs of the whole batch")
            parts = replace(parts, passes=GatheredPasses)
        elif pieces.are_queued:
            from mpidl.train.step.device_step import QueuedModelExecutor

            parts = replace(parts, executor=QueuedModelExecutor)
        step = TrainingStep(*components, context, options, pieces.observers, _parts=parts)
    step.dynamic.accepts_conflicts = bool(config.train.per_rank_state)
    step.shared.python.add_loss(chosen)
    return AssembledStep(step, evaluator, rate, chosen if chosen.is_own else None)


def build_custom_step(config: Config, pieces: StepPieces) -> AssembledStep:
    """Build the step and the evaluator of a module with `training_step`. Collective."""
    from mpidl.assembly.custom.batches import BatchSource
    from mpidl.assembly.custom.build import step_layer
    from mpidl.train.step.custom.device import QueuedCustomExecutor
    from mpidl.train.step.custom.engine import CustomPasses
    from mpidl.train.step.custom.evaluation import describe_run, open_step_evaluator
    from mpidl.train.step.custom.probe import SplitProbe

    inputs = pieces.feed.inputs
    steps = pieces.feed.loader.steps
    context = pieces.data.context
    position = describe_run(config, steps, context)
    source = BatchSource(config, pieces.data.train)
    evaluator = open_step_evaluator(config, pieces.data, inputs, steps)
    rate, parts = _choose_update(config, pieces, evaluator)
    parts = replace(parts, passes=partial(CustomPasses, position=position))
    if pieces.are_queued:
        parts = replace(parts, executor=QueuedCustomExecutor)
    no_loss: Any = None
    components = (inputs.model, no_loss, pieces.strategy, pieces.optimizer)
    step = TrainingStep(*components, context, pieces.options, pieces.observers, _parts=parts)
    step.dynamic.accepts_conflicts = bool(config.train.per_rank_state)
    if not config.train.loss_per_micro_batch:
        count = step.micro_batches * (1 if pieces.strategy.averages_locally else context.size)
        step.probe = SplitProbe(step_layer(inputs.model), source, config.train, position, count).run
    return AssembledStep(step, evaluator, rate)


def _choose_update(
    config: Config, pieces: StepPieces, evaluator: Evaluator | None
) -> tuple[Rates | ModuleOptimizers, StepParts]:
    """Return the scheduler, and the default parts with the update that it needs. Collective."""
    model = pieces.feed.inputs.model
    with pieces.data.context.fail_together("building the optimizer"):
        rate = build_rates(config, model, pieces.strategy, pieces.optimizer, pieces.task, evaluator)
    if isinstance(rate, Rates):
        return rate, StepParts()
    from mpidl.train.step.parts.phased import PhasedUpdate

    return rate, StepParts(update=partial(PhasedUpdate, optimizers=rate))


def _build_loss(
    config: Config, inputs: Inputs, through: Forward, reader: Reader | Mixture, context: Context
) -> Loss:
    """Build the configured loss and test it on a small batch. Collective."""
    task, model = inputs.task, inputs.model
    through = task.through_samples(model) if task.spec.tiles else through
    shape = through.output_shape
    if isinstance(through, Tiled) and not model.parameters.gathers_in_passes:
        with context.fail_together("measuring the margin of tiles"), preserving_key(model.runtime):
            _ = through.margins  # a tile that is too small must not cost an epoch
    with context.fail_together("trying the loss"):
        loss = loss_of_model(model) or build_chosen_loss(config.loss, task, model.ops)
        follow_series_order(loss, task)
        is_combined = config.task.distill.run or config.parallel.sequence > 1
        loss.has_weights &= not (is_combined or config.privacy.is_on)
        # With differential privacy, nothing may depend on the samples without noise.
        is_read = loss.is_own and inputs.rows is None and not config.privacy.is_on
    if is_read:
        reader.verify_together(choose_trial_rows(len(reader), task, shape))
    with context.fail_together("trying the loss"):
        samples = read_trial_samples(reader, task, shape) if is_read else None
        example = getattr(model.layers[0], "example_outputs", None)
        torch_loss = cast("TorchLoss", loss) if has_own_loss(config.loss) else None
        if torch_loss and task.spec.task in PACKING_TASKS:
            torch_loss.prefers_stored_form = True
        if torch_loss:
            torch_loss.finds_sums = not config.train.loss_per_micro_batch
        try_loss(loss, task, shape, reader.fields, samples, example)
    if torch_loss:
        # Other processors may round otherwise, but all ranks must take the same collectives.
        findings = loss.depends_on_split, loss.may_depend_on_split, torch_loss.is_sum
        agreed = context.bcast_object(findings, tuple[bool, bool, bool])
        loss.depends_on_split, loss.may_depend_on_split, torch_loss.is_sum = agreed
        task.spec = inputs.spec = record_loss_trial(task.spec, torch_loss)
        if task.spec.meaning.skips_idle_outputs:
            skip_ignored_outputs(model, torch_loss.ignored_outputs)
    if loss.is_own and task.spec.target.weights:
        logger.info("data.spatial_weights applies to the metrics, but not to a custom loss")
    if torch_loss and torch_loss.form_warning and context.is_root:
        logger.warning(f"{config.loss.name}: {torch_loss.form_warning}")
    loss.runtime = model.runtime
    return loss
