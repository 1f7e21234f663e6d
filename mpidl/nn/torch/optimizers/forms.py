"""Reads the result of `configure_optimizers`, in the forms that Lightning accepts."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau

from mpidl.errors import ConfigError, nearest

_OPTIMIZER_KEYS = ("optimizer", "lr_scheduler", "monitor")
_SCHEDULER_KEYS = (
    *("scheduler", "interval", "frequency"),
    *("monitor", "strict", "reduce_on_plateau", "name"),
)
_FORMS = (
    'return an optimizer, a dict with "optimizer" and "lr_scheduler", a list of either, or two '
    "lists: [optimizers], [schedulers]"
)


@dataclass(frozen=True)
class SchedulerConfig:
    """A learning rate scheduler, and when it steps.

    Attributes:
        phase: Index of its optimizer.
        interval: "step" or "epoch".
        frequency: It steps after every so many steps of an epoch, or after every so many epochs.
        monitor: The metric that its `step` takes; empty if it takes none.
        strict: Whether a missing metric is an error.
    """

    scheduler: Any
    phase: int
    interval: str
    frequency: int
    monitor: str
    strict: bool

    @property
    def is_suspicious(self) -> bool:
        """Whether a scheduler that is designed for steps follows epochs."""
        return isinstance(self.scheduler, OneCycleLR) and self.interval == "epoch"


def optimizer_error(what: str, remedy: str) -> ConfigError:
    """Return an error about the result of `configure_optimizers`."""
    return ConfigError(what, where="configure_optimizers", setting="model.name", remedy=remedy)


def read_optimizers(result: Any) -> tuple[list[Any], list[SchedulerConfig]]:
    """Return the optimizers in the order of their phases, and the schedulers.

    Raises:
        ConfigError: The result has an unknown form, or contains something that is not supported.
    """
    entries = list(result) if isinstance(result, list | tuple) else [result]
    schedulers: list[tuple[Any, Any]] = []  # each with the metric that is named beside it
    if len(entries) == 2 and isinstance(entries[0], list | tuple):
        entries, listed = entries
        listed = listed if isinstance(listed, list | tuple) else [listed]
        schedulers = [(scheduler, None) for scheduler in listed]
    optimizers = []
    for entry in entries:
        config = entry if isinstance(entry, Mapping) else {"optimizer": entry}
        if "frequency" in config:
            remedy = "return None from training_step in the steps that skip this optimizer"
            raise optimizer_error("an optimizer cannot have a frequency", remedy)
        _check_keys(config, _OPTIMIZER_KEYS)
        optimizers.append(_check_optimizer(config.get("optimizer")))
        if config.get("lr_scheduler") is not None:
            schedulers.append((config["lr_scheduler"], config.get("monitor")))
    if not optimizers:
        raise optimizer_error("expected at least one optimizer, got none", _FORMS)
    return optimizers, [_read_scheduler(*pair, optimizers) for pair in schedulers]


def _check_keys(config: Mapping[Any, Any], known: Collection[str]) -> None:
    for key in config:
        if key not in known:
            raise optimizer_error(f"unknown key {key!r}", nearest(str(key), known))


def _check_optimizer(optimizer: Any) -> Any:
    methods = ("param_groups", "step", "state_dict", "load_state_dict")
    if not all(hasattr(optimizer, name) for name in methods):
        raise optimizer_error(f"expected an optimizer, got {type(optimizer).__name__}", _FORMS)
    if isinstance(optimizer, torch.optim.SparseAdam):
        raise optimizer_error(
            "SparseAdam requires sparse gradients, but gradients are dense after the all-reduce",
            "use Adam, Adagrad or SGD; embeddings may keep sparse=True",
        )
    return optimizer


def _read_scheduler(entry: Any, monitor: Any, optimizers: list[Any]) -> SchedulerConfig:
    config = entry if isinstance(entry, Mapping) else {"scheduler": entry}
    _check_keys(config, _SCHEDULER_KEYS)
    scheduler: Any = config.get("scheduler")
    name = type(scheduler).__name__
    methods = ("optimizer", "step", "state_dict", "load_state_dict")
    if not all(hasattr(scheduler, method) for method in methods):
        raise optimizer_error(f"expected a scheduler, got {name}", _FORMS)
    if scheduler.optimizer not in optimizers:
        raise optimizer_error(f"the optimizer of {name} is not returned", _FORMS)
    interval, frequency = config.get("interval", "epoch"), config.get("frequency", 1)
    if interval not in ("step", "epoch"):
        raise optimizer_error(f"the interval of {name} is {interval!r}", 'use "step" or "epoch"')
    if type(frequency) is not int or frequency < 1:
        raise optimizer_error(f"the frequency of {name} is {frequency!r}", "use a positive integer")
    monitor = config.get("monitor") or monitor
    if not config.get("reduce_on_plateau", isinstance(scheduler, ReduceLROnPlateau)):
        monitor = ""
    elif not (monitor and isinstance(monitor, str)):
        remedy = 'return "lr_scheduler": {"scheduler": scheduler, "monitor": "val_loss"}'
        raise optimizer_error(f"{name} requires the name of a metric to monitor", remedy)
    try:
        inspect.signature(scheduler.step).bind(*[0.0] * bool(monitor))
    except TypeError as error:
        remedy = "wrap it in a subclass of LRScheduler, or express the schedule with LambdaLR"
        raise optimizer_error(f"cannot call {name}.step: {error}", remedy) from None
    phase, strict = optimizers.index(scheduler.optimizer), bool(config.get("strict", True))
    return SchedulerConfig(scheduler, phase, interval, frequency, monitor, strict)
