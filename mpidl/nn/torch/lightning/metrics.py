"""Computes a torchmetrics object over micro-batches, by merging its states as it does for DDP."""

from __future__ import annotations

from typing import Any

import torch

from mpidl.nn.torch.lightning.trainer import unsupported

_REMEDY = "log the value of the batch, or use mpidl.step.over_dataset"


def read_metric_states(metric: Any, name: str) -> list[Any]:
    """Return the states of a metric in a form that can be concatenated over micro-batches.

    Raises:
        ConfigError: The merged states would not be those of one pass over all samples.
    """
    from torchmetrics import Metric
    from torchmetrics.utilities.data import dim_zero_cat, dim_zero_mean

    kind, where = type(metric).__name__, f"self.log({name!r})"
    if not metric._reductions or sum(isinstance(part, Metric) for part in metric.modules()) > 1:
        raise unsupported(f"the metric {kind}, which wraps other metrics", where, _REMEDY)
    states = []
    for key, reduce in metric._reductions.items():
        state = getattr(metric, key)
        if reduce is dim_zero_mean or (isinstance(state, list) and reduce is not dim_zero_cat):
            raise unsupported(f"the state {key} of the metric {kind}", where, _REMEDY)
        states.append((dim_zero_cat(state) if reduce is dim_zero_cat else state[None]).detach())
    return states


def compute_metric(metric: Any, *states: Any) -> Any:
    """Return the value of a metric for the concatenated states, and leave the metric reset."""
    from torchmetrics.utilities.data import dim_zero_cat

    for (key, reduce), state in zip(metric._reductions.items(), states, strict=True):
        if reduce is dim_zero_cat:
            state = [state] if isinstance(getattr(metric, key), list) else state
        elif reduce is not None:
            state = reduce(state)
        setattr(metric, key, state)
    metric._update_count, metric._computed = 1, None
    try:
        with torch.no_grad():
            return metric.compute()
    finally:
        metric.reset()
