"""Former names in mpidl.fleet, and what they did."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from mpidl.former.rows import Call, Name, Names

_BY = "mpidl.former.tables.fleet"
NAMES: dict[str, Names] = {
    "mpidl.fleet": {
        "STRATEGIES": Name("mpidl.sync.STRATEGIES", by="mpidl.sync.former:STRATEGY_NAMES"),
    },
    "mpidl.fleet:DistributedStrategy": {"others": "options"},
    "mpidl.fleet:DistributedOptimizer": {
        "claims": "iterate_steps",
        "count_of": "loss_divisor",
        "ready": "on_gradients_ready",
        "settle": "synchronize",
    },
}
CALLS = {
    "mpidl.fleet:DistributedStrategy.__init__": Call(
        "DistributedStrategy(name, options), with all options of [sync] in one",
        by=f"{_BY}:join_options",
    ),
    "mpidl.fleet:DistributedOptimizer.step": Call(
        "step(lr, count=samples)", by=f"{_BY}:step_uncounted"
    ),
    "mpidl.fleet:distributed_optimizer": Call(
        "distributed_optimizer(optimizer, model)", by=f"{_BY}:with_latest_model"
    ),
}


GIVEN: list[Any] = []  # the last model of `fleet.distributed_model`


def with_latest_model(new: Callable[..., Any], optimizer: Any, model: Any = None) -> Any:
    """Without a model that of `distributed_model` is meant."""
    return new(optimizer, *([model] if model is not None else GIVEN))


def join_options(
    new: Callable[..., Any],
    strategy: Any,
    name: str = "allreduce",
    options: Mapping[str, Any] | None = None,
    others: Mapping[str, Any] | None = None,
) -> None:
    """Options of a strategy and those of [sync] were apart."""
    new(strategy, name, {**(others or {}), **(options or {})})


def step_uncounted(
    new: Callable[..., Any],
    optimizer: Any,
    lr: float,
    *,
    loss: float = 0.0,
    correct: float = 0.0,
    count: int = 0,
) -> Any:
    """The samples are those that the loss was divided by; else all ranks count alike."""
    known = optimizer._passes.samples
    return new(optimizer, lr, count=1 if known is None else known, loss=loss, correct=correct)
