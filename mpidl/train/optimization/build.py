"""Builds the optimizer and the learning rate schedule, from `[optim]` or the user's module."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from mpidl.assembly.build import build_optimizer
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.features import RunFeatures
from mpidl.config.plan import RunPlan
from mpidl.errors import ConfigError, nearest
from mpidl.nn import Model
from mpidl.nn.frozen import OF_LOSS
from mpidl.optim import LearningRate, OneCycle, Optimizer, Plateau, RunState, Schedule
from mpidl.step import activate
from mpidl.sync import AnyStrategy
from mpidl.sync.conflicts import ActiveFeatures
from mpidl.task import Evaluation, Task
from mpidl.train.evaluator import Evaluator
from mpidl.train.step.engine import TrainingStep

if TYPE_CHECKING:
    from mpidl.adapter.module import TorchModule
    from mpidl.train.optimization.ema import WeightAverage
    from mpidl.train.optimization.module_optimizers import ModuleOptimizers


class Rates:
    """The learning rate scheduler of a run, built from `[optim]`.

    Args:
        optimizer: Receives the momentum, if the schedule changes it.
        task: Provides the metrics that the plateau schedule can monitor.

    Attributes:
        warmup: Number of warm-up steps.

    Raises:
        ConfigError: The monitored metric does not exist; on all ranks.
    """

    def __init__(self, plan: RunPlan, optimizer: Optimizer, task: Task) -> None:
        optim = plan.config.optim
        self.schedule = _build(plan)
        self.warmup = plan.warmup_steps
        self._optimizer = optimizer
        self._metric = optim.plateau.metric
        self._maximize = task.is_larger_better(self._metric)
        self._has_new_metric = False
        known = ("loss", *task.metric_names)
        if optim.schedule == "plateau" and task.declares_metrics and self._metric not in known:
            raise ConfigError(
                f"the task {task.spec.task!r} has no metric {self._metric!r}",
                setting="optim.plateau.metric",
                remedy=nearest(self._metric, known),
                agreed=True,
            )

    def at(self, step: int) -> float:
        """Return the learning rate of the zero-based `step`, and set the optimizer's momentum."""
        momentum = self.schedule.momentum(step)
        if momentum is not None:
            self._optimizer.use_momentum(momentum)
        return self.schedule.at(step)

    def observe(self, result: Evaluation, step: int) -> None:
        """Pass a scheduled evaluation to the scheduler."""
        value = {**result.metrics, "loss": result.loss}.get(self._metric, math.nan)
        self.schedule.observe(value, maximize=self._maximize)

    def note_changes(self, changed: Collection[str], step: int) -> None:
        """Make the next `load_state` discard the best value if the monitored metric has changed.

        Args:
            changed: The settings that differ from the checkpoint's.
            step: The step of the checkpoint.
        """
        self._has_new_metric = "optim.plateau.metric" in changed or "task.maximize" in changed

    def state(self) -> RunState:
        return self.schedule.state()

    def load_state(self, state: RunState) -> None:
        if self._has_new_metric:
            self._has_new_metric = False
            state.take_number("best", 0)
        self.schedule.load_state(state)


def _build(plan: RunPlan) -> Schedule:
    config = plan.config.optim
    peak = config.peak_rate(plan.config.train.global_batch)
    if config.schedule == "one_cycle":
        return OneCycle(peak, plan.total_steps, config.one_cycle)
    plateau = config.schedule == "plateau"
    rate = LearningRate(
        peak,
        plan.total_steps,
        "constant" if plateau else config.schedule,
        plan.warmup_steps,
        config.floor,
        plan.milestones,
        config.gamma,
    )
    return Plateau(rate, config.plateau) if plateau else rate


