"""Moves batches to the device, and parses the results of a user's `training_step`.

A result consists of terms: the loss and other named values, each stored as a sum and a denominator.
To weight micro-batches correctly, mpidl needs the denominator of a loss that PyTorch has already
averaged. `TorchReductions` and `graph.count_targets` recover that denominator.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import math
import numbers
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn import functional

from mpidl.adapter.device import TorchDevice
from mpidl.adapter.step.graph import IGNORED, count_targets, zero_empty_gradient
from mpidl.base.patches import private
from mpidl.errors import ConfigError, NumericsError
from mpidl.step import DatasetTerm

SUM = math.inf  # in place of a denominator: the loss is a sum
_CLASSES = ("cross_entropy", "nll_loss", "linear_cross_entropy")
_WEIGHTED = ("mse_loss", "l1_loss")  # their `weight` is also the denominator
_ELEMENTWISE = (
    *_WEIGHTED,
    *("huber_loss", "smooth_l1_loss", "soft_margin_loss", "hinge_embedding_loss", "kl_div"),
    *("binary_cross_entropy", "binary_cross_entropy_with_logits", "margin_ranking_loss"),
    *("poisson_nll_loss", "gaussian_nll_loss"),
)
_ROWWISE = (
    *("multi_margin_loss", "multilabel_margin_loss", "multilabel_soft_margin_loss"),
    *("cosine_embedding_loss", "triplet_margin_loss", "triplet_margin_with_distance_loss"),
)
_LOSSES = {
    getattr(functional, name): name
    for name in (*_CLASSES, *_ELEMENTWISE, *_ROWWISE, "ctc_loss")
    if hasattr(functional, name)
}
_SCALING = frozenset({"mul", "__mul__", "__rmul__", "div", "__truediv__"})
_ADDING = frozenset({"add", "__add__", "__radd__"})


class TorchReductions(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """A context manager that records the denominator of each `torch.nn.functional` loss.

    A mean keeps its denominator when it is scaled by a Python number. The sum of two losses is
    tracked only if both are summed losses, because only these are certain to have the same
    denominator.
    """

    def __init__(self) -> None:
        super().__init__()
        self._results: dict[int, tuple[Any, Any, int]] = {}  # the tensors keep their ids unique

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in _LOSSES:
            given = _name_arguments(func, args, kwargs or {})
            denominator = _denominator(_LOSSES[func], given) if result.dim() == 0 else None
        elif self._results and len(args) == 2 and not kwargs:
            denominator = self._follow(getattr(func, "__name__", ""), *args)
        else:
            return result
        if denominator is not None:
            self._results[id(result)] = result, denominator, private.tensor_version(result)
        return result

    def _follow(self, name: str, first: Any, second: Any) -> Any:
        if name not in _SCALING and name not in _ADDING:
            return None
        denominator = self._recorded(first)
        if name in _ADDING:
            return SUM if denominator is SUM and self._recorded(second) is SUM else None
        # The factor of a sum may be 1 / len(x), which makes it a mean.
        return denominator if denominator is not SUM and isinstance(second, int | float) else None

    def _recorded(self, value: Any) -> Any:
        if id(value) not in self._results:
            return None
        _, denominator, version = self._results[id(value)]
        is_unchanged = private.tensor_version(value) == version  # not after `loss += ...`
        return denominator if is_unchanged else None

    def denominator_of(self, value: Any, device: str = "") -> Any:
        """Return the denominator of a mean loss, `SUM` for a summed loss, or None if unknown.

        Args:
            device: See `to_number`.
        """
        denominator = self._recorded(value)
        return None if denominator is None else to_number(LOSS, denominator, "", device)


_signature = cache(inspect.signature)


def _name_arguments(
    loss: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> dict[str, object]:
    """Return the arguments of a valid call in the order of its signature; faster than `bind`."""
    names = _signature(loss).parameters
    given = dict(zip(names, args, strict=False))
    return given | {name: kwargs[name] for name in names if name in kwargs}


def _denominator(name: str, given: Mapping[str, Any]) -> Any:
    """Return what a call of a loss function divides its sum by, as a number or tensor."""
    reduction, weight = given.get("reduction", "mean"), given.get("weight")
    if given.get("size_average") is not None or given.get("reduce") is not None:
        reduction = private.legacy_reduction(
            given.get("size_average"), given.get("reduce"), emit_warning=False
        )
    first, second, *_ = given.values()
    if reduction == "sum":
        return SUM
    if reduction == "batchmean":
        return len(first) if first.dim() else 1
    if reduction != "mean" or getattr(weight, "requires_grad", False):
        return None
    if name in _CLASSES:
        return _class_denominator(given["target"], weight, given.get("ignore_index"))
    if name in _WEIGHTED and weight is not None:
        return weight.sum(dtype=torch.float64)
    if name in _ELEMENTWISE:
        if first.shape == second.shape:  # `broadcast_shapes` takes longer than a small loss
            return first.numel()
        return torch.broadcast_shapes(first.shape, second.shape).numel()
    return first.shape[:-1].numel() if name in _ROWWISE else None


def _class_denominator(target: Any, weight: Any, ignore_index: int | None) -> Any:
    if target.is_floating_point():  # probabilities: a mean over positions, even with weights
        return target.numel() // target.shape[min(1, target.dim() - 1)]
    is_known = target != (IGNORED if ignore_index is None else ignore_index)
    if weight is None:
        return is_known.sum()
    return (weight[(target * is_known).long()] * is_known).sum(dtype=torch.float64)


def move_batch(batch: Any, device: TorchDevice, *, clone: bool = False) -> Any:
    """Return a batch with its tensors on a device, in new containers.

    Args:
        batch: Tensors in mappings, lists, tuples and dataclasses; other objects are moved by their
            method `to`, if they have one.
        clone: Share no memory with `batch`, which will be used again.
    """

    def move(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return device.send(value, copy=clone)
        value = copy.deepcopy(value) if clone else value
        is_movable = device.kind != "cpu" and callable(getattr(value, "to", None))
        return value.to(device.kind) if is_movable else value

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
_ALLOWS_NONFINITE = ContextVar("allows_nonfinite", default=False)
_FORMS = (
    'return a scalar tensor (the mean over the samples), a pair (sum, count), or a dict {"loss": '
    '..., "name": ...} of these; "loss" may also be a list of them, which are added'
)


class Term(NamedTuple):
    """The contribution of one micro-batch to a loss or metric, as a sum and a count.

    Attributes:
        value: The mean or the sum as the step returned it, a tensor or a number.
        weight: The factor that turns `value` into `total`.
        total: The sum.
        count: Its denominator: samples, tokens, atoms or weights. If `parse_result` leaves numbers
            on the device, this and the other numbers may be scalar tensors.
    """

    value: Any
    weight: float
    total: float
    count: float  # type: ignore[assignment]  # hides tuple.count


@dataclass(frozen=True)
class ReturnedTerm:
    """The numbers of a term as a step has returned them, each a float or a scalar device tensor.

    Attributes:
        number: The sum if `is_pair`, and otherwise the mean.
    """

    name: str
    number: Any
    count: Any
    is_pair: bool
    samples: Sequence[int]
    where: str

    def term(self, value: Any = None) -> Term:
        """Convert to a `Term`, without validation."""
        if self.is_pair:
            return Term(value, 1, self.number, self.count)
        return Term(value, self.count, self.number * self.count, self.count)

    def check(self) -> None:
        """Raise NumericsError unless the numbers are finite. See also `check_total_count`."""
        is_allowed = math.isfinite(self.number) or _ALLOWS_NONFINITE.get()
        if not (is_allowed and math.isfinite(self.count)):
            shown = f"({self.number}, {self.count})" if self.is_pair else self.number
            raise NumericsError(
                f"the term {self.name!r} must be finite, but is {shown} for the "
                f"{describe_samples(self.samples)}",
                where=self.where,
                remedy="check these samples; return (sum, count) for a mean over a selection that "
                "can be empty; if training has diverged, lower optim.lr; or skip such training "
                "steps with --set train.skip_nonfinite=100; no checkpoint has this step",
            )

    def read(self, values: Iterator[float]) -> Term:
        """Validate the term with the next `values` in place of its tensors, and return it."""
        number, count = (
            next(values) if torch.is_tensor(n) else n for n in (self.number, self.count)
        )
        host = dataclasses.replace(self, number=number, count=count)
        host.check()
        return host.term()


@dataclass
class Terms:
    """The loss and metrics that a step method returned for one micro-batch.

    Attributes:
        loss: The terms that add up to the loss; empty if there is no loss.
        named: The additional named metrics of the step, without their `value`.
        deferred: The metrics of `step.over_dataset`, which are computed over the whole dataset.
        unread: If the numbers are left on the device, all terms, to be validated later.
    """

    loss: list[Term] = field(default_factory=list)
    named: dict[str, Term] = field(default_factory=dict)
    deferred: dict[str, DatasetTerm] = field(default_factory=dict)
    unread: list[ReturnedTerm] = field(default_factory=list)

    def detached(self) -> Terms:
        """Return a copy that holds no references to the autograd graph."""
        return Terms([term._replace(value=None) for term in self.loss], self.named, self.deferred)


@contextmanager
def allowing_nonfinite(is_allowed: bool) -> Iterator[None]:
    """Accept terms that are NaN or infinite in a `with` block, whose caller skips such a step."""
    token = _ALLOWS_NONFINITE.set(is_allowed)
    try:
        yield
    finally:
        _ALLOWS_NONFINITE.reset(token)


def check_total_count(counts: Sequence[float], where: str, *, agreed: bool = False) -> None:
    """Raise NumericsError if negative counts of micro-batches leave a loss no positive total."""
    if min(counts) < 0 and (total := math.fsum(counts)) <= 0:
        raise NumericsError(
            f"the counts of the loss must have a positive sum, but add up to {total:g}",
            where=where,
            remedy="with negative sample weights, raise train.global_batch, or return "
            "weights.abs().sum() as the count",
            agreed=agreed,
        )


def describe_samples(samples: Sequence[int]) -> str:
    """Return the dataset indices of a micro-batch, for a message."""
    shown = ", ".join(str(index) for index in samples[:SHOWN_SAMPLES])
    return f"samples {shown}{', ...' if len(samples) > SHOWN_SAMPLES else ''}"


def parse_result(result: Any, samples: Sequence[int], where: str, *, device: str = "") -> Terms:
    """Validate the return value of a step method, and convert it to `Terms`.

    Args:
        samples: Dataset indices of the micro-batch. Empty for a placeholder micro-batch, which has
            zero weight.
        where: Names the method and the step in messages.
        device: A device type whose tensors are not read. The caller then validates `Terms.unread`.

    Raises:
        ConfigError: The result has none of the documented forms.
        NumericsError: A term is not finite.
    """
    terms = Terms()
    parse = partial(_parse_term, samples=samples, where=where, device=device, unread=terms.unread)
    for name, value in (result if isinstance(result, Mapping) else {LOSS: result}).items():
        if not isinstance(name, str) or not name or name in RESERVED:
            reason = f"cannot be the name of a loss or metric; {sorted(RESERVED)} are reserved"
            raise step_error(
                f"{name!r} {reason}", where, "use another non-empty string as the name"
            )
        if value is None:
            continue
        if name == LOSS and not isinstance(value, DatasetTerm):
            parts = value if isinstance(value, list) else [value]
            terms.loss = [parse(name, part) for part in parts]
        elif isinstance(value, DatasetTerm):
            tensors = map_leaves(_detach, value.tensors)
            terms.deferred[name] = DatasetTerm(value.function, tensors)
        else:
            terms.named[name] = parse(name, value)._replace(value=None)
    return terms


def check_differentiable(terms: Terms, samples: Sequence[int], where: str) -> None:
    """Reject a training loss that is detached from the autograd graph.

    Raises:
        ConfigError: No term of the loss requires a gradient, although one has a nonzero count.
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
    """Return the error for a `training_step` or `validation_step` that breaks mpidl's interface."""
    return ConfigError(what, where=where, setting="model.name", remedy=remedy)


