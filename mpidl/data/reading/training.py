"""Reading options that make new files match the training data of a model or an earlier dataset."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

from mpidl.data.reading.plan import OPEN, ReadingPlan

Shape = tuple[int, ...]
LabelKind = Literal["number", "class"]


class StoredField(Protocol):
    """A field as a manifest or a checkpoint describes it."""

    @property
    def shape(self) -> Shape:
        """The shape of one sample."""

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of its table columns, if known."""

    @property
    def reference(self) -> Mapping[str, float | str] | None:
        """What its numbers refer to; None in files of mpidl 0.1.0."""

    @property
    def missing(self) -> tuple[float, ...]:
        """The substitutes for missing values; empty if missing values are rejected."""

    @property
    def present(self) -> float:
        """The fraction of a label's values that are not missing."""


@dataclass(frozen=True)
class TrainingData:
    """Facts about the training data that take precedence over guesses about new files.

    Attributes:
        features: Name of each feature field -> its sample shape.
        labels: Name of each label field -> its sample shape.
        label_kind: Whether labels are continuous ("number") or class indices without names
            ("class"); None if the classes have names.
        unplanned: Whether the data were read before reading plans existed (mpidl 0.1.0 and 0.2.0).
            Those releases took every number as written and applied fewer CF attributes.
        raw_numbers: Whether they were read without any attribute (mpidl 0.1.0).
    """

    features: Mapping[str, Shape] = field(default_factory=dict)
    labels: Mapping[str, Shape] = field(default_factory=dict)
    label_kind: LabelKind | None = None
    unplanned: bool = False
    raw_numbers: bool = False

    def has_shape(self, name: str, shape: Shape) -> bool:
        """Return whether the field `name` had this sample shape; for a new name, any field."""
        shapes = {**self.features, **self.labels}
        return shapes[name] == shape if name in shapes else shape in shapes.values()


UNTRAINED = TrainingData()


def label_kind(classes: int | None, class_names: Sequence[str] | None) -> LabelKind | None:
    """Return `TrainingData.label_kind` for a label with these classes."""
    if classes is None:
        return "number"
    return None if class_names else "class"


def training_options(
    features: Mapping[str, StoredField],
    labels: Mapping[str, StoredField],
    kind: LabelKind | None,
    plan: ReadingPlan | None,
    options: Mapping[str, Any],
) -> dict[str, Any]:
    """Return the arguments of `open_source` that read new files like the training data.

    Args:
        features: The feature fields of the training data by name.
        labels: The label fields by name.
        kind: The result of `label_kind`.
        plan: The stored reading plan, if there is one.
        options: Arguments from the user, which take precedence.
    """
    training = TrainingData(
        {name: feature.shape for name, feature in features.items()},
        {name: label.shape for name, label in labels.items()},
        kind,
        unplanned=plan is None,
        raw_numbers=plan is None and all(field.reference is None for field in features.values()),
    )
    return {
        "known": {
            column: feature.reference or {}
            for name, feature in features.items()
            for column in feature.columns or (name,)
        },
        "missing": any(f.missing or f.present < 1 for f in (*features.values(), *labels.values())),
        "training": training,
        **options,
        "plan": (plan or OPEN).with_words(options.get("plan", OPEN)),
    }
