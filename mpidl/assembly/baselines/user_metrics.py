"""Keeps the outputs of baselines out of the state of a user's `Metric`."""

from __future__ import annotations

import copy
from contextlib import suppress

from mpidl.task import Task


def isolate_metrics(task: Task) -> Task:
    """Return the task with copies of the user's metrics that can score the baselines."""
    isolated = copy.copy(task)
    isolated.metrics = []
    for metric in task.metrics:
        if type(metric).__module__.partition(".")[0] == "mpidl":
            isolated.metrics.append(metric)
        elif getattr(metric, "scores_baselines", False):  # it need not be a subclass
            with suppress(Exception):  # for example, it holds an open file
                shared = {id(task): task, id(metric.join): metric.join}
                isolated.metrics.append(copy.deepcopy(metric, shared))
    return isolated
