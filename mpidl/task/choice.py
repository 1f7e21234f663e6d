"""The [task] settings, and the automatic selection of a task from the labels."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

import numpy as np

from mpidl.base.registry import Choice, Registry
from mpidl.base.usercode.code import is_code
from mpidl.data.schema.field import Field
from mpidl.data.schema.plan import ReadingPlan
from mpidl.errors import ConfigError
from mpidl.nn import LOSSES
from mpidl.options import OneOf, Section
from mpidl.task.base import Task
from mpidl.task.distill import DistillConfig
from mpidl.task.limits import Limit
from mpidl.task.spec import CUSTOM_LOSS, InputSpec

AUTO = "auto"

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
        "custom_loss": "mpidl.task.custom_loss:CustomLossTask",
        "custom": "mpidl.task.custom:CustomTask",
    },
)


class TaskConfig(Choice, frozen=True):
    """The training task. The options of the selected task go in the same section.

    Attributes:
        name: The task. "auto" infers it: classification for one class per sample, regression for
            floating-point labels, segmentation for one class per pixel, language_model for tokens
            without a label, custom_loss for a module with a custom loss if no output fits the
            label, and custom for a module with `training_step`.
        distill: Knowledge distillation from a trained teacher model; see docs/reference/models.md.
        best: Validation metric, or "loss", that selects `best.h5` and drives early stopping
            (`train.patience`). "auto" uses the task's default (docs/reference/models.md), but
            replaces accuracy with macro F1 if one class has three times as many validation samples
            as another. With a custom step, any named value that `validation_step` returns is
            allowed.
        maximize: Metrics of a custom step or callback for which larger is better, when used in
            `task.best` or `optim.plateau.metric`. By default, names such as "val_accuracy", "dice"
            and "auc" are maximized, and names such as "mae" and "error" are minimized. Any other
            name needs this setting; [] minimizes it.
        predict_change: Residual forecasting, for windows, maps and rollouts: the model gets the
            earlier steps minus the last one, and predicts the change in units of its spread.
        linear_path: Fit ridge or logistic regression before training, and add it to the model's
            outputs. A built-in model starts as this linear model, which stays `best.h5` until it
            is beaten. A custom model adds its initial outputs, so it has no such checkpoint.
        limits: Physical constraints that a regression's predictions keep, by target, as in
            {albedo = {min = 0, max = 1}, "Y_*" = {min = 0, sum = 1}}. "auto", also as the value for
            some targets, takes those that the training data press against
            (docs/reference/models.md#limits-of-targets).
        prediction: The output that metrics and baselines score, if a module with a custom loss has
            multiple outputs, such as a mean and a variance: a position in a tuple, a key of a dict,
            or a column of a single tensor (docs/reference/pytorch.md#several-outputs). "logit" or
            "probability" declares a single output to be a classifier of two classes.
    """

    REGISTRY: ClassVar[Registry[Any]] = TASKS
    NONE: ClassVar[str] = AUTO

    name: Annotated[str, OneOf(TASKS, AUTO)] = AUTO
    distill: DistillConfig = DistillConfig()
    best: str = AUTO
    maximize: tuple[str, ...] | None = None
    predict_change: bool | Literal["auto"] | None = None
    linear_path: bool | Literal["auto"] | None = None
    prediction: int | str | None = None
    limits: dict[str, Limit | Literal["auto"] | bool] | Literal["auto"] | bool | None = None

    @property
    def limit_entries(self) -> Mapping[str, Limit | str | bool]:
        """The setting `limits` as a table; a single value applies to all targets."""
        if not self.limits:
            return {}
        return self.limits if isinstance(self.limits, Mapping) else {"*": self.limits}

    @property
    def _has_open_options(self) -> bool:
        """Whether `normalize` is set for a task that is not named; see `Config.read_values`."""
        return self.name == AUTO and hasattr(self.options, "normalize")

    def _options_for(self, task: str) -> Section:
        if task == CUSTOM_LOSS != self.name:
            return TASKS[task].Options()
        if self.name != AUTO or (task == "regression" and self._has_open_options):
            return self.options
        return TASKS[task].Options()

    def decide(
        self,
        loss: str,
        features: Mapping[str, Field],
        labels: Mapping[str, Field],
        plan: ReadingPlan | None = None,
    ) -> tuple[str, Any]:
        """Return the name and options of the task for a dataset.

        Args:
            loss: Name of the loss, or "auto".
            plan: How the dataset's files were read.
        """
        if self.name != AUTO:
            return self.name, self.options
        if loss in (AUTO, "bce") and _are_binary_columns(labels, plan):
            return "multilabel", self._options_for("multilabel")
        name = _decide(loss, features, labels)
        return name, self._options_for(name)

    def create(self, spec: InputSpec) -> Task:
        """Create the task for the inspected training data."""
        options = self._options_for(spec.task)
        task = TASKS[spec.task](options, spec)
        task.maximized = self.maximize
        return task


def _are_binary_columns(labels: Mapping[str, Field], plan: ReadingPlan | None) -> bool:
    """Return whether the label is a table's columns of 0 and 1. With gaps they are floats."""
    if plan is None or len(labels) != 1:
        return False
    (label,) = labels.values()
    kinds = {plan.column(name).kind for name in label.columns}
    return kinds == {"class"} and len(label.shape) == 1 and (label.classes or 2) <= 2


def _decide(loss: str, features: Mapping[str, Field], labels: Mapping[str, Field]) -> str:
    if not labels:
        return "language_model"
    if loss == "bce" and all(f.classes in (1, 2) and len(f.shape) < 2 for f in labels.values()):
        return "multilabel"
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
    """Raise `ConfigError` if the task does not support the loss."""
    if loss != AUTO and not is_code(loss) and loss not in (TASKS[task].losses or [loss]):
        fitting = ", ".join(TASKS[task].losses)
        kind = "classes" if LOSSES[loss].targets == "classes" else "real values"
        raise ConfigError(
            f"the loss {loss!r} compares {kind}, but the task {task!r} supports only {fitting}",
            setting="loss.name",
            remedy=f"choose one of {fitting}, or another task.name",
        )
