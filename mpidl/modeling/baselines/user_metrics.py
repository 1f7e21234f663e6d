"""Keeps the outputs of baselines out of the state of a user's `Metric`."""

from __future__ import annotations

import copy
from contextlib import suppress

from mpidl.modeling.baselines.metrics_up_to_0_9 import is_built_in_class, may_share_state
from mpidl.task import Task
from mpidl.task.metrics import Metric


def isolate_metrics(task: Task, inspects: bool | None) -> Task:
    """Return the task with copies of the user's metrics that can score the baselines.

    Args:
        inspects: The value of `train.inspect_metrics`.
    """
    isolated = copy.copy(task)
    isolated.metrics = []
    for metric in task.metrics:
        if is_built_in_class(type(metric)):
            isolated.metrics.append(metric)
        elif _scores_baselines(metric, inspects):
            with suppress(Exception):  # for example, it holds an open file
                shared = {id(task): task, id(metric.join): metric.join}
                isolated.metrics.append(copy.deepcopy(metric, shared))
    return isolated


def _scores_baselines(metric: Metric, inspects: bool | None) -> bool:
    declared = getattr(metric, "scores_baselines", None)  # it need not be a subclass
    if declared is not None:
        return bool(declared)
    return inspects is not False and not may_share_state(type(metric))
