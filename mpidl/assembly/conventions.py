"""Chooses the `Conventions` under which a user's module and loss mean what they do in PyTorch."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from mpidl.assembly.custom_loss import has_own_loss
from mpidl.assembly.inputs import read_learned_spec
from mpidl.assembly.prediction import doubt_pairing
from mpidl.assembly.preprocessing_notes import is_scaled
from mpidl.base.usercode.code import is_code
from mpidl.config import Config
from mpidl.data.schema.field import Arrays, Field
from mpidl.nn import Model, Softmax
from mpidl.nn.frozen import LOSS, TORCH
from mpidl.nn.specs import ACTIVATION_BOUNDS, Bound
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.conventions import Conventions, TargetScaling
from mpidl.task.regression import Regression

if TYPE_CHECKING:
    from mpidl.adapter.module import TorchModule

LOGIT_TASKS = ("classification", "multilabel", "segmentation", "language_model")


def choose_conventions(
    config: Config, task: Task, model: Model, fields: Mapping[str, Field], samples: Arrays | None
) -> Conventions:
    """Return the conventions of a new run.

    Args:
        fields: The fields of the training data.
        samples: Some training samples, if the run has a custom loss and may read them.
    """
    bounds = np.array([Bound.NONE])
    if is_code(config.model.name) and config.parallel.pipeline == 1:
        bounds = find_prediction_bounds(model, task.spec)
    packed = task.spec.packed
    conventions = Conventions(
        returns_probabilities=_are_probabilities(bounds, task.spec, config.loss.name),
        skips_idle_outputs=packed is not None and len(packed.structure.names) > 1,
    )
    if not isinstance(task, Regression):
        return conventions
    if doubt_pairing(task, config.task.prediction):
        from mpidl.assembly.loss_probe import confirms_prediction

        is_confirmed = confirms_prediction(config.loss, task, model, fields, samples)
        conventions = replace(conventions, has_tested_prediction=is_confirmed)
    if task.options.normalize is not None or task._target_log:
        return conventions
    scaling = _choose_scaling(config, task, model, fields, samples, is_bounded=bool(bounds.any()))
    return replace(conventions, target_scaling=scaling)


def _choose_scaling(
    config: Config,
    task: Regression,
    model: Model,
    fields: Mapping[str, Field],
    samples: Arrays | None,
    *,
    is_bounded: bool,
) -> TargetScaling:
    labels = task.spec.target.fields
    learned = _read_learned_labels(config, task.spec)
    if learned and not any(map(is_scaled, learned)):
        return "none"
    tables = [each for each in (config.data.mean, config.data.std) if isinstance(each, Mapping)]
    is_given = any(label.name in table for label in labels for table in tables)
    # Weights, a skip path and given statistics each fix the scale of the network's outputs.
    is_fixed = bool(learned) or is_given or task.spec.fitted.skip is not None
    if not is_fixed and (is_bounded or config.loss.name == "bce"):
        return "none"
    if not has_own_loss(config.loss):
        return "standardized"
    from mpidl.assembly.loss_probe import find_target_scaling

    scaling = find_target_scaling(config.loss, task, model, fields, samples)
    return "network" if is_fixed and scaling == "none" else scaling


def _read_learned_labels(config: Config, spec: InputSpec) -> tuple[FieldSpec, ...]:
    """Return the labels of `model.weights`, if that model predicts those of this run."""
    learned = read_learned_spec(config) if Path(config.model.weights or "").is_file() else None
    if learned is None or learned.task != spec.task:
        return ()
    ours, theirs = (
        [(f.name, f.shape, f.columns) for f in s.target.fields] for s in (spec, learned)
    )
    return learned.target.fields if ours == theirs else ()


def apply_conventions(task: Task, conventions: Conventions) -> Task:
    """Return the task with these conventions. A value of `task.normalize` overrides them."""
    if getattr(task.options, "normalize", None) is not None:
        conventions = replace(conventions, target_scaling="standardized")
    spec = with_conventions(task.spec, conventions)
    if spec == task.spec:
        return task
    return task._copy_with_input_spec(spec)


def with_conventions(spec: InputSpec, conventions: Conventions) -> InputSpec:
    """Return a spec with these conventions, whose labels lose their scales if they must."""
    labels = spec.target.fields
    if conventions.target_scaling == "none":
        labels = tuple(replace(f.unscaled(), center=f.center or f.mean) for f in labels)
    stored = UNSET if conventions == Conventions() else conventions
    return replace(spec, target=replace(spec.target, fields=labels), conventions=stored)


def note_probabilities(spec: InputSpec, model: Model) -> InputSpec:
    """Return the spec of a model that a program saves, stating if it returns probabilities."""
    if _are_probabilities(find_prediction_bounds(model, spec), spec):
        return with_conventions(spec, replace(spec.meaning, returns_probabilities=True))
    return spec


def _are_probabilities(bounds: np.ndarray, spec: InputSpec, loss: str = "") -> bool:
    """Return whether probabilities are returned where the task or the named loss takes logits."""
    if spec.packed and spec.packed.link:
        return False
    takes_logits = spec.task in LOGIT_TASKS or loss == "bce"
    return takes_logits and bool((bounds == Bound.PROBABILITY).all())


def find_prediction_bounds(model: Model, spec: InputSpec) -> np.ndarray:
    """Return the `Bound` of each element of the predicted output, or one for all."""
    for layer in reversed(model.layers):
        if layer.kind == TORCH:
            bounds = cast("TorchModule", layer).output_bounds
            if len(bounds) > 1 and spec.packed:
                return np.asarray(bounds[spec.packed.locate()])
            return bounds
        if getattr(layer, "has_relu", False) is True:  # fused with its layer
            return np.array([Bound.NONNEGATIVE])
        if isinstance(layer, Softmax) and layer.log:
            return np.array([Bound.SOME])
        if layer.kind not in ("reshape", "flatten", LOSS):
            name = getattr(layer, "activation", None)
            if not isinstance(name, str):  # a custom layer may keep an array under that name
                name = getattr(layer, "function", layer.kind)
            return np.array([ACTIVATION_BOUNDS.get(str(name).title(), Bound.NONE)])
    return np.array([Bound.NONE])