def build_run_optimizer(
    config: Config, model: Model, strategy: AnyStrategy, context: Context
) -> Optimizer:
    """Build the optimizer, or the counterpart of the module's own optimizers. Collective.

    Raises:
        ConfigError: A setting is invalid, or would be ignored; on all ranks.
    """
    with context.fail_together("building the optimizer"):
        if (layer := find_configuring_layer(model)) is not None:
            return _build_for_module(config, layer, strategy)
        modules = [layer.module for layer in model.layers if hasattr(layer, "module")]
        if modules and _configures_optimizers(modules):
            logger.info("task.name is set, so training_step and configure_optimizers are not used")
        optimizer = build_optimizer(config.optim, strategy.shard, model.ops)
        if config.optim.groups:
            from mpidl.train.optimization.groups import assign_groups

            optimizer.groups = assign_groups(config.optim, model.parameters)
        return optimizer


def build_rates(
    config: Config,
    model: Model,
    strategy: AnyStrategy,
    optimizer: Optimizer,
    task: Task,
    evaluator: Evaluator | None,
) -> Rates | ModuleOptimizers:
    """Return the learning rate scheduler, or the module's own optimizers and schedulers."""
    steps = strategy.run.epoch_steps
    layer = find_configuring_layer(model)
    if layer is None:
        return Rates(RunPlan(config, steps), optimizer, task)
    from mpidl.train.optimization.module_optimizers import ModuleOptimizers
    from mpidl.train.step.custom.evaluation import describe_run  # imports PyTorch

    logger.info("the optimizer and the learning rate come from the module's configure_optimizers")
    strategy.replicated = False  # a rank may be lost after some of a step's updates
    position = describe_run(config, steps, strategy.context)
    optimizers = ModuleOptimizers(layer, strategy.context, position, evaluator)
    while evaluator is not None and not config.optim.ema:
        evaluator.weights = optimizers.applied
        evaluator = evaluator.final_test
    return optimizers


def build_ema(
    config: Config, step: TrainingStep, evaluator: Evaluator | None
) -> WeightAverage | None:
    """Return the moving average of the weights, or None if `optim.ema` is not set."""
    if not config.optim.ema:
        return None
    from mpidl.train.optimization.ema import WeightAverage

    return WeightAverage(config.optim.ema, step, evaluator)


def _configures_optimizers(modules: list[Any]) -> bool:
    from mpidl.adapter.lightning.classes import defines

    return any(defines(module, "configure_optimizers") for module in modules)


def find_configuring_layer(model: Model) -> Any:
    """Return the layer whose module defines `configure_optimizers`, or None."""
    return next((layer for layer in model.layers if getattr(layer, "has_optimizers", False)), None)


def _build_for_module(config: Config, layer: TorchModule, strategy: AnyStrategy) -> Optimizer:
    """Return the optimizer of the step for a module with `configure_optimizers`.

    With ZeRO it has the rule of the module's optimizer. Otherwise it only records the gradients.
    """
    from mpidl.adapter.optim import BoundOptimizers
    from mpidl.train.optimization.module_optimizers import GradientRecorder
    from mpidl.train.optimization.sharded import find_sharded_rule
    from mpidl.train.step.custom.evaluation import describe_run

    is_zero = config.sync.strategy == "zero"
    is_whole = strategy.shard is strategy.parameters and strategy.has_identical_parameters(False)
    features: ActiveFeatures = {
        "module_optimizers": True,
        "averaging": not (is_zero or is_whole),
        "trained_loss": any(name.startswith(OF_LOSS) for name in strategy.parameters.slots),
    }
    is_summed = config.sync.chosen.sums_gradients(config.sync.options)
    rule = None
    # This call only inspects the result. The optimizers are created once the weights are set.
    if is_zero or not (is_summed or strategy.context.is_connected):
        with activate(describe_run(config, strategy.run.epoch_steps, strategy.context)):
            first, *others = BoundOptimizers(layer).optimizers
        rule = find_sharded_rule(first)
        features |= {"several_optimizers": bool(others), "other_optimizer": rule is None}
    RunFeatures(config).check(features | ({"altered_sums": False} if is_zero else {}))
    if is_zero and rule is not None:
        return rule(strategy.shard, strategy.parameters.ops)
    return GradientRecorder(strategy)
