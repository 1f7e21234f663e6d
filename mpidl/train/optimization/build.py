"""Builds the optimizer and the learning rate schedule, from `[optim]` or the user's module."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from mpidl.comm.context import Context
from mpidl.config import Config, OptimConfig, TrainConfig
from mpidl.errors import ConfigError, nearest
from mpidl.log import logger
from mpidl.modeling.build import build_optimizer
from mpidl.nn import Model
from mpidl.nn.frozen import OF_LOSS
from mpidl.optim import LearningRate, OneCycle, Optimizer, Plateau, RunState, Schedule
from mpidl.options import Place
from mpidl.sync import AnyStrategy
from mpidl.task import Evaluation, Task
from mpidl.train.evaluator import Evaluator
from mpidl.train.step.engine import TrainingStep

if TYPE_CHECKING:
    from mpidl.train.optimization.ema import WeightAverage
    from mpidl.train.optimization.module_optimizers import ModuleOptimizers


class Rates:
    """The learning rate scheduler of a run, built from `[optim]`.

    Args:
        train: Provides the number of epochs, and the batch size that scales the peak rate.
        steps: Number of steps per epoch.
        optimizer: Receives the momentum, if the schedule changes it.
        task: Provides the metrics that the plateau schedule can monitor.

    Attributes:
        warmup: Number of warm-up steps.

    Raises:
        ConfigError: The monitored metric does not exist; on all ranks.
    """

    def __init__(
        self,
        optim: OptimConfig,
        train: TrainConfig,
        steps: int,
        optimizer: Optimizer,
        task: Task,
    ) -> None:
        self.schedule = _build(optim, optim.peak_rate(train.global_batch), train.epochs, steps)
        rises = optim.schedule != "one_cycle"
        self.warmup = int(optim.warmup_epochs * steps) if rises else 0
        self._steps = steps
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
        """Pass an evaluation to the scheduler. Mid-epoch evaluations are ignored."""
        if step % self._steps == 0:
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


def _build(config: OptimConfig, peak: float, epochs: int, steps: int) -> Schedule:
    """Build the schedule, converting its settings from epochs to steps."""
    if config.schedule == "one_cycle":
        return OneCycle(peak, epochs * steps, config.one_cycle)
    plateau = config.schedule == "plateau"
    rate = LearningRate(
        peak,
        epochs * steps,
        "constant" if plateau else config.schedule,
        int(config.warmup_epochs * steps),
        config.floor,
        [int(epoch * steps) for epoch in config.milestones],
        config.gamma,
    )
    return Plateau(rate, config.plateau) if plateau else rate


def build_run_optimizer(
    config: Config, model: Model, strategy: AnyStrategy, context: Context
) -> Optimizer:
    """Build the optimizer; a placeholder if the module defines its own optimizers. Collective.

    Raises:
        ConfigError: A setting is invalid, or would be ignored; on all ranks.
    """
    with context.fail_together("building the optimizer"):
        if find_configuring_layer(model) is not None:
            _check_settings(config, strategy)
            from mpidl.train.optimization.module_optimizers import GradientRecorder

            return GradientRecorder(strategy)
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
        return Rates(config.optim, config.train, steps, optimizer, task)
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
    from mpidl.nn.torch.lightning.classes import defines

    return any(defines(module, "configure_optimizers") for module in modules)


def find_configuring_layer(model: Model) -> Any:
    """Return the layer whose module defines `configure_optimizers`, or None."""
    return next((layer for layer in model.layers if getattr(layer, "has_optimizers", False)), None)


def _check_settings(config: Config, strategy: AnyStrategy) -> None:
    """Reject settings that have no effect or do not work with `configure_optimizers`."""
    defaults = OptimConfig.read({}, Place()).to_tree()
    given = config.optim.to_tree()
    ignored = [
        f"optim.{key}"
        for key, value in given.items()
        if value != defaults.get(key) and key not in OptimConfig.FOR_ANY_OPTIMIZER
    ]
    if "optim.name" in ignored:  # its options differ from the defaults of another optimizer
        ignored = [key for key in ignored if key.removeprefix("optim.") in OptimConfig.keys()]
    if ignored:
        raise ConfigError(
            f"{', '.join(ignored)} would be ignored: the module defines configure_optimizers",
            setting=ignored[0],
            remedy="keep only clip_norm and ema in [optim], or remove configure_optimizers",
        )
    is_sharded = strategy.shard is not strategy.parameters
    is_replicated = not is_sharded and strategy.has_identical_parameters(False)
    conflicts = {
        "parallel": (strategy.run.parts > 1, "[parallel]"),
        "privacy": (config.privacy.is_on, "[privacy]"),
        "sync.strategy": (not is_replicated, f"sync.strategy = {config.sync.strategy!r}"),
    }
    if any(name.startswith(OF_LOSS) for name in strategy.parameters.slots):
        conflicts["loss.name"] = True, "the trainable parameters of the loss"
    for setting, (is_used, name) in conflicts.items():
        if is_used:
            raise ConfigError(
                f"configure_optimizers cannot be used with {name}",
                setting=setting,
                remedy=f"remove {name}; or remove configure_optimizers, and describe the "
                "optimizer in [optim] and [[optim.groups]]",
            )
