"""Moves the batches of a custom step to a device, and parses the terms that the step returns."""

from __future__ import annotations

import copy
import dataclasses
import math
import numbers
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch

from mpidl.errors import ConfigError, NumericsError
from mpidl.nn.torch.step.reductions import count_targets
from mpidl.step import DatasetTerm


def move_batch(batch: Any, device: str, *, clone: bool = False) -> Any:
    """Return a batch with its tensors on a device, in new containers.

    Args:
        batch: Tensors in mappings, lists, tuples and dataclasses; other objects are moved by their
            method `to`, if they have one.
        clone: Share no memory with `batch`, which will be used again.
    """

    def move(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return value.to(device, copy=clone)
        value = copy.deepcopy(value) if clone else value
        is_movable = device != "cpu" and callable(getattr(value, "to", None))
        return value.to(device) if is_movable else value

    return map_leaves(move, batch)


def map_leaves(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply a function to the leaves of nested containers, and keep the types of the containers."""
    if isinstance(value, MutableMapping):
        mapping = copy.copy(value)
        for key, item in value.items():
            mapping[key] = map_leaves(function, item)
        return mapping
    if type(value) in (list, tuple):
        return type(value)(map_leaves(function, item) for item in value)
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(map_leaves(function, item) for item in value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        record = copy.copy(value)
        for field in dataclasses.fields(value):
            object.__setattr__(record, field.name, map_leaves(function, getattr(value, field.name)))
        return record
    return function(value)


LOSS = "loss"
# Keys that records of metrics.jsonl and of checkpoints use themselves
RESERVED = frozenset(
    {"kind", "step", "epoch", "lr", "samples", "seconds", "seen", "sent_bytes", "split", "stalled"}
    | {"epsilon", "checkpoint", "checkpoint_step"}
)
SHOWN_SAMPLES = 16
_FORMS = (
    'return a scalar tensor (the mean over the samples), a pair (sum, count), or a dict {"loss": '
    '..., "name": ...} of these; "loss" may also be a list of them, which are added'
)


class Term(NamedTuple):
    """The part of a term that one micro-batch contributes.

    Attributes:
        value: The mean or the sum as the step returned it, a tensor or a number.
        weight: The factor that turns `value` into `total`.
        total: The sum.
        count: Its denominator: samples, tokens, atoms or weights.
    """

    value: Any
    weight: float
    total: float
    count: float  # type: ignore[assignment]  # hides tuple.count


@dataclass
class Terms:
    """The result of a step for one micro-batch.

    Attributes:
        loss: The terms that add up to the loss; empty if there is no loss.
        named: Further terms, without their `value`.
        deferred: Terms of `step.over_dataset`.
    """

    loss: list[Term] = field(default_factory=list)
    named: dict[str, Term] = field(default_factory=dict)
    deferred: dict[str, DatasetTerm] = field(default_factory=dict)

    def detached(self) -> Terms:
        """Return the terms without references to the autograd graph."""
        return Terms([term._replace(value=None) for term in self.loss], self.named, self.deferred)


def describe_samples(samples: Sequence[int]) -> str:
    """Return the dataset indices of a micro-batch, for a message."""
    shown = ", ".join(str(index) for index in samples[:SHOWN_SAMPLES])
    return f"samples {shown}{', ...' if len(samples) > SHOWN_SAMPLES else ''}"


def parse_result(result: Any, samples: Sequence[int], where: str) -> Terms:
    """Check what a step has returned for a micro-batch.

    Args:
        samples: Dataset indices of the micro-batch; none for a placeholder, which has no weight.
        where: Names the method and the step in messages.

    Raises:
        ConfigError: The result has none of the documented forms.
        NumericsError: A term is not finite.
    """
    terms = Terms()
    for name, value in (result if isinstance(result, Mapping) else {LOSS: result}).items():
        if not isinstance(name, str) or not name or name in RESERVED:
            reason = f"cannot be the name of a term, which must be none of {sorted(RESERVED)}"
            raise step_error(f"{name!r} {reason}", where, "rename the term")
        if value is None:
            continue
        if name == LOSS:
            parts = value if isinstance(value, list) else [value]
            terms.loss = [_parse_term(name, part, samples, where) for part in parts]
        elif isinstance(value, DatasetTerm):
            tensors = map_leaves(_detach, value.tensors)
            terms.deferred[name] = DatasetTerm(value.function, tensors)
        else:
            terms.named[name] = _parse_term(name, value, samples, where)._replace(value=None)
    return terms


def check_differentiable(terms: Terms, samples: Sequence[int], where: str) -> None:
    """Reject a training loss that would train nothing.

    Raises:
        ConfigError: No term of the loss requires a gradient, and some term counts.
    """
    is_detached = not any(getattr(term.value, "requires_grad", False) for term in terms.loss)
    if is_detached and any(term.count for term in terms.loss):
        raise step_error(
            f"the loss must require a gradient, but does not for the {describe_samples(samples)}",
            where,
            "do not detach it or call .item(); return (0, 0) if a micro-batch has no loss",
        )


def _detach(value: Any) -> Any:
    return value.detach() if isinstance(value, torch.Tensor) else value


def step_error(what: str, where: str, remedy: str = _FORMS) -> ConfigError:
    """Return the error for a step that does not follow the interface."""
    return ConfigError(what, where=where, setting="model.name", remedy=remedy)


def _parse_term(name: str, term: Any, samples: Sequence[int], where: str) -> Term:
    targets = count_targets(term)
    if targets == 0:  # its value is NaN
        return Term(0.0, 0, 0.0, 0.0)
    is_pair = isinstance(term, tuple) and len(term) == 2
    value, count = term if is_pair else (term, targets or len(samples))
    if getattr(count, "requires_grad", False):
        raise step_error(
            f"the count of the term {name!r} must not require a gradient",
            where,
            "a tuple is a pair (sum, count): return several losses as a list, and use step.gather "
            "for a denominator that depends on the parameters",
        )
    number, count = to_number(name, value, where), to_number(name, count, where)
    if not len(samples):
        return Term(value, 0, 0.0, 0.0)
    if not (math.isfinite(number) and 0 <= count < math.inf):
        shown = f"({number}, {count})" if is_pair else number
        raise NumericsError(
            f"the term {name!r} must be finite{', with a count >= 0' if is_pair else ''}, but is "
            f"{shown} for the {describe_samples(samples)}",
            where=where,
            remedy="check these samples; return (sum, count) for a mean over a selection that can "
            "be empty; if training has diverged, lower optim.lr. The last checkpoint is intact",
        )
    weight = 1 if is_pair else count
    return Term(value, weight, number * weight, count)


def to_number(name: str, value: Any, where: str) -> float:
    """Convert a scalar of a term.

    Raises:
        ConfigError: It is not one real number.
    """
    if isinstance(value, torch.Tensor):
        if value.numel() == 1 and not value.is_complex():
            return float(value.item())
        kind = f"a {value.dtype} tensor of shape {tuple(value.shape)}"
    elif isinstance(value, numbers.Real | np.bool_):
        return float(value)
    else:
        kind = f"of type {type(value).__name__}"
    raise step_error(f"the term {name!r} must be one real number, but is {kind}", where)
