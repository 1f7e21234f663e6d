"""The section [task], and the choice of a task by the data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

import numpy as np

from mpidl.data.schema.field import Field
from mpidl.errors import ConfigError
from mpidl.nn import LOSSES
from mpidl.options import OneOf
from mpidl.own.code import is_code
from mpidl.registry import Choice, Registry
from mpidl.task.base import Task
from mpidl.task.distill import DistillConfig
from mpidl.task.spec import InputSpec

AUTO = "auto"

# What a model is trained for: one line each.
TASKS: Registry[type[Task]] = Registry(
    "task",
    "task.name",
    {
        "classification": "mpidl.task.classification:Classification",
        "multilabel": "mpidl.task.classification:Multilabel",
        "regression": "mpidl.task.regression:Regression",
        "segmentation": "mpidl.task.classification:Segmentation",
        "rollout": "mpidl.task.rollout:Rollout",
        "language_model": "mpidl.task.language_model:LanguageModel",
        "custom": "mpidl.task.custom:CustomTask",
    },
)


class TaskConfig(Choice, frozen=True):
    """What the model is trained for, with the task's own options in the same section.

    Attributes:
        name: "auto": the label decides. One class a sample: classification; real numbers:
            regression; a class for each pixel of a field: segmentation; tokens without a label:
            language_model; a module with `training_step`: custom.
        distill: A trained model to learn from besides the targets, see docs/reference/models.md.
        best: Validation metric that chooses `best.h5` and that `train.patience` goes by, or
            "loss". "auto": that of the task (docs/reference/models.md), but the macro F1 in place
            of the accuracy if the validation set has three times as many samples of one class as of
            another. With a custom step: any term that the validation step returns.
        maximize: The metrics of a custom step or a callback for which larger is better, in
            `task.best` and `optim.plateau.metric`. By default "accuracy", "r2" and the like.
    """

    REGISTRY: ClassVar[Registry[Any]] = TASKS
    NONE: ClassVar[str] = AUTO

    name: Annotated[str, OneOf(TASKS, AUTO)] = AUTO
    distill: DistillConfig = DistillConfig()
    best: str = AUTO
    maximize: tuple[str, ...] | None = None

    def to_tree(self) -> dict[str, Any]:
        """As `Choice.to_tree`, without `maximize` if it is not set."""
        tree = super().to_tree()
        if self.maximize is None:
            tree.pop("maximize", None)
        return tree

    def decide(
        self, loss: str, features: Mapping[str, Field], labels: Mapping[str, Field]
    ) -> tuple[str, Any]:
        """Name and options of the task for a data set.

        Args:
            loss: Name of the loss, or "auto".
        """
        if self.name != AUTO:
            return self.name, self.options
        name = _decide(loss, features, labels)
        return name, TASKS[name].Options()

    def create(self, spec: InputSpec) -> Task:
        """The task of a run whose data have been looked at."""
        options = self.options if self.name != AUTO else TASKS[spec.task].Options()
        task = TASKS[spec.task](options, spec)
        task.maximized = self.maximize
        return task


def _decide(loss: str, features: Mapping[str, Field], labels: Mapping[str, Field]) -> str:
    if not labels:
        return "language_model"
    kind = AUTO if loss == AUTO else LOSSES[loss].targets
    if kind not in ("classes", "values"):
        real = all(np.dtype(field.dtype).kind == "f" for field in labels.values())
        kind = "values" if real else "classes"
    if kind == "values":
        return "regression"
    (label,) = list(labels.values())[:1]
    spatial = {field.shape[: len(label.shape)] for field in features.values()}
    pixels = len(label.shape) > 1 and spatial == {label.shape}
    return "segmentation" if pixels else "classification"


def check_loss(task: str, loss: str) -> None:
    """Refuse a loss that the task cannot be trained with."""
    if loss != AUTO and not is_code(loss) and loss not in (TASKS[task].losses or [loss]):
        fitting = ", ".join(TASKS[task].losses)
        kind = "classes" if LOSSES[loss].targets == "classes" else "real values"
        raise ConfigError(
            f"the loss {loss!r} compares {kind}: the task {task!r} takes {fitting}",
            setting="loss.name",
            remedy=f"choose one of {fitting}, or another task.name",
        )
