"""Finds the form of the targets for which a custom loss was written.

Outputs (n, 1) and targets (n,) broadcast to (n, n) without an error, and the model then learns
only the mean. So a loss is tried with each form, on the batch of its trial.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from typing import Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from mpidl.base.patches.private import tree_leaves
from mpidl.nn.losses.base import squeeze
from mpidl.nn.module_interface import TargetForm, format_batch_shape
from mpidl.nn.specs import Shape

# The arguments of the loss from which a tensor was computed
Origin: TypeAlias = frozenset[Literal["outputs", "targets"]]
OUTPUTS: Origin = frozenset({"outputs"})
TARGETS: Origin = frozenset({"targets"})
# Besides the losses, these functions broadcast without returning the broadcast shape.
HIDDEN_BROADCASTS = {
    *("broadcast_tensors", "cosine_similarity", "dist", "kl_div", "linalg_vecdot"),
    *("masked_select", "pairwise_distance"),
}
COMPARISONS = {"sub", "subtract", "eq", "ne", "lt", "le", "gt", "ge"}


class BroadcastWatcher(TorchFunctionMode):  # type: ignore[misc]
    """Follows the outputs and the targets through a loss, and notices signs of a wrong form.

    It numbers the operations on two or more such tensors, so that the findings for different forms
    can be compared. Pairs among outputs or among targets, as in a ranking loss, are no finding.

    Attributes:
        broadcasts: The operations that pair each sample's output with the targets of all samples.
        is_implicit: Whether the operands of such an operation differ in their number of axes, as in
            the accident (n, 1) - (n,). All pairs on purpose are written as (n, 1) - (1, n).
        idle_pairs: The operations that compare targets with themselves, as `y - y.T` does for (n,).
        has_combined: Whether any operation has combined outputs with targets.
    """

    def __init__(self, outputs: Tensor, targets: Tensor) -> None:
        super().__init__()
        self.broadcasts: set[int] = set()
        self.is_implicit = False
        self.idle_pairs: set[int] = set()
        self.has_combined = False
        self._operations = 0
        self._origins = WeakIdKeyDictionary()
        self._origins[outputs] = OUTPUTS
        self._origins[targets] = TARGETS

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "").strip("_")
        arguments = tree_leaves([args, kwargs])
        if name.startswith("new_"):
            arguments = arguments[1:]  # `self` gives only the dtype and the device
        elif name == "to" or name.endswith("_as"):
            arguments = arguments[:1]  # the other tensor is only a template
        operands = [
            each for each in arguments if isinstance(each, Tensor) and each in self._origins
        ]
        if len(operands) > 1:
            self._inspect(name, operands, getattr(result, "shape", ()))
        if operands:
            origin = frozenset().union(*(self._origins[each] for each in operands))
            for tensor in tree_leaves(result):
                if isinstance(tensor, Tensor):
                    self._origins[tensor] = origin
        return result

    def _inspect(self, name: str, operands: Sequence[Tensor], result: Shape) -> None:
        self._operations += 1
        for first, second in combinations(operands, 2):
            if self._origins[first] != self._origins[second]:
                self.has_combined = True
                if _pairs_all_samples(name, first.shape, second.shape, result):
                    self.broadcasts.add(self._operations)
                    self.is_implicit |= first.dim() != second.dim()
            elif self._origins[first] == TARGETS and name in COMPARISONS:
                is_same = first.device == second.device and first.equal(second)
                if is_same:
                    self.idle_pairs.add(self._operations)


def _pairs_all_samples(name: str, first: Shape, second: Shape, result: Shape) -> bool:
    """Return whether an operation crosses the batch axes of two operands, as in (n, 1) - (n,)."""
    if name == "getitem":  # as in outputs[range(n), y] for y of shape (n, 1)
        return len(second) == 2 and result == first[:1] * 2 != first
    try:
        shape = torch.broadcast_shapes(first, second)
    except (RuntimeError, ValueError):
        return False
    if shape != result and not name.endswith("_loss") and name not in HIDDEN_BROADCASTS:
        return False
    aligned = [(1,) * (len(shape) - len(each)) + tuple(each) for each in (first, second)]
    if shape in aligned:  # only one is repeated, as the targets of a quantile loss are
        return False
    leading = [next(axis for axis, size in enumerate(each) if size != 1) for each in aligned]
    return leading[0] != leading[1] and shape[leading[0]] == shape[leading[1]]


class FormTrial(NamedTuple):
    """What a loss has done with one form of the targets.

    Attributes:
        shape: The shape of the batch of targets.
        broadcasts: See `BroadcastWatcher`.
        is_implicit: See `BroadcastWatcher`.
        idle_pairs: See `BroadcastWatcher`.
        is_mean: Whether the loss is a mean over the samples, and does not broadcast.
        ignores_targets: Whether other targets give the same loss.
    """

    form: TargetForm
    shape: Shape
    value: float
    broadcasts: frozenset[int]
    is_implicit: bool
    idle_pairs: frozenset[int]
    is_mean: bool
    ignores_targets: bool

    def is_as_sound_as(self, other: FormTrial) -> bool:
        """Return whether each sign of a wrong form also appears with the other form."""
        return self.broadcasts <= other.broadcasts and self.idle_pairs <= other.idle_pairs

    def differs_from(self, other: FormTrial) -> bool:
        """Return whether the loss has another value with this form, and does not broadcast."""
        return not (self.broadcasts or math.isclose(self.value, other.value, rel_tol=1e-5))

    def repairs(self, other: FormTrial) -> bool:
        """Return whether a further axis makes a mean of a loss that is none with the other form."""
        return self.is_mean and not other.is_mean and len(self.shape) > len(other.shape)


def choose_trial_batch(targets: Tensor, shapes: Sequence[Shape]) -> list[int]:
    """Return the rows of a batch in which a wrong form cannot go unnoticed by coincidence.

    Args:
        shapes: The shapes of a sample's outputs and targets.
    """
    count = max(2, len(targets))
    if targets[0].numel() == 1:
        count *= 2  # a mask then never selects a single sample, which cannot be broadcast
    while any(count in shape for shape in shapes):  # no other axis may fit the batch axis
        count += 1
    return [row % len(targets) for row in range(count)]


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
    if not squeeze(stored[1:]):
        axes += [(), (1,)]
    if squeeze(prediction[1:]) == squeeze(stored[1:]) and not _is_permuted(targets):
        axes += [find_target_form(prediction).unit_axes, ()]
    casts = [False, True] if may_cast and not targets.is_floating_point() else [False]
    return _drop_repeats([TargetForm(each, cast) for cast in casts for each in axes], stored)


def add_unusual_forms(forms: Sequence[TargetForm], targets: Tensor) -> list[TargetForm]:
    """Return `forms`, followed by those that a loss needs which slices or reshapes its outputs."""
    stored = tuple(targets.shape)
    if _is_permuted(targets):
        return list(forms)
    axes = [(), (1,), (1 + len(squeeze(stored[1:])),), (1, 2)]
    added = [TargetForm(each, form.as_floats) for form in forms for each in axes]
    return _drop_repeats([*forms, *added], stored)


def find_target_form(shape: Shape) -> TargetForm:
    """Return the form of a batch with this shape."""
    return TargetForm(tuple(axis for axis in range(1, len(shape)) if shape[axis] == 1))


def _is_permuted(targets: Tensor) -> bool:
    """Return whether several channels have been moved, so that a reshape could mix the values."""
    return bool(targets.is_floating_point() and targets.dim() > 3 and targets.shape[1] > 1)


def _drop_repeats(forms: Sequence[TargetForm], stored: Shape) -> list[TargetForm]:
    unique: dict[tuple[Shape, bool], TargetForm] = {}
    for form in forms:
        unique.setdefault((form.shape_of(stored), form.as_floats), form)
    return list(unique.values())


def apply_form(form: TargetForm, targets: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a batch of targets in this form, given the dtype of the outputs."""
    targets = targets.reshape(form.shape_of(targets.shape))
    return targets.to(dtype) if form.as_floats else targets


