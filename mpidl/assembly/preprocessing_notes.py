"""Reports what a run does to the data of a user's module, and the settings that change it."""

from __future__ import annotations

from collections.abc import Mapping

from mpidl.base.log import logger
from mpidl.base.usercode.code import is_code
from mpidl.data.schema.axes import may_have_channels_first
from mpidl.data.schema.field import Field
from mpidl.data.schema.plan_options import write_option
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.spec import CUSTOM

MANY_CLASSES = 20  # more classes without names may be the values of a quantity


def is_scaled(field: FieldSpec) -> bool:
    """Return whether normalization changes the values of a field."""
    return any(field.mean) or any(value != 1 for value in field.std)


def log_preprocessing(task: Task, model: str, loss: str, *, is_stored: bool) -> None:
    """Log one line on the inputs and targets of a custom model or loss, given their names.

    Args:
        is_stored: Whether the training set is a stored dataset, and not the user's code.
    """
    spec = task.spec
    is_custom = is_code(model) or is_code(loss)
    if spec.task == CUSTOM:
        if is_stored and is_code(model) and not model.startswith("mpidl."):
            logger.status("scaling: none; a training_step gets the stored values")
        return
    if not is_custom or task.gives_tokens:
        return
    names_by_text: dict[str, list[str]] = {}
    for field in spec.features:
        names_by_text.setdefault(_describe_input(field, spec), []).append(repr(field.name))
    parts = [f"{', '.join(names)} {text}" for text, names in names_by_text.items()]
    if any(map(is_scaled, spec.features)):
        parts[-1] += " (data.normalize; off: data.mean = 0, data.std = 1)"
    if spec.fitted.settings:
        parts.append(f"transformed by {', '.join(spec.fitted.settings)}")
    if spec.task == "rollout" or not spec.target.fields:
        parts.append("targets are scaled like the inputs")
    elif spec.meaning.target_scaling == "network":
        parts.append(
            "outputs are standardized, and the loss gets the data's units (task.normalize)"
        )
    elif spec.meaning.target_scaling == "none":
        parts.append("targets are not scaled, as the model or the loss requires (task.normalize)")
    elif any(map(is_scaled, spec.target.fields)):
        scaling = "standardized" if any(any(f.mean) for f in spec.target.fields) else "scaled"
        parts.append(f"targets are {scaling} (off: task.normalize = false)")
    elif spec.meaning.returns_probabilities:
        parts.append("outputs are probabilities")
    else:
        parts.append("targets are not scaled")
    logger.status(f"scaling: {'; '.join(parts)}")


def _describe_input(field: FieldSpec, spec: InputSpec) -> str:
    rank = len(field.shape)
    if not is_scaled(field):
        scaling = "is not scaled"
    elif not any(field.mean) and len(set(field.std)) == 1:
        scaling = "has one scale and no shift"
    elif len(field.std) == 1:
        scaling = "is standardized over all axes"
    elif rank == 1:
        scaling = "is standardized by column"
    else:
        scaling = "is standardized by channel over all other axes"
    if rank < 2 or spec.task == "rollout":
        return scaling
    channels = [rank - 1]
    if field.axes:
        channels = sorted(set(range(rank)).difference(field.arrangement.spatial_axes))
    elif rank == 2 and spec.layout == "image":
        channels = []
    option = "data.layout, model.series_channels_first" if rank == 2 else "--axes"
    shape = f"(n, {', '.join(map(str, field.shape))})"
    axes = " and ".join(str(axis + 1) for axis in channels)
    place = f"its channels on axis {axes}" if channels else "one channel"
    return f"of {shape} has {place} ({option}) and {scaling}"


def describe_series_order(name: str, field: Field, *, is_module: bool) -> str:
    """Return a note that the axes of a field are taken for (steps, channels)."""
    remedy = f"shard or index with {write_option('--axes', name, 'sample,channel,time')}"
    if is_module:
        remedy = "set model.series_channels_first = true"
    steps, channels = field.shape
    return (
        f"{name!r} is taken for {steps:,} time step(s) of {channels:,} channels; if the channels "
        f"come first, {remedy}"
    )


def doubt_series_order(spec: InputSpec, model: str, features: Mapping[str, Field]) -> str:
    """Return a note if a run's series may have their channels first, or else ""."""
    if spec.layout == "series" and spec.task != "rollout" and not spec.series_channels_first:
        for name, field in features.items():
            if may_have_channels_first(field):
                return describe_series_order(name, field, is_module=is_code(model))
    return ""


def doubt_classes(spec: InputSpec) -> str:
    """Return a note if the classes of a run may be the values of a quantity, or else ""."""
    classes = spec.target.classes or 0
    if spec.task != "classification" or spec.target.class_names or classes <= MANY_CLASSES:
        return ""
    return (
        f"if the label is a quantity, and not one of {classes:,} classes, train a regression: "
        "shard with --real-labels, or pass floats to fit"
    )
