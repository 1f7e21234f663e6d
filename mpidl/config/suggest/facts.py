"""The dataset properties on which a suggested configuration is based."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import numpy as np

from mpidl.data.schema.field import Field, is_cut, is_one_hot
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import DataError
from mpidl.task.rollout import count_spatial_axes, frame_order, trajectory_axes
from mpidl.task.spec import Shape, join_shapes

Layout = Literal["image", "series"]
Kind = Literal["tokens", "vector", "series", "image", "other"]
NARROW = 8  # minimum height and width of an image
FEWEST = 4  # minimum length of a spatial axis
CHANNELS = 8  # an axis up to this length is taken for channels


@dataclass(frozen=True)
class Setting:
    """One suggested setting.

    Attributes:
        why: The comment to write above the setting.
        active: If False, the setting is commented out.
    """

    key: str
    value: Any
    why: str
    active: bool = True


@dataclass(frozen=True)
class Block:
    """One section of a suggested configuration; without a name, the lines above all sections."""

    name: str
    settings: tuple[Setting, ...]

    def value(self, key: str) -> Any:
        """Return the value of an active setting, or None."""
        return next((s.value for s in self.settings if s.key == key and s.active), None)


@dataclass(frozen=True)
class Facts:
    """Properties of a dataset and of the machine that will train on it.

    Attributes:
        folders: The training datasets.
        manifest: Combined manifest of the training datasets.
        labels: The label fields; empty for self-supervised tasks.
        ranks: Requested number of ranks, if any.
        counts: Samples (or mask pixels) per class, if they were counted; excludes `ignore`.
        ignore: Mask value of unlabeled pixels; -1 if there is none.
        look_like_classes: Whether a float label takes only a few integer values.
        positives: Fraction of positive samples for each label of a multilabel task.
        lead: By how many steps the labels of a time series lead its inputs; 0 if they do not.
        given_layout: Replaces the guess of `layout`.
        constants: The numbers and vectors beside `features`, which become constant channels.
        space: What the names of the inputs' axes show under `data.spatial_axes = "all"`: a
            regular "grid", or unstructured "points". None if they show no space.
        follows_names: Whether that setting has arranged the inputs or the labels.
        has_patches: Whether the shapes are those of patches, because the samples differ in size.
    """

    folders: tuple[str, ...]
    test: str | None
    manifest: Manifest
    features: dict[str, Field]
    labels: dict[str, Field]
    task: str
    cores: int = 1
    ranks: int | None = None
    counts: tuple[int, ...] = ()
    ignore: int = -1
    look_like_classes: bool = False
    lead: int = 0
    validation: str | None = None
    positives: tuple[float, ...] = ()
    given_layout: Layout | None = None
    constants: tuple[str, ...] = ()
    space: Literal["grid", "points"] | None = None
    follows_names: bool = False
    has_patches: bool = False

    @property
    def samples(self) -> int:
        return self.manifest.samples

    @cached_property
    def layout(self) -> Layout | None:
        """Return how to interpret 2-D input fields; None if there are none."""
        if self.is_rollout:
            return None
        flat = [field for field in self.features.values() if len(field.shape) == 2]
        if not flat:
            return None
        if self.given_layout:
            return self.given_layout
        names = set(flat[0].axis_names or ())
        if names == {"y", "x"}:
            return "image"
        is_series = flat[0].axis_names and (
            flat[0].axis_names[0] == "time" or flat[0].axis_names[1] == "channel"
        )
        return "series" if is_series else choose_layout(flat[0], self.labels)

    @property
    def is_rollout(self) -> bool:
        """Return whether the task is autoregressive forecasting of samples (t, ...)."""
        return self.task == "rollout"

    @cached_property
    def trajectory(self) -> Shape:
        """Return the shape (t, *space, channels) of the first variable of a rollout."""
        field = next(iter(self.features.values()))
        return tuple(field.shape[n] for n in frame_order(trajectory_axes(field), len(field.shape)))

    @cached_property
    def named_frame_axes(self) -> int | None:
        """Return the number of spatial axes if the stored axis names determine it."""
        counts = (count_spatial_axes(trajectory_axes(field)) for field in self.features.values())
        return next((count for count in counts if count is not None), None)

    @cached_property
    def frame_axes(self) -> int:
        """Return the number of spatial axes of samples (t, *space, channels); may be 0."""
        frame = self.trajectory[1:]
        if self.named_frame_axes is not None:
            return self.named_frame_axes
        if len(frame) == 1:
            return int(frame[0] >= FEWEST)
        if len(frame) == 2:
            return 1 if frame[-1] <= CHANNELS else 2
        is_volume = len(frame) == 3 and frame[-1] > CHANNELS and frame[-1] >= min(frame[:-1])
        return len(frame) - (not is_volume)

    @cached_property
    def shape(self) -> Shape:
        """Return the shape of all input fields joined; for forecasting, of one time step."""
        if self.is_rollout:
            frame = self.trajectory[1:]
            return frame if len(frame) > self.frame_axes else (*frame, 1)
        shapes = [field.shape for field in self.features.values()]
        try:
            return join_shapes(shapes, self.layout or "image")
        except DataError:  # only a model that takes each field by itself gets such fields
            return (sum(map(math.prod, shapes)),)

    @cached_property
    def kind(self) -> Kind:
        if self.task == "language_model":
            return "tokens"
        kinds: dict[int, Kind] = {0: "vector", 1: "vector", 2: "series", 3: "image"}
        return kinds.get(len(self.shape), "other")

    @property
    def elements(self) -> int:
        """Number of elements in a sample."""
        return math.prod(self.shape)

    @property
    def is_bytes(self) -> bool:
        """Return whether all inputs are uint8."""
        return all(np.dtype(field.dtype) == np.uint8 for field in self.features.values())

    @property
    def has_real_inputs(self) -> bool:
        """Return whether inputs are floating-point numbers."""
        return all(np.dtype(field.dtype).kind == "f" for field in self.features.values())

    @property
    def has_field_targets(self) -> bool:
        """Return whether there is a target for every spatial position of the input."""
        if self.is_rollout:
            return self.frame_axes > 0
        space = self.shape[:-1]
        fields = self.task in ("regression", "segmentation")
        return bool(fields and space and self.labels) and all(
            field.shape[: len(space)] == space and len(field.shape) <= len(self.shape)
            for field in self.labels.values()
        )

    @property
    def classes(self) -> int:
        """Number of classes or vocabulary size; 0 for continuous targets."""
        fields = self.labels or self.features
        field = next(iter(fields.values()))
        is_class_axis = is_one_hot(field) and self.task == "classification"
        return field.shape[0] if is_class_axis else field.classes or 0

    @property
    def class_names(self) -> tuple[str, ...]:
        return next((f.class_names or () for f in self.labels.values()), ())

    @property
    def imbalance(self) -> float:
        """Size ratio of the largest class to the smallest non-empty class."""
        known = [count for count in self.counts if count]
        return max(known) / min(known) if known else 1.0


def choose_layout(field: Field, labels: dict[str, Field]) -> Layout:
    """Guess whether a 2-D field is an image (height, width) or a series (steps, channels)."""
    if is_cut(field):
        return "series"
    rows, columns = field.shape
    for label in labels.values():
        if label.shape[:2] == field.shape:
            flat = len(label.shape) == 2 and label.classes is None
            grid = not flat or min(rows, columns) >= NARROW
            return "image" if grid else "series"
    if any(label.shape[:1] == (rows,) and len(label.shape) <= 2 for label in labels.values()):
        return "series"
    if np.dtype(field.dtype) == np.uint8 and min(rows, columns) > 1:
        return "image"
    return "series" if min(rows, columns) < NARROW or rows >= 4 * columns else "image"


def power_below(number: float) -> int:
    """Return the largest power of two that is at most `number`, and at least 1."""
    return 1 << max(0, int(number).bit_length() - 1)
