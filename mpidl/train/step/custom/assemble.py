"""Builds the parts of a run that are particular to a custom step."""

from __future__ import annotations

from dataclasses import replace

from mpidl.assembly.custom.batches import BatchSource, select_fields
from mpidl.assembly.custom.evaluate import EvaluationPlan
from mpidl.assembly.inputs import Inputs
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.log import logger
from mpidl.step import StepContext
from mpidl.task import AUTO
from mpidl.train.evaluator import Evaluator
from mpidl.train.feed.data_sets import DataSets
from mpidl.train.step.custom.evaluator import StepEvaluator


def describe_run(config: Config, epoch_steps: int, context: Context) -> StepContext:
    """Return the part of `step.current()` that is the same throughout a run."""
    epochs = config.train.epochs
    position = StepContext(epoch_steps=epoch_steps, total_steps=epochs * epoch_steps, epochs=epochs)
    return replace(position, rank=context.rank, ranks=context.size)


def open_step_evaluator(
    config: Config, data: DataSets, inputs: Inputs, epoch_steps: int
) -> Evaluator | None:
    """Open the held-out datasets, as `open_evaluator` does for built-in tasks. Collective."""
    needed = {"task.best": "loss" if config.task.best == AUTO else config.task.best}
    if config.optim.schedule == "plateau":
        needed["optim.plateau.metric"] = config.optim.plateau.metric
    for name in sorted({*needed.values()} - {"loss"}):
        direction = "larger" if inputs.task.is_larger_better(name) else "smaller"
        logger.info(f"a {direction} {name!r} counts as better (see task.maximize)")
    position, train = describe_run(config, epoch_steps, data.context), config.train
    evaluators: list[Evaluator] = []
    for split, where in config.data.held_out.items():
        reader = data.open_held_out(split)
        with data.context.fail_together(f"checking the {split} data"):
            select_fields(config.data, reader, where)
            source = BatchSource(config, reader)
        role = "test" if evaluators else "validation"
        plan = EvaluationPlan(
            train.global_batch, train.micro_batches, replace(position, split=role)
        )
        terms = {} if evaluators else needed
        evaluators.append(StepEvaluator(inputs, reader, source, data.context, plan, terms))
    if len(evaluators) == 2:
        evaluators[0].final_test = evaluators[1]
    return evaluators[0] if evaluators else None
