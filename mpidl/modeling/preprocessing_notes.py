"""Reports what a run does to the data of a user's module, and the settings that change it."""

from __future__ import annotations

from collections.abc import Mapping

from mpidl.data.schema.axes import may_have_channels_first
from mpidl.data.schema.field import Field
from mpidl.data.schema.plan_options import write_option
from mpidl.log import logger
from mpidl.nn import Loss, Model, Softmax
from mpidl.nn.specs import BOUNDED_ACTIVATIONS
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.spec import CUSTOM
from mpidl.usercode.code import is_code

# PyTorch's losses whose targets are counts, probabilities or signs
BOUNDED_LOSSES = {
    *("PoissonNLLLoss", "BCELoss", "BCEWithLogitsLoss", "KLDivLoss", "CrossEntropyLoss"),
    *("SoftMarginLoss", "MultiLabelSoftMarginLoss", "HingeEmbeddingLoss", "poisson_nll_loss"),
    *("binary_cross_entropy", "binary_cross_entropy_with_logits", "kl_div", "cross_entropy"),
}
LOGIT_TASKS = ("classification", "multilabel", "segmentation", "language_model")
MANY_CLASSES = 20  # more classes without names may be the values of a quantity
RAW_TARGETS = 'task.name = "regression", task.normalize = false'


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
    elif any(map(is_scaled, spec.target.fields)):
        parts.append(f"targets are standardized (off: {RAW_TARGETS})")
    else:
        parts.append("targets are not scaled")
    logger.status(f"scaling: {'; '.join(parts)}")


def _describe_input(field: FieldSpec, spec: InputSpec) -> str:
    rank = len(field.shape)
    if not is_scaled(field):
        scaling = "is not scaled"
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


def warn_of_bounds(task: Task, model: Model, loss: Loss) -> None:
    """Warn if standardized targets are outside the range of the loss or of the last layer."""
    if task.spec.task != "regression" or not any(any(f.mean) for f in task.spec.target.fields):
        return
    function = getattr(loss, "function", None)
    names = {getattr(kind, "__name__", "") for kind in (function, *type(function).__mro__)}
    reasons = [f"{name} expects unscaled targets" for name in sorted(names & BOUNDED_LOSSES)]
    if bound := _name_last_activation(model):
        reasons.append(f"the module ends in {bound}, which cannot reach all of them")
    if reasons:
        logger.warning(
            f"the targets are standardized, but {' and '.join(reasons)}\n"
            f"  what to do: set {RAW_TARGETS}"
        )


def doubt_logits(task: str, model: Model, loss: str = "") -> str:
    """Return a warning if the named task or loss takes probabilities for logits, or else ""."""
    if task not in LOGIT_TASKS and loss != "bce":
        return ""
    activation = _name_last_activation(model)
    if activation not in ("Sigmoid", "Softmax"):  # log-probabilities are valid logits
        return ""
    return (
        f"the model must return logits, but ends in {activation}; mpidl applies a sigmoid or "
        "softmax itself, so the resulting probabilities are wrong\n"
        f"  what to do: remove the final {activation}; a custom loss must then take logits, as "
        "BCEWithLogitsLoss and CrossEntropyLoss do"
    )


def _name_last_activation(model: Model) -> str:
    """Return the bounded activation that ends a module or a list of layers, or ""."""
    for layer in reversed(model.layers):
        if getattr(layer, "has_relu", False) is True:  # fused with its layer
            return "Relu"
        if isinstance(layer, Softmax) and layer.log:
            return "LogSoftmax"
        if layer.kind not in ("reshape", "flatten"):
            name = getattr(layer, "activation", None)
            if not isinstance(name, str):  # a custom layer may keep an array under that name
                name = getattr(layer, "function", layer.kind)
            if isinstance(name, str) and name.title() in BOUNDED_ACTIVATIONS:
                return name.title()
            break
    return str(getattr(model.layers[0], "_bound", ""))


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