def _parse_term(
    name: str, term: Any, samples: Sequence[int], where: str, device: str, unread: list[Any]
) -> Term:
    targets = count_targets(term)
    is_pair = isinstance(term, tuple) and len(term) == 2
    value, count = term if is_pair else (term, len(samples) if targets is None else targets)
    if getattr(count, "requires_grad", False):
        raise step_error(
            f"the count of the term {name!r} must not require a gradient",
            where,
            "a tuple is a pair (sum, count): return several losses as a list, and use step.gather "
            "for a denominator that depends on the parameters",
        )
    number, count = to_number(name, value, where, device), to_number(name, count, where, device)
    if targets is not None and torch.is_tensor(count):  # without targets, the value is NaN
        number = number.masked_fill(count == 0, 0)
        zero_empty_gradient(value, count)
    elif targets is not None and not count:
        return Term(0.0, 0, 0.0, 0.0)
    if not len(samples):
        return Term(value, 0, 0.0, 0.0)
    returned = ReturnedTerm(name, number, count, is_pair, samples, where)
    if device:
        unread.append(returned)
    else:
        returned.check()
    return returned.term(value)


def divide_or_zero(total: Any, count: Any) -> Any:
    """Return total / count, or 0 if the count is 0. Either may be a scalar tensor."""
    if torch.is_tensor(count):
        return (total / count).masked_fill_(count == 0, 0)
    return total / count if count else 0.0


def to_number(name: str, value: Any, where: str, device: str = "") -> Any:
    """Convert a scalar that a step has returned, such as a sum or a count, to a Python number.

    Args:
        device: A device type. A tensor on it is copied to a float64 tensor, without waiting.

    Raises:
        ConfigError: It is not one real number.
    """
    if isinstance(value, torch.Tensor):
        if value.numel() == 1 and not value.is_complex():
            if value.device.type == device:
                return value.detach().reshape(()).to(torch.float64, copy=True)
            return float(value.item())
        kind = f"a {value.dtype} tensor of shape {tuple(value.shape)}"
    elif isinstance(value, numbers.Real | np.bool_):
        return float(value)
    else:
        kind = f"of type {type(value).__name__}"
    raise step_error(f"the term {name!r} must be one real number, but is {kind}", where)
