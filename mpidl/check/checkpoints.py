"""Checks that a job can evaluate, resumes exactly, and saves a model that reloads unchanged."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.evaluate import CheckedReader
from mpidl.check.causes import Cause
from mpidl.check.compare import (
    ROUNDING,
    compare_exactly,
    compare_tensors,
    compare_within_noise,
    measure_noise,
)
from mpidl.check.findings import CheckResult, Difference
from mpidl.check.steps import StepCapture, Tensors, free_device_buffers, split_flat
from mpidl.check.trials import Trial, Trials
from mpidl.comm import phases
from mpidl.data.admission import readers_of
from mpidl.data.schema.field import Arrays
from mpidl.data.storage.reader import Reader
from mpidl.errors import MpidlError
from mpidl.inference.predict import Predictor
from mpidl.nn.frozen import OF_LOSS
from mpidl.task import Evaluation, Task
from mpidl.task.custom import CustomTask
from mpidl.train.assemble import Parts
from mpidl.train.torch_flags import torch_flags

BATCHES = 2  # global batches of held-out samples that are evaluated
GROWTH = 8  # factor by which their number grows if they are not enough


class FirstSamples(CheckedReader):
    """The first samples of a dataset, at most `limit`."""

    def __init__(self, reader: Reader, task: Task, limit: int) -> None:
        super().__init__(reader, task.missing_in(reader.fields))
        self._limit = limit

    def __len__(self) -> int:
        return min(super().__len__(), self._limit)


def limit_evaluator(evaluator: Any, limit: int) -> Any:
    """Return a copy of an evaluator that takes at most `limit` samples."""
    shortened = copy.copy(evaluator)
    if hasattr(evaluator, "source"):
        shortened.source = evaluator.source.first(limit)
    else:
        shortened.reader = FirstSamples(evaluator.reader, evaluator.inputs.task, limit)
    return shortened


def _evaluate_few(
    evaluator: Any, limit: int, run: Callable[[Any], Evaluation]
) -> tuple[Any, Evaluation]:
    """Evaluate as few samples as give a result; return their evaluator and the result. Collective.

    A metric such as the AUC is undefined on the first samples of a sorted dataset, so a failure
    counts only on the whole dataset.
    """
    while limit < len(evaluator.reader):
        try:
            result = run(shortened := limit_evaluator(evaluator, limit))
            if _has_valid_loss(evaluator, result):
                return shortened, result
        except MpidlError as error:
            if not error.agreed:
                raise
        limit *= GROWTH
    return evaluator, run(evaluator)


def _has_valid_loss(evaluator: Any, result: Evaluation) -> bool:
    # A custom step rejects terms that are not finite itself, and need not return a loss.
    return hasattr(evaluator, "source") or math.isfinite(result.loss)


def check_evaluation(trial: Trial) -> CheckResult:
    """Check that evaluation works on a few validation and test samples. Collective."""
    validation = trial.trainer.parts.evaluator
    if validation is None:
        return CheckResult(
            "not checked", "the job has no held-out data", remedy="set data.validation"
        )
    limit, step = BATCHES * trial.trainer.config.train.global_batch, trial.trainer.position.step
    phases.enter("evaluate")
    results = []
    for evaluator in filter(None, (validation, validation.final_test)):
        results.append(_evaluate_few(evaluator, limit, lambda few: few.run(step))[1])
        if not _has_valid_loss(evaluator, results[-1]):
            return CheckResult(
                "failed",
                f"the loss on {evaluator.reader.folder} is {results[-1].loss}",
                cause="the model's outputs or the loss are not finite in evaluation mode",
                remedy="look at the code that runs only in evaluation, and at 'mpidl look DATA'",
            )
    return CheckResult("passed", f"{results[0].describe()} on {results[0].samples:,} samples")


SAMPLES = 8  # on which the outputs of the reloaded model are compared
NONDETERMINISTIC = 1e-3  # identical runs whose gradients differ more have unseeded random numbers


def check_resume(trials: Trials) -> CheckResult:
    """Stop the job halfway, resume it, and compare it with the uninterrupted job. Collective."""
    if trials.steps < 2:
        remedy = "raise train.epochs or train.max_steps"
        return CheckResult("not checked", "the job has only one step", remedy=remedy)
    stop, config, uninterrupted = trials.steps // 2, trials.new_run({}), trials.record({})
    steps = trials.run(config, stop) + trials.run(config, trials.steps, resume=True)
    difference: Difference | None = trials.on_root(
        lambda: compare_exactly(steps, uninterrupted), "comparing steps", Difference | None
    )
    if difference is None:
        return CheckResult("passed", f"bit for bit; stopped after step {stop}")
    cause = Cause.of("unsaved")
    # Nondeterministic kernels may agree by chance until the stop.
    repeated = trials.run(trials.new_run({}), trials.steps)
    noise: float = trials.on_root(
        lambda: max(measure_noise(uninterrupted, run) for run in (repeated, steps[:stop])),
        "comparing steps",
        float,
    )
    limit = max(NONDETERMINISTIC, ROUNDING[config.train.precision].tolerance)
    if noise > limit or (difference.step <= stop and not noise):
        cause = Cause.of("unseeded")
    elif noise:
        difference = trials.on_root(
            lambda: compare_within_noise(steps, uninterrupted, repeated),
            "comparing steps",
            Difference | None,
        )
    if difference is None:
        agreement = f"as close as two runs with these nondeterministic kernels ({noise:.0e})"
        return CheckResult("passed", f"{agreement}; stopped after step {stop}")
    detail = f"{difference.describe()}; stopped after step {stop}"
    return CheckResult("failed", detail, difference, cause.text, cause.remedy)


def check_reload(trials: Trials, trial: Trial) -> CheckResult:
    """Load the last checkpoint as `mpidl predict` does, and compare the two models. Collective.

    The model of `trial` cannot be used afterwards.
    """
    trainer, context = trial.trainer, trials.context
    parts, step = trainer.parts, trainer.position.step
    is_split = parts.step.division is not None
    with parts.evaluation_weights(), torch_flags(trainer.config.backend, parts.model):
        parameters = StepCapture(parts, trainer.saver).parameters()
        probe = None if is_split else _probe(trial)
    free_device_buffers(parts)

    def compare() -> Difference | None:
        path = Path(trainer.saver.files.saved or trainer.output)
        predictor = Predictor(path, context.alone(), backend=trainer.config.backend.name)
        model = predictor.model
        flat = np.asarray(model.ops.to_host(model.parameters.values))
        every = split_flat(model, flat, model.parameters.slots)  # also those that were frozen
        loaded = {name: values for name, values in every.items() if name in parameters}
        of_model = {n: values for n, values in parameters.items() if not n.startswith(OF_LOSS)}
        difference = compare_tensors(step, "parameter", loaded, of_model)
        if difference is not None or probe is None:
            return difference
        precision = trainer.config.train.precision  # predictions are computed in float32
        tolerance = 4 * ROUNDING[precision].tolerance
        outputs, repeat = probe
        with torch_flags(trainer.config.backend, model):
            return compare_tensors(step, "output", repeat(predictor), outputs, tolerance)

    difference: Difference | None = trials.on_root(compare, "reloading", Difference | None)
    if difference is not None:
        cause = Cause.of("reloaded")
        return CheckResult("failed", difference.describe(), difference, cause.text, cause.remedy)
    return CheckResult("passed", f"same parameters{' and outputs' if probe and probe[0] else ''}")


def _probe(trial: Trial) -> tuple[Tensors, Callable[[Predictor], Tensors]]:
    """Return the model's outputs on a few samples, and a function to recompute them. Collective."""
    parts, context = trial.trainer.parts, trial.trainer.context
    if isinstance(parts.task, CustomTask):
        return _probe_step(trial)
    with context.fail_together("reading samples"):
        samples = FirstSamples(readers_of(parts.data.train)[0], parts.task, SAMPLES)
        arrays = samples.read(0, len(samples))
    with context.fail_together("predicting with the trained model"):
        outputs = _predict(parts, arrays)

    def repeat(predictor: Predictor) -> Tensors:
        predictor.model.runtime.key = parts.model.runtime.key  # a module may be random
        return {"": predictor.outputs(arrays)}

    return {"": outputs}, repeat