def choose_form(trials: Sequence[FormTrial]) -> FormTrial | None:
    """Return the first form without an avoidable sign of a wrong one; None if each has one."""
    trials = [trial for trial in trials if not trial.ignores_targets] or trials
    sound = [trial for trial in trials if all(map(trial.is_as_sound_as, trials))]
    if not sound:
        return None
    return next((trial for trial in sound if trial.repairs(sound[0])), sound[0])


def describe_chosen_form(
    chosen: FormTrial, trials: Sequence[FormTrial], given: TargetForm, stored: Shape
) -> str:
    """Return a note on the form that a loss gets, given the form from a DataLoader."""
    text = f"the loss gets targets of shape {format_batch_shape(chosen.shape[1:])}"
    if chosen.form != given:
        text += " as floats" if chosen.form.as_floats else ""
        shape = format_batch_shape(given.shape_of(stored)[1:])
        return (
            f"{text}, because it {_name_problem(chosen, trials[0], given)} with the stored {shape}"
        )
    text += ", as from a DataLoader"
    others = [trial for trial in trials if trial.differs_from(chosen)]
    if others and not chosen.is_mean:
        text += f"; it has another value for {format_batch_shape(others[0].shape[1:])}"
    return text


def _name_problem(chosen: FormTrial, first: FormTrial, given: TargetForm) -> str:
    if first.form != given:
        return "fails"
    if first.broadcasts - chosen.broadcasts:
        return "broadcasts them"
    if first.idle_pairs - chosen.idle_pairs:
        return "compares them with themselves"
    return "ignores them" if first.ignores_targets else "is no mean over samples"


def describe_broadcast(chosen: FormTrial) -> str:
    """Return a warning if the loss broadcasts although it has its best form, or else ""."""
    if not chosen.broadcasts:
        return ""
    return (
        f"the loss broadcasts its targets of shape {format_batch_shape(chosen.shape[1:])}, and no "
        "other shape avoids that: it compares each output with all targets of its batch\n"
        "  what to do: unless that is intended, give both the same shape where they are combined"
    )
