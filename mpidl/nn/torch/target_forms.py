"""Finds the form of the targets for which a custom loss was written.

Outputs (n, 1) and targets (n,) broadcast to (n, n) without an error, and the model then learns
only the mean. So a loss is tried with each form, on the batch of its trial.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from mpidl.nn.losses.base import squeeze
from mpidl.nn.module_interface import TargetForm, format_batch_shape
from mpidl.nn.specs import Shape


class BroadcastWatcher(TorchFunctionMode):  # type: ignore[misc]
    """Notices an operation that pairs each sample's output with the targets of all samples.

    Attributes:
        has_seen: Whether there was such an operation.
        has_sorted_column: Whether (n, 1) values were sorted along their last axis, in vain.
    """

    has_seen = False
    has_sorted_column = False

    def __init__(self, samples: int) -> None:
        super().__init__()
        self._samples = samples

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        result = func(*args, **(kwargs or {}))
        pair = [each for each in args[:2] if isinstance(each, Tensor)]
        if len(pair) == 2 and pair[0].requires_grad != pair[1].requires_grad:
            short, long = sorted((tuple(each.shape) for each in pair), key=len)
            if short[:1] == (self._samples,) and long == (self._samples, 1, *short[1:]):
                is_square = getattr(result, "shape", ())[:2] == (self._samples, self._samples)
                self.has_seen |= is_square or getattr(func, "__name__", "").endswith("_loss")
        if pair and getattr(func, "__name__", "") in ("sort", "argsort"):
            axis = (kwargs or {}).get("dim", args[1] if len(args) > 1 else -1)
            self.has_sorted_column |= pair[0].shape == (self._samples, 1) and axis != 0
        return result


class FormTrial(NamedTuple):
    """What a loss has done with one form of the targets.

    Attributes:
        shape: The shape of the batch of targets.
        broadcasts: The finding of `BroadcastWatcher`.
        is_mean: Whether the loss is a mean over the samples, and does not broadcast.
        is_given: Whether a DataLoader would give this form.
        ignores_targets: Whether other targets give the same loss, as (n,) do in `y - y.T`.
    """

    form: TargetForm
    shape: Shape
    value: float
    broadcasts: bool
    is_mean: bool
    is_given: bool
    ignores_targets: bool

    def differs_from(self, other: FormTrial) -> bool:
        """Return whether the loss has another value with this form, and does not broadcast."""
        return not (self.broadcasts or math.isclose(self.value, other.value, rel_tol=1e-5))

    def repairs(self, other: FormTrial) -> bool:
        """Return whether this form makes a mean of a loss that is none with the other form.

        Removing an axis proves less: it also turns the pairs of `y - y.T` into zeros.
        """
        is_evident = other.broadcasts or len(self.shape) > len(other.shape)
        return self.is_mean and not other.is_mean and is_evident


def list_forms(
    targets: Tensor, prediction: Shape, *, may_cast: bool, is_column: bool
) -> list[TargetForm]:
    """Return the forms that a loss may be written for, with that of a DataLoader first.

    Args:
        prediction: The shape of the batch of outputs that the loss probably compares with them.
        may_cast: Whether integer targets may be meant as floats.
        is_column: Whether the stored (n,) were given as (n, 1).
    """
    stored = tuple(targets.shape)
    axes: list[tuple[int, ...] | None] = [(1,) if is_column else None]
    # These floats have been permuted, so only a single channel leaves their order certain.
    is_permuted = targets.is_floating_point() and len(stored) > 3 and stored[1] > 1
    if not squeeze(stored[1:]):
        axes += [(), (1,)]
    if squeeze(prediction[1:]) == squeeze(stored[1:]) and not is_permuted:
        axes += [tuple(axis for axis in range(1, len(prediction)) if prediction[axis] == 1), ()]
    casts = [False, True] if may_cast and not targets.is_floating_point() else [False]
    forms: dict[tuple[Shape, bool], TargetForm] = {}
    for form in (TargetForm(each, cast) for cast in casts for each in axes):
        forms.setdefault((form.shape_of(stored), form.as_floats), form)
    return list(forms.values())


def apply_form(form: TargetForm, targets: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a batch of targets in this form, given the dtype of the outputs."""
    targets = targets.reshape(form.shape_of(targets.shape))
    return targets.to(dtype) if form.as_floats else targets


def choose_form(trials: Sequence[FormTrial]) -> FormTrial:
    """Return the first form that works, unless a later one repairs it."""
    trials = [trial for trial in trials if not trial.ignores_targets] or trials
    return next((trial for trial in trials if trial.repairs(trials[0])), trials[0])


def describe_chosen_form(chosen: FormTrial, trials: Sequence[FormTrial], given: Shape) -> str:
    """Return a note on the form that a loss gets, given the shape from a DataLoader."""
    text = f"the loss gets targets of shape {format_batch_shape(chosen.shape[1:])}"
    if not chosen.is_given:
        text += " as floats" if chosen.form.as_floats else ""
        problem = "fails"
        if trials[0].is_given:
            problem = "ignores them" if trials[0].ignores_targets else "is no mean over samples"
        return f"{text}, because it {problem} with the stored {format_batch_shape(given[1:])}"
    text += ", as from a DataLoader"
    others = [trial for trial in trials if trial.differs_from(chosen)]
    if others and not chosen.is_mean:
        text += f"; it has another value for {format_batch_shape(others[0].shape[1:])}"
    return text


def doubt_form(used: FormTrial, trials: Iterable[FormTrial]) -> str:
    """Return a warning if the loss seems to be written for another form, or else ""."""
    if used.is_mean and not used.ignores_targets:
        return ""
    is_evident = used.broadcasts or used.ignores_targets
    others = [
        trial
        for trial in trials
        if trial.differs_from(used)
        and not trial.ignores_targets
        and (is_evident or trial.repairs(used) or trial.is_given)
    ]
    if not others:
        return ""
    other = choose_form(others)
    sizes = ", ".join(map(str, (-1, *other.shape[1:])))
    remedy = f"begin the loss with targets = targets.reshape({sizes})"
    effect = "computes another value with each"
    if used.ignores_targets:
        effect = "does not depend on their values"
    elif used.broadcasts or other.is_mean:
        effect = "broadcasts them, and so compares each output with the targets of all samples"
    return (
        f"the loss gets targets of shape {format_batch_shape(used.shape[1:])}, but seems to be "
        f"written for {format_batch_shape(other.shape[1:])}: it {effect}\n"
        f"  what to do: {remedy}"
    )
