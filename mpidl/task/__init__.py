"""Training tasks, such as classification and regression, with their targets and metrics.

Concepts and the modules that own them:

* Fitted transforms: `transforms.py`; `mpidl/assembly/transforms`.
"""

from mpidl.task.base import Scored, Task, TaskData, regrid
from mpidl.task.choice import AUTO, TASKS, TaskConfig, check_loss
from mpidl.task.metrics import (
    Evaluation,
    Metric,
    describe_metrics,
    format_metric,
    is_larger_better,
    is_share,
)
from mpidl.task.spec import FieldSpec, InputSpec, TargetSpec

__all__ = [
    "AUTO",
    "TASKS",
    "Evaluation",
    "FieldSpec",
    "InputSpec",
    "Metric",
    "Scored",
    "TargetSpec",
    "Task",
    "TaskConfig",
    "TaskData",
    "check_loss",
    "describe_metrics",
    "format_metric",
    "is_larger_better",
    "is_share",
    "regrid",
]
