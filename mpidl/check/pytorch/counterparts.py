"""The losses and optimizers of a job, written with `torch.nn.functional` and `torch.optim`."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from msgspec.structs import asdict
from torch.nn import functional

from mpidl.adapter.tensors import channels_second, to_channels_last
from mpidl.config import LossConfig
from mpidl.nn import Loss
from mpidl.nn.frozen import OF_LOSS
from mpidl.nn.losses.base import squeeze
from mpidl.nn.losses.custom import OwnLoss
from mpidl.task.probabilities import ProbabilityLoss

Criterion = Callable[[Any, Any], Any]  # (the module's outputs, targets with channels last) -> loss
OPTIMIZERS = ("sgd", "adam", "adamw", "adagrad")
ELEMENTWISE = {
    "mse": functional.mse_loss,
    "mae": functional.l1_loss,
    "huber": functional.huber_loss,
    "bce": functional.binary_cross_entropy_with_logits,
}
LOSSES = ("cross_entropy", "relative_l2", *ELEMENTWISE)


def make_optimizer(name: str, options: Any, parameters: list[Any]) -> Any:
    """Return the `torch.optim` optimizer for one of `OPTIMIZERS` and its options."""
    if name == "sgd":
        nesterov = options.nesterov and options.momentum > 0
        return torch.optim.SGD(
            parameters,
            momentum=options.momentum,
            weight_decay=options.weight_decay,
            nesterov=nesterov,
        )
    if name == "adagrad":
        return torch.optim.Adagrad(parameters, **asdict(options))
    kind = torch.optim.Adam if name == "adam" else torch.optim.AdamW
    betas = options.beta1, options.beta2
    return kind(parameters, betas=betas, eps=options.eps, weight_decay=options.weight_decay)


def make_criterion(config: LossConfig, name: str, loss: Loss) -> Criterion | None:
    """Return the job's loss as a plain PyTorch function, or None if PyTorch has no equivalent.

    Args:
        name: `loss.name`, with "auto" resolved.
        loss: The job's loss. Only its options are read.
    """
    if loss.is_own and isinstance(config.chosen, OwnLoss):
        fresh: Any = config.chosen(loss.ops, **asdict(config.options))
        fresh.has_weights = loss.has_weights
        fresh.transposes_series = getattr(loss, "transposes_series", False)
        fresh.packed = getattr(loss, "packed", None)
        fresh.target_form = getattr(loss, "target_form", None)
        fresh.output_scales = getattr(loss, "output_scales", None)
        return CustomCriterion(fresh, getattr(loss, "form_warning", ""))
    if isinstance(loss, ProbabilityLoss):
        of_logits = make_criterion(config, name, loss.of_logits)
        invert = torch.log if loss.are_exclusive else torch.logit
        return of_logits and (lambda outputs, targets: of_logits(invert(outputs), targets))
    if name == "cross_entropy":
        return partial(_cross_entropy, loss)
    if name == "relative_l2":
        return partial(_relative_l2, loss)
    return partial(_elementwise, name, loss) if name in ELEMENTWISE else None


class CustomCriterion:
    """Calls the user's loss with targets in PyTorch's layout.

    Attributes:
        form_warning: See `TorchLoss`.
    """

    def __init__(self, loss: Any, form_warning: str) -> None:
        self.form_warning = form_warning
        self._loss = loss
        self.parameters = {OF_LOSS + name: tensor for name, tensor in loss.trained.items()}

    def __call__(self, outputs: Any, targets: Any) -> Any:
        """Return the loss of a batch."""
        result = self._loss.call_function(outputs, self._arrange(targets, outputs))
        if isinstance(result, tuple):
            result = result[0] / (float(result[1]) or math.inf)
        return torch.as_tensor(result).reshape(())

    def differs_in_parts(self, outputs: Any, targets: Any, tolerance: float) -> bool:
        """Return whether splitting this batch into micro-batches changes its loss."""
        return bool(
            self._loss.differs_in_parts(outputs, self._arrange(targets, outputs), tolerance)
        )

    def _arrange(self, targets: torch.Tensor, outputs: torch.Tensor) -> torch.Tensor:
        if not targets.is_floating_point():
            return targets
        shape = to_channels_last(outputs).shape
        is_alike = squeeze(shape) == squeeze(targets.shape)
        if is_alike and not (self._loss.target_form or self._loss.packed):
            targets = targets.reshape(shape)
        return channels_second(targets)


def _cross_entropy(loss: Any, outputs: Any, targets: Any) -> Any:
    logits = to_channels_last(outputs).flatten(0, -2)
    options = loss.options
    weights = logits.new_tensor(options.class_weights or (1.0,) * logits.shape[1])
    compute = partial(functional.cross_entropy, label_smoothing=options.label_smoothing)
    if targets.is_floating_point():
        return compute(logits, targets.reshape(logits.shape), weight=weights)
    labels = targets.reshape(-1).clamp(min=-1)
    losses = compute(logits, labels, ignore_index=-1, reduction="none") * weights[labels]
    return losses.sum() / ((labels >= 0).sum().clamp(min=1) if loss.lacks_labels else len(labels))


def _elementwise(name: str, loss: Any, outputs: Any, targets: Any) -> Any:
    outputs = to_channels_last(outputs)
    targets = targets.reshape(outputs.shape).to(outputs.dtype)
    options = asdict(loss.options)
    weights = outputs.new_tensor(options.pop("weights") or 1.0)
    if loss.element_weights is not None:
        weights = weights * outputs.new_tensor(loss.element_weights.copy()).view(outputs.shape[1:])
    if name == "bce":
        options["pos_weight"] = outputs.new_tensor(options["pos_weight"] or 1.0)
    if loss.present is not None:
        weights = weights * ~targets.isnan()
        targets = torch.where(targets.isnan(), outputs.detach(), targets)
    function: Any = ELEMENTWISE[name]
    losses = function(outputs, targets, reduction="none", **options)
    return (losses * weights).mean() / (loss.present or 1.0)


def _relative_l2(loss: Any, outputs: Any, targets: Any) -> Any:
    targets = targets.reshape(len(targets), -1)
    errors = (to_channels_last(outputs).reshape(targets.shape) - targets).norm(dim=1)
    norms = targets.norm(dim=1)
    return (errors / torch.where(norms > loss.options.eps, norms, 1.0)).mean()
