"""The task interface.

A task says what targets look like, which losses compare them with the outputs of a model, how good
a model is, and what its predictions are. Trainer, evaluation, prediction, checkpoints and plots ask
the task, and know no losses or metrics themselves.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import refuse_gaps
from mpidl.data.schema.reference import refuse_other
from mpidl.errors import ConfigError
from mpidl.former import provide_former_names
from mpidl.log import route_messages
from mpidl.nn import Forward, Loss, LossResult, Model
from mpidl.options import Section
from mpidl.task.distill import SoftLoss
from mpidl.task.metrics import Evaluation, Metric, Sums, is_larger_better
from mpidl.task.metrics import Scored as Scored
from mpidl.task.spec import FieldSpec, InputSpec, Shape, TargetSpec, join_shapes


@dataclass(frozen=True)
class TaskData:
    """A data set that a task looks at.

    Attributes:
        layout: What a field (a, b) is, see `DataConfig`.
    """

    features: Mapping[str, Field]
    labels: Mapping[str, Field]
    layout: str
    where: str


class Task(ABC):
    """Base of tasks.

    Args:
        options: The task's own settings, an instance of the class `Options`.
        spec: What the model takes of a data set.

    Attributes:
        losses: Names of the losses that it can be trained with; the first is the default.
        best: The metric that the best checkpoint is chosen by, or "loss".
        maximize: Whether the best is the largest.
        counts_correct: Whether training steps count correct samples.
        needs_label: Whether the data must have a label.
        draws: Whether an epoch trains on parts of samples, see `draw`.
        gives_tokens: Whether inputs are tokens, (t,), which a model embeds.
        divisible: Whether the model may be divided among ranks: samples pass through it once.
        has_rows: Whether targets have the rows of a field, and metrics are sums over them (with
            `Metric.join`): ranks can compare parts of samples.
        leaves_out: Whether metrics leave out targets that are missing.
        declares_metrics: Whether `metric_names` is complete before anything is evaluated.
        maximized: The setting `task.maximize`.
        soft: How outputs are compared with those of a teacher; None: they cannot be.
    """

    class Options(Section, frozen=True):
        """A task without options."""

    losses: ClassVar[tuple[str, ...]]
    best: str = "loss"
    maximize: bool = False
    counts_correct: ClassVar[bool] = False
    needs_label: ClassVar[bool] = True
    draws: ClassVar[bool] = False
    gives_tokens: ClassVar[bool] = False
    divisible: ClassVar[bool] = True
    has_rows: ClassVar[bool] = False
    leaves_out: ClassVar[bool] = False
    declares_metrics: ClassVar[bool] = True
    maximized: tuple[str, ...] | None = None
    soft: ClassVar[type[SoftLoss] | None] = None

    def __init__(self, options: Any, spec: InputSpec) -> None:
        self.options = options
        self.spec = spec
        self.dtype: np.dtype[Any] = np.dtype(np.float32)  # of the model, once it has inputs
        self.metrics = self.make_metrics()
        self._has_weights = False  # the last of the sums is then the denominator of the loss

    # --- the data ---
    @classmethod
    def choose_features(
        cls, options: Any, manifest: Manifest, wanted: str | tuple[str, ...] | None
    ) -> str | tuple[str, ...] | None:
        """Return the input fields, given `data.feature`; None selects the only feature."""
        return wanted

    @classmethod
    @abstractmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        """What the label fields of a data set are to this task.

        Args:
            options: The task's own settings, an instance of the class `Options`.

        Raises:
            DataError: The labels are of no use for the task.
            ConfigError: A setting does not fit them.
        """

    def check(self, manifest: Manifest, where: str, *, needs_label: bool = True) -> None:
        """Refuse a data set that does not have what the model takes.

        Args:
            manifest: The manifest of the data set.
            needs_label: Whether it must have targets too.

        Raises:
            DataError: A field is missing or different.
        """
        for field in self.spec.features:
            field.check(manifest, where)
        with route_messages(None):  # choose_task has logged the notes
            refuse_gaps(manifest, [field.name for field in self.spec.features], where)
        if needs_label:
            self.check_targets(manifest, where)
            for field in self.spec.target.fields:
                refuse_other(field.name, manifest.fields[field.name], field, where, "training")
            with route_messages(None):
                refuse_gaps(manifest, self.spec.field_names, where)

    @abstractmethod
    def check_targets(self, manifest: Manifest, where: str) -> None:
        """Refuse a data set whose labels are not those that the model was trained for.

        Raises:
            DataError: They are not.
        """

    def note_absent_classes(self, labels: Mapping[str, Field], note: Callable[[str], None]) -> None:
        """Say which classes the training data have no sample of: a model cannot learn them.

        Args:
            labels: The label fields of the training data.
        """
        ignored = getattr(self.options, "ignore", -1)
        for name, field in labels.items():
            known = field.class_names or ()
            absent = [
                f"{number} ({known[number]})" if number < len(known) else str(number)
                for number in field.absent
                if number < (self.spec.target.classes or 0) and number != ignored
            ]
            if absent:
                shown = ", ".join(absent[:10]) + (", ..." if len(absent) > 10 else "")
                note(
                    f"{len(absent)} class(es) of {name!r} have no sample in the training data, and "
                    f"will not be learned: {shown}"
                )

    def missing_in(self, fields: Mapping[str, Field]) -> dict[str, tuple[float, ...]]:
        """What is put for missing values: targets may lack some that the training data have.

        Args:
            fields: Name of each field of the data set -> the field.
        """
        found = dict(self.spec.missing)
        names = [own.name for own in self.spec.target.fields if own.name in fields]
        if self.leaves_out:
            found |= {name: fields[name].instead for name in names if fields[name].present < 1}
        return found

    @property
    def extra_fields(self) -> list[str]:
        """Fields that metrics read where the data set has them."""
        return []

    # --- the model ---
    @property
    def input_shape(self) -> Shape:
        """Shape of a sample for the model."""
        return self.spec.shape

    @property
    @abstractmethod
    def output_sizes(self) -> Sequence[int]:
        """Numbers of outputs to build the model with, until one fits."""

    @abstractmethod
    def fits(self, output_shape: Shape) -> bool:
        """Whether the outputs of a model can be compared with the targets."""

    def refuse_model(self, name: str, output_shape: Shape) -> ConfigError:
        """The error for a model that does not fit.

        Args:
            output_shape: Shape of the outputs for a sample, of the last variant that was built.
        """
        wanted = " or ".join(str((size,)) for size in self.output_sizes)
        return ConfigError(
            f"{name!r} has outputs of shape {output_shape} for a sample, but the task "
            f"{self.spec.task!r} takes {wanted}",
            setting="model",
            remedy="choose another model or other options, or another task.name",
        )

    @property
    def needs_input_gradient(self) -> bool:
        """Whether training needs the gradient of the inputs of the model."""
        return False

    def through_steps(self, model: Model) -> Forward:
        """What samples pass through in training."""
        return model

    def through_samples(self, model: Model) -> Forward:
        """What samples pass through in evaluation and prediction."""
        return model

    def loss_of_sample(self, loss: Loss) -> Loss:
        """The loss of a sample, made of the chosen one."""
        return loss

    def loss_of_evaluation(self, loss: Loss) -> Loss:
        """The loss for data that may have other gaps than those of training, see `evaluation`."""
        self._has_weights = loss.has_weights
        return loss

    # --- batches ---
    def draw(
        self, arrays: Arrays, samples: NDArray[np.int64], place: tuple[int, int], seed: int
    ) -> Arrays:
        """What of some samples a step trains on: the same on any number of ranks.

        Args:
            samples: (n,) their numbers in the data set.
            place: Numbers of the epoch and of the step in it: an epoch may have a sample twice.
        """
        return arrays

    @property
    def input_fields(self) -> Sequence[FieldSpec]:
        """Normalizations of what `features` returns."""
        return self.spec.features

    def features(self, arrays: Arrays) -> list[NDArray[Any]]:
        """The input fields of a batch, as they were stored."""
        return [arrays[field.name] for field in self.spec.features]

    def batch_shape(self, features: Sequence[NDArray[Any]]) -> Shape:
        """Return the shape of the array that is made of `features`, for `through_steps`."""
        return (len(features[0]), *self.input_shape)

    @abstractmethod
    def targets(self, arrays: Arrays) -> NDArray[Any]:
        """What the loss compares with: (n, ...) int64 classes or normalized values in `dtype`."""

    # --- results ---
    def make_metrics(self) -> list[Metric]:
        """The metrics of an evaluation."""
        return []

    @property
    def metric_names(self) -> list[str]:
        """Names of the metrics, besides the loss."""
        return list(self.evaluation(np.ones(self.sums)).metrics)

    def choose_best(self, metric: str) -> None:
        """Let another metric, or "loss", say which checkpoint is the best."""
        self.best, self.maximize = metric, self.is_larger_better(metric)

    def is_larger_better(self, metric: str) -> bool:
        """Return whether a metric grows as the model improves."""
        if self.maximized is None or (self.declares_metrics and metric in self.metric_names):
            return is_larger_better(metric)
        return metric in self.maximized

    def scored(self, outputs: NDArray[Any], result: LossResult, arrays: Arrays) -> Scored:
        """A batch for the metrics.

        Args:
            outputs: (n, ...) of the model, on the host.
            result: Losses.
        """
        return Scored(outputs.astype(np.float64), self.targets(arrays), result, arrays)

    @property
    def sums(self) -> int:
        """Number of sums of all metrics, and of loss and samples."""
        return 2 + sum(metric.size for metric in self.metrics) + self._has_weights

    def add(self, sums: Sums, scored: Scored) -> None:
        """Add a batch.

        Args:
            sums: (self.sums,) float64, changed in place.
        """
        sums[:2] += scored.result.total, scored.count
        if self._has_weights:
            sums[-1] += scored.result.present
        for metric, own in self._shared_out(sums):
            metric.add(own, scored)

    def _shared_out(self, sums: Sums) -> Iterator[tuple[Metric, Sums]]:
        """The metrics, and a view of the sums of each."""
        start = 2
        for metric in self.metrics:
            yield metric, sums[start : start + metric.size]
            start += metric.size

    def evaluation(self, sums: Sums) -> Evaluation:
        """The result, from the sums over all ranks."""
        samples = int(sums[1])
        share = math.prod(metric.present(own) for metric, own in self._shared_out(sums))
        loss = float(sums[0] / share / sums[1]) if share else math.nan
        if self._has_weights:
            loss = float(sums[0] / sums[-1]) if sums[-1] else math.nan
        values: dict[str, float] = {}
        details: dict[str, Any] = {}
        for metric, own in self._shared_out(sums):
            values |= metric.values(own)
            details |= metric.details(own)
        return Evaluation(loss, samples, values, self.score(loss, values), details)

    def score(self, loss: float, metrics: Mapping[str, float]) -> float:
        """What the best checkpoint has most of."""
        value = metrics.get(self.best, loss)
        return value if self.maximize and self.best in metrics else -value

    @abstractmethod
    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        """What is written for outputs: arrays (n, ...) by name.

        Args:
            outputs: (n, ...) of the model, on the host.
        """


def regrid(task: Task, shapes: Mapping[str, Shape]) -> Task:
    """The task for samples whose fields have other heights, widths or lengths.

    Args:
        task: For the fields of the training data.
        shapes: Name of each field of other data -> its shape.

    Returns:
        The same task where nothing differs, or more than the size.
    """
    spec = task.spec
    first = spec.features[0]
    new = shapes.get(first.name, ())
    axes = len(first.shape) - (len(first.shape) != 2 or spec.layout != "image")
    if task.gives_tokens or spec.apart or axes < 1 or new[:axes] == first.shape[:axes]:
        return task

    def resize(field: FieldSpec) -> FieldSpec:
        if field.shape[:axes] != first.shape[:axes]:
            return field
        return replace(field, shape=(*new[:axes], *field.shape[axes:]))

    features, labels = (tuple(map(resize, own)) for own in (spec.features, spec.target.fields))
    if any(shapes.get(field.name) != field.shape for field in features):
        return task
    target = replace(spec.target, fields=labels)
    if spec.target.shape and labels != spec.target.fields:
        layout = spec.layout if len(labels) > 1 else "series"
        target = replace(target, shape=join_shapes([field.shape for field in labels], layout))
    return type(task)(task.options, replace(spec, features=features, target=target))


provide_former_names(__name__)
