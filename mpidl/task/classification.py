"""Tasks that predict classes: classification, multi-label classification and segmentation."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from copy import copy
from itertools import zip_longest
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import DTypeLike, NDArray

from mpidl.base.messages import MessageText, Option, Phrase
from mpidl.data.schema.field import Arrays, Field, is_one_hot
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError, DataError
from mpidl.nn import CrossEntropy, Loss
from mpidl.nn.losses.base import RegressionLoss, squeeze
from mpidl.options import Fraction, NotNegative, Section
from mpidl.task.base import Task, TaskData
from mpidl.task.distill import SoftClasses, SoftLabels
from mpidl.task.metrics import Accuracy, ConfusionMatrix, Metric, MultilabelF1, TopKAccuracy
from mpidl.task.probabilities import to_logits
from mpidl.task.spec import OTHER_DATA, FieldSpec, Shape, TargetSpec
from mpidl.task.variables import TargetVariable

COUNTED = 1000  # maximum classes for a confusion matrix; more would take megabytes per evaluation


class ClassTask(Task):
    """Base of tasks whose outputs are logits of classes along the last axis."""

    losses = ("cross_entropy",)
    maximize = True
    soft = SoftClasses

    @property
    def classes(self) -> int:
        return self.spec.target.classes or 0

    @property
    def output_sizes(self) -> Sequence[int]:
        return [self.classes]

    def _select_prediction(self, outputs: Any) -> Any:
        selected = super()._select_prediction(outputs)
        if self.spec.meaning.returns_probabilities:
            return to_logits(selected, are_exclusive=True)
        return selected

    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        logits = self._to_stored_order(self._select_prediction(outputs))
        probability = softmax(logits, self.probability_dtype)
        others = self._list_other_outputs(outputs)
        return {"label": probability.argmax(axis=-1), "probability": probability, **others}

    def _to_stored_order(self, logits: NDArray[Any]) -> NDArray[Any]:
        return logits


class Classification(ClassTask):
    """Single-label classification: one class per sample.

    Outputs are logits (n, classes); predictions are probabilities and the most probable class.
    """

    class Options(Section, frozen=True):
        """Options of classification.

        Attributes:
            top_k: Also report top-k accuracy for this k. 0 disables it.
        """

        top_k: NotNegative = 0

    best = "accuracy"
    counts_correct = True

    @classmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        where = data.where
        name, field = one_label(data.labels, "classification", where)
        if is_one_hot(field):
            return TargetSpec((FieldSpec.of(name, field),), field.shape[0])
        refuse_real_labels(field, name, where)
        check_one_class(field, name, where)
        return TargetSpec(
            (FieldSpec.of(name, field),), count_classes(field, name, where), field.class_names
        )

    def check_targets(self, manifest: Manifest, where: str) -> None:
        (expected,) = self.spec.target.fields
        label = manifest.fields.get(expected.name)
        if math.prod(expected.shape) > 1 or (label is not None and is_one_hot(label)):
            if label is not None and label.shape == (self.classes,):
                return
            expected = msgspec.structs.replace(expected, shape=())
        if label is not None:
            check_one_class(label, expected.name, where)
        check_classes(msgspec.structs.replace(self.spec.target, fields=(expected,)), label, where)

    def fits(self, output_shape: Shape) -> bool:
        return output_shape == (self.classes,)

    def targets(self, arrays: Arrays) -> NDArray[Any]:
        name = self.spec.target.fields[0].name
        labels = np.asarray(arrays[name])
        if labels.size == len(labels):
            return np.array(labels.reshape(-1) if labels.ndim > 2 else labels, np.int64)
        from mpidl.data.storage.described.slices import are_one_hot

        if not are_one_hot(labels).all():
            what = f"the one-hot label {name!r} has a sample without exactly one class"
            raise DataError(what, column=name, remedy='correct it, or use the task "multilabel"')
        return np.asarray(labels.argmax(axis=-1), np.int64)

    def make_metrics(self) -> list[Metric]:
        metrics: list[Metric] = [Accuracy()]
        if self.options.top_k:
            metrics.append(TopKAccuracy(self.options.top_k))
        if self.classes <= COUNTED:
            metrics.append(ConfusionMatrix(self.classes))
        return metrics


def softmax(logits: NDArray[Any], dtype: DTypeLike = np.float32) -> NDArray[np.float32]:
    """Return probabilities along the last axis."""
    # classes first: NumPy reduces a short last axis ten times as slowly as a first one
    rows = logits.reshape(-1, logits.shape[-1])
    scores = rows.T.astype(np.float64, order="C")
    scores -= scores.max(axis=0)
    np.exp(scores, out=scores)
    scores /= scores.sum(axis=0)
    probabilities: NDArray[np.float32] = scores.T.astype(dtype, order="C")
    return probabilities.reshape(logits.shape)


def is_real(field: Field) -> bool:
    return np.dtype(field.dtype).kind == "f"


def one_label(fields: Mapping[str, Field], task: str, where: str) -> tuple[str, Field]:
    """Return the name and field of the only label, or raise `DataError` if there are several."""
    if len(fields) != 1:
        raise DataError(
            f"the task {task!r} takes one label, not {len(fields)}: {', '.join(fields)}",
            file=where,
            remedy="select one label with data.label",
        )
    return next(iter(fields.items()))


def refuse_real_labels(field: Field, name: str, where: str) -> None:
    """Raise `DataError` if a label is floating point instead of class indices."""
    if is_real(field):
        raise DataError(
            f"the label {name!r} holds real numbers ({field.dtype}), but cross_entropy compares "
            "classes",
            file=where,
            column=name,
            remedy='for a regression set task.name = "regression"; for classes, shard integers '
            "from 0 or category names",
        )


def check_one_class(field: Field, name: str, where: str) -> None:
    """Raise `DataError` if a label has more than one value per sample."""
    if math.prod(field.shape) != 1:
        raise DataError(
            f"the label {name!r} has the shape {field.shape}, but a classifier learns one class "
            "for each sample",
            file=where,
            column=name,
            remedy="shard one class for each sample, or choose another task.name: segmentation "
            "(a class for each pixel), multilabel (several labels of 0 or 1) or regression. "
            "A mask must have the input's spatial axes: in --axes, level means channels, so "
            "name a third spatial axis z",
        )


def count_classes(field: Field, name: str, where: str) -> int:
    """Return the number of classes of a label, or raise `DataError` if they were not counted."""
    if field.classes:
        return field.classes
    raise DataError(
        f"the field {name!r} was not sharded as a label, so its number of classes is unknown",
        file=where,
        column=name,
        remedy=MessageText(
            Phrase("shard_again", "shard the data again"),
            " with ",
            Option("--label", name),
            ", and omit a former label with --read NAME=drop, or it becomes an input",
        ),
    )


def check_classes(target: TargetSpec, label: Field | None, where: str) -> None:
    """Raise `DataError` if a label does not match the classes that the model was trained on."""
    (expected,) = target.fields
    classes = target.classes or 0
    single = label is not None and math.prod(label.shape) == math.prod(expected.shape) == 1
    if label is None or not (single or label.shape == expected.shape) or is_real(label):
        actual = "no such field" if label is None else f"{label.dtype} of shape {label.shape}"
    elif (label.classes or 0) > classes:
        actual = str(label.classes)
    else:
        _check_class_names(target, label, where)
        return
    raise DataError(
        f"the model expects {classes} classes in {expected.name!r}, but the dataset has {actual}",
        file=where,
        column=expected.name,
        remedy=OTHER_DATA,
    )


def _check_class_names(target: TargetSpec, label: Field, where: str) -> None:
    """Check that each class index has the same name in this dataset as in the training data."""
    ours, theirs = target.class_names, label.class_names
    if not ours or not theirs or ours == theirs:
        return
    pairs = enumerate(zip_longest(ours, theirs, fillvalue=None))
    number, (trained, other) = next((i, pair) for i, pair in pairs if pair[0] != pair[1])
    names = ["nothing" if name is None else repr(name) for name in (trained, other)]
    raise DataError(
        f"class {number} of {target.names!r} is {names[1]} here, but {names[0]} in the training "
        "data",
        file=where,
        remedy=OTHER_DATA,
    )


class Multilabel(Task):
    """Multi-label classification: several binary labels per sample, from one or more fields.

    Outputs are logits (n, labels) of independent binary decisions. NaN targets are ignored.
    """

    class Options(Section, frozen=True):
        """Options of multilabel.

        Attributes:
            threshold: Probability above which a label is predicted as positive.
        """

        threshold: Fraction = 0.5

    losses = ("bce",)
    leaves_out = True
    soft = SoftLabels
    best = "macro_f1"
    maximize = True

    @classmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        where = data.where
        for name, field in data.labels.items():
            if not is_real(field) and (field.classes or 2) > 2:
                raise DataError(
                    f"the label {name!r} holds numbers up to {(field.classes or 0) - 1}, but the "
                    "task 'multilabel' takes labels of 0 and 1",
                    file=where,
                    column=name,
                    remedy='set task.name = "classification" for one class of several, or shard '
                    "one column of 0 and 1 for each label",
                )
        count = sum(math.prod(field.shape) for field in data.labels.values())
        specs = tuple(FieldSpec.of(name, field) for name, field in data.labels.items())
        return TargetSpec(specs, shape=(count,))

    def check_targets(self, manifest: Manifest, where: str) -> None:
        for expected in self.spec.target.fields:
            expected.check(manifest, where)
            if (manifest.fields[expected.name].classes or 2) > 2:
                raise DataError(
                    f"the label {expected.name!r} has values other than 0 and 1",
                    file=where,
                    column=expected.name,
                    remedy=OTHER_DATA,
                )

    def loss_of_sample(self, loss: Loss) -> Loss:
        fields = self.spec.target.fields
        has_gaps = any(field.present < 1 for field in fields)
        if has_gaps and isinstance(loss, RegressionLoss):  # a custom loss gets NaN
            loss.present = sum(f.present * math.prod(f.shape) for f in fields) / self.labels
        return loss

    def loss_of_evaluation(self, loss: Loss) -> Loss:
        if isinstance(loss, RegressionLoss):
            loss = copy(loss)
            loss.present = 1.0  # `MultilabelF1.present` has the fraction of the evaluated samples
        return super().loss_of_evaluation(loss)

    @property
    def labels(self) -> int:
        return self.spec.target.shape[0]

    @property
    def output_sizes(self) -> Sequence[int]:
        return [self.labels]

    def fits(self, output_shape: Shape) -> bool:
        return output_shape == (self.labels,)

    def targets(self, arrays: Arrays) -> NDArray[Any]:
        parts = [arrays[field.name] for field in self.spec.target.fields]
        rows = [
            part.reshape(len(part), math.prod(part.shape[1:])).astype(self.dtype) for part in parts
        ]
        return rows[0] if len(rows) == 1 else np.concatenate(rows, axis=1)

    def make_metrics(self) -> list[Metric]:
        threshold = min(max(self.options.threshold, 1e-12), 1 - 1e-12)
        return [MultilabelF1(self.labels, math.log(threshold / (1 - threshold)))]

    def _select_prediction(self, outputs: Any) -> Any:
        selected = super()._select_prediction(outputs)
        if self.spec.meaning.returns_probabilities:
            return to_logits(selected, are_exclusive=False)
        return selected

    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        logits = self._select_prediction(outputs).reshape(len(outputs), self.labels)
        logits = logits.astype(np.float64)
        # The sigmoid, in a form that does not overflow
        probability = (0.5 * (1 + np.tanh(logits / 2))).astype(self.probability_dtype)
        return {
            "label": (probability > self.options.threshold).astype(np.uint8),
            "probability": probability,
            **self._list_other_outputs(outputs),
        }


class Segmentation(ClassTask):
    """Semantic segmentation: one class per pixel, or per point of a field or series.

    Outputs are logits (n, ..., classes), targets classes (n, ...).
    """

    class Options(Section, frozen=True):
        """Options of segmentation.

        Attributes:
            ignore: Label value of pixels that the loss and the metrics ignore, for example 255. -1
                disables it.
            classes: Number of classes. 0 takes it from the dataset. Set it together with `ignore`,
                because the dataset counts the ignored value as a class.
        """

        ignore: Annotated[int, Meta(ge=-1, le=1 << 20)] = -1
        classes: NotNegative = 0

    best = "mean_iou"
    has_rows = True

    @classmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        where = data.where
        name, field = one_label(data.labels, "segmentation", where)
        refuse_real_labels(field, name, where)
        classes = count_classes(field, name, where)
        if options.ignore == classes - 1 and not options.classes:
            raise ConfigError(
                "task.classes must be set, because task.ignore is the largest value "
                f"({classes - 1}) in the masks {name!r}",
                file=where,
                column=name,
                remedy="set task.classes to the number of classes, not counting the ignored value",
            )
        if options.classes > classes or 0 <= options.ignore < options.classes:
            raise ConfigError(
                f"task.classes is {options.classes}, but must be at most {classes} for the masks "
                f"{name!r}, and task.ignore ({options.ignore}) must not be one of the classes",
                where=where,
                setting="task.classes",
                file=where,
                column=name,
                remedy="number the classes from 0, and ignore a larger number (for example 255)",
            )
        strays = set(range(options.classes, classes)) - {options.ignore, *field.absent}
        if options.classes and field.absent and strays:  # empty `absent` may mean not recorded
            raise _stray(min(strays), options.classes, where)
        classes = options.classes or classes
        if not squeeze(field.shape):
            raise DataError(
                f"the label {name!r} has one value per sample, but segmentation needs a class "
                "for each pixel",
                file=where,
                column=name,
                remedy='set task.name = "classification", or name the masks with data.label',
            )
        return TargetSpec((FieldSpec.of(name, field),), classes, field.class_names)

    def check_targets(self, manifest: Manifest, where: str) -> None:
        (expected,) = self.spec.target.fields
        label = manifest.fields.get(expected.name)
        if label is not None and self.options.classes:
            label = msgspec.structs.replace(label, classes=self.options.classes)
        check_classes(self.spec.target, label, where)

    def fits(self, output_shape: Shape) -> bool:
        mask = squeeze(self.spec.target.fields[0].model_shape)
        return output_shape[-1:] == (self.classes,) and squeeze(output_shape[:-1]) == mask

    def _expected_outputs(self) -> tuple[str, str]:
        (masks,) = self.spec.target.fields
        what = f"the masks {masks.name!r} have the shape {masks.shape} with {self.classes} classes"
        return what, "choose a model with an output for each pixel (unet or fno)"

    def targets(self, arrays: Arrays) -> NDArray[Any]:
        (field,) = self.spec.target.fields
        mask = np.array(field.to_model(arrays[field.name]), np.int64)
        if field.permutation and mask.shape[-1] == 1:
            mask = mask[..., 0]
        if self.options.ignore >= 0:
            mask[mask == self.options.ignore] = -1
        if (highest := int(mask.max(initial=-1))) >= self.classes:  # out of bounds on a GPU
            raise _stray(highest, self.classes, self.spec.target.names)
        return mask

    def loss_of_sample(self, loss: Loss) -> Loss:
        if isinstance(loss, CrossEntropy):
            loss.lacks_labels = self.options.ignore >= 0
        return loss

    @property
    def stored_order(self) -> tuple[int, ...]:
        """The axes of an output in the order of the stored masks; () if that is its own order."""
        (field,) = self.spec.target.fields
        spatial = field.arrangement.spatial_axes
        if not field.permutation or spatial == tuple(sorted(spatial)):
            return ()
        return (*np.argsort(spatial).tolist(), len(spatial))

    def _to_stored_order(self, logits: NDArray[Any]) -> NDArray[Any]:
        if order := self.stored_order:
            return np.ascontiguousarray(logits.transpose(0, *(axis + 1 for axis in order)))
        return logits

    def make_metrics(self) -> list[Metric]:
        return [ConfusionMatrix(self.classes, regions=True)]

    def locate_variables(self) -> list[TargetVariable]:
        return [TargetVariable.of_label(self.spec.target.fields[0])]


def _stray(number: int, classes: int, where: str) -> DataError:
    return DataError(
        f"the masks contain the value {number}, which is neither one of the {classes} classes nor "
        "task.ignore",
        file=where,
        remedy=MessageText(
            f"find the masks with {number}, correct them and ",
            Phrase("shard_again", "shard them again"),
            "; or count it as a class in task.classes",
        ),
    )