def _probe_step(trial: Trial) -> tuple[Tensors, Callable[[Predictor], Tensors]]:
    """Return a module's validation metrics, and a function that recomputes them after a reload."""
    from mpidl.assembly.custom.evaluate import evaluate_steps

    trainer = trial.trainer
    if trainer.parts.evaluator is None:
        return {}, lambda predictor: {}
    parts, limit = trainer.parts, trainer.config.train.global_batch

    def evaluate(model: Any, context: Any, evaluator: Any) -> Evaluation:
        plan = evaluator.plan_at(trainer.position.step)
        return evaluate_steps(model, parts.task, evaluator.source, context, plan)

    def as_tensors(result: Evaluation) -> Tensors:
        return {name: np.array([value]) for name, value in result.record().items()}

    few, result = _evaluate_few(
        parts.evaluator, limit, partial(evaluate, parts.model, trainer.context)
    )
    return as_tensors(result), lambda predictor: as_tensors(
        evaluate(predictor.model, trainer.context.alone(), few)
    )


def _predict(parts: Parts, arrays: Arrays) -> NDArray[Any]:
    inputs = parts.feed.inputs
    outputs, _ = inputs.task.through_samples(parts.model).forward(inputs.features(arrays))
    return np.array(parts.model.ops.to_host(outputs), np.float32)
