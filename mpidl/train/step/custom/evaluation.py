"""Evaluates a module's `validation_step` during a run, with a dry run before training."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Literal

from mpidl.adapter.lightning.classes import is_lightning
from mpidl.assembly.custom.batches import BatchSource, select_fields
from mpidl.assembly.custom.build import step_layer
from mpidl.assembly.custom.evaluate import EvaluationPlan, evaluate_steps
from mpidl.assembly.inputs import Inputs
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.plan import RunPlan
from mpidl.errors import ConfigError, nearest
from mpidl.step import StepContext
from mpidl.task import AUTO, Evaluation
from mpidl.task.spec import StepData
from mpidl.train.evaluator import Evaluator, log_direction
from mpidl.train.feed.data_sets import DataSets


class StepEvaluator(Evaluator):
    """Runs `validation_step` on a validation or test set.

    Args:
        reader: The dataset as it was opened.
        source: Collates the batches of the dataset.
        needed: The metrics that `validation_step` must produce, keyed by the setting that requires
            each metric.

    Attributes:
        may_lack_loss: Whether a missing validation loss gives a warning instead of an error.
    """

    may_lack_loss = False

    def __init__(
        self,
        inputs: Inputs,
        reader: Any,
        source: BatchSource,
        ranks: Context,
        plan: EvaluationPlan,
        needed: Mapping[str, str],
    ) -> None:
        super().__init__(None, inputs, reader, ranks, None)
        self.source = source
        self.plan = plan
        self.needed = dict(needed)

    def plan_at(self, step: int) -> EvaluationPlan:
        """Return the batch sizes and step context for an evaluation after `step` steps."""
        position = self.plan.context
        epoch = max(step - 1, 0) // position.epoch_steps
        return replace(self.plan, context=replace(position, step=step, epoch=epoch))

    def _evaluate(self, step: int, *, is_trial: bool = False) -> Evaluation:
        inputs, plan = self.inputs, self.plan_at(step)
        return evaluate_steps(
            inputs.model, inputs.task, self.source, self._ranks, plan, is_trial=is_trial
        )

    def has_untried_last_batch(self) -> bool:
        """Return False, because `try_out` runs the smallest micro-batch."""
        return False

    def try_batch(self, index: int) -> None:
        """Run the first and the smallest micro-batch, without restoring any state. Collective."""
        self._evaluate(0, is_trial=True)

    def list_metrics(self, step: int, suffices: Callable[[list[str]], bool]) -> list[str]:
        """Return the metric names. Evaluates a few samples, and all only if names are missing."""
        with self._ranks.fail_together("saving the state of the module"):
            restore = step_layer(self.inputs.model).save_state()
        names = _names_of(self._evaluate(step, is_trial=True))
        if not suffices(names):  # a term may come from a few samples only
            names = _names_of(self._evaluate(step))
        with self._ranks.fail_together("restoring the state of the module"):
            restore()
        return names

    def try_out(self, step: int) -> None:
        """Do a dry run on a few validation and test samples, without changing state. Collective.

        Raises:
            MpidlError: The evaluation fails, or lacks a metric that a setting requires; on all
                ranks.
        """
        names = self.list_metrics(step, lambda seen: {*self.needed.values()} <= {*seen})
        if self.may_lack_loss and "loss" not in names and self.needed.pop("task.best", ""):
            logger.routed_warning(
                "the LightningModule has no validation loss, so no checkpoint is selected "
                "as best.h5; log val_loss in validation_step, or set task.best"
            )
        for setting, name in self.needed.items():
            if name not in names:
                remedy = f"return the value under the key {name!r}, or set {setting}"
                raise ConfigError(
                    f"{setting} needs the term {name!r}, but the validation step returns "
                    f"{', '.join(names) or 'no term'}",
                    setting=setting,
                    remedy=f"{remedy}; {nearest(name, names)}" if names else remedy,
                    agreed=True,
                )
        if self.final_test is not None:
            self.final_test.try_out(step)


def _names_of(result: Evaluation) -> list[str]:
    return [*([] if math.isnan(result.loss) else ["loss"]), *result.metrics]


def describe_run(config: Config, epoch_steps: int, context: Context) -> StepContext:
    """Return the part of `step.current()` that is the same throughout a run."""
    plan = RunPlan(config, epoch_steps)
    position = StepContext(
        epoch_steps=epoch_steps, total_steps=plan.total_steps, epochs=plan.epochs
    )
    return replace(position, rank=context.rank, ranks=context.size)


def open_step_evaluator(
    config: Config, data: DataSets, inputs: Inputs, epoch_steps: int
) -> Evaluator | None:
    """Open the validation and test sets of a module with `training_step`. Collective."""
    needed = {"task.best": "loss" if config.task.best == AUTO else config.task.best}
    if config.optim.schedule == "plateau":
        needed["optim.plateau.metric"] = config.optim.plateau.metric
    for name in sorted({*needed.values()} - {"loss"}):
        log_direction(inputs.task, name)
    position, train = describe_run(config, epoch_steps, data.context), config.train
    is_stored = "train" not in config.data.custom_splits
    trained = StepData(dict(data.train.manifest.fields)) if is_stored else None
    evaluators: list[Evaluator] = []
    for split, where in config.data.held_out.items():
        reader = data.open_held_out(split)
        with data.context.fail_together(f"checking the {split} data"):
            select_fields(config.data, reader, where)
            source = BatchSource(config, reader, trained)
        role: Literal["validation", "test"] = "test" if evaluators else "validation"
        plan = EvaluationPlan(
            train.global_batch, train.micro_batch_count, replace(position, split=role)
        )
        terms = {} if evaluators else needed
        evaluator = StepEvaluator(inputs, reader, source, data.context, plan, terms)
        if is_lightning(step_layer(inputs.model).module):  # Lightning does not require one either
            evaluator.may_lack_loss = config.task.best == AUTO and not train.patience
        evaluators.append(evaluator)
    if len(evaluators) == 2:
        evaluators[0].final_test = evaluators[1]
    return evaluators[0] if evaluators else None
