"""A function of tensors as a loss: autograd gives its gradient."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops
from mpidl.errors import ConfigError
from mpidl.nn.losses.base import Loss, LossResult, Shape, squeeze
from mpidl.nn.torch.device import device_of
from mpidl.nn.torch.tensors import to_array, to_tensor
from mpidl.nn.torch.tracking import failures
from mpidl.nn.torch.tracking.attributes import Attributes
from mpidl.nn.torch.tracking.effects import unstable_paths
from mpidl.nn.torch.tracking.saved import decode_state, export_state
from mpidl.nn.torch.tracking.walk import display_name
from mpidl.own.python_state import Export, PythonState, list_names

STREAM = -1  # the last part of the key of random numbers; layers have their number there


class TorchLoss(Loss, PythonState):
    """The mean over samples that a function of (outputs, targets) returns.

    Args:
        function: The function, or an object of a loss class.
        title: Its name in messages.
        renew: Constructs another object of the loss class, for the trial.
    """

    targets = "values"  # of whatever kind the data have: nothing asks
    capturable = False
    is_own = True

    def __init__(
        self,
        ops: Ops,
        function: Callable[[Any, Any], Any],
        title: str,
        renew: Callable[[], Any] | None = None,
    ) -> None:
        super().__init__(ops)
        self._function = function
        self._renew = renew
        self.title = title
        self._device = device_of(ops)
        self._attributes = Attributes(function, device=self._device.kind)
        self._rejects_parameters = False

    def try_on(self, call: Callable[[Loss], object]) -> None:
        """Try another object of the loss class, and reject parameters that nothing would train."""
        function = self._function if self._renew is None else self._renew()
        self._attributes.unstable = frozenset(unstable_paths(self._function, function))
        self.is_reproducible = not self._attributes.unstable
        trial = TorchLoss(self.ops, function, self.title)
        trial._rejects_parameters = True
        call(trial)
        self._attributes.restore(())  # of an object that the user's file has constructed

    def export_state(self) -> Export:
        with self._device.working():
            return export_state(self._attributes, self._attributes.changes())

    def import_state(self, data: bytes) -> None:
        with self._device.working():
            self._attributes.restore(decode_state(data, self.title).changes)

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        """The function decides."""

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        raise NotImplementedError  # `__call__` keeps that of the targets

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        return self.compute(outputs, targets, self.gradient_scale / max(global_count, 1))

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        count, xp = len(outputs), self.ops.xp
        classes = targets.dtype.kind != "f"
        positions = math.prod(outputs.shape[1 : -1 if classes else None])
        if not count:
            return LossResult(xp.zeros_like(outputs), 0, xp.zeros(0, outputs.dtype))
        if not classes and squeeze(outputs.shape) == squeeze(targets.shape):
            targets = targets.reshape(outputs.shape)  # (n,) and (n, 1) would give (n, n)
        with self._device.working():
            x = to_tensor(outputs, self._device).detach().requires_grad_()
            value, slope = self._differentiate(x, to_tensor(targets, self._device))
            slope = torch.zeros_like(x) if slope is None else slope * (count * scale)
            # rows as of other losses, for metrics that add some of them up
            losses = value.detach().to(x.dtype).repeat(count * positions)
            gradient, rows = (to_array(one, self._device) for one in (slope, losses))
        correct = _correct(outputs, targets) if classes else None
        return LossResult(gradient, count, rows, positions, correct)

    def _differentiate(self, x: Any, targets: Any) -> tuple[Any, Any]:
        """Return the loss and its gradient, with the random numbers of the current micro-batch."""
        key = (0, 0, 0) if self.runtime is None else self.runtime.key
        self.has_trained = True
        try:
            with self._device.seeded(*key, STREAM), torch.enable_grad():
                value = self._value(x, targets)
                if self._rejects_parameters:
                    self._reject_parameters(value)
                return value, torch.autograd.grad(value, x, allow_unused=True)[0]
        except Exception as error:
            if not failures.is_user_error(error):
                raise
            remedy = "correct the code at the line shown"
            if failures.is_shape_mismatch(error):
                remedy = (
                    f"make it take outputs of shape {tuple(x.shape)} and targets of shape "
                    f"{tuple(targets.shape)}; images have their channels second"
                )
            raise ConfigError(
                f"the loss fails: {failures.describe_failure(error, self._function)}",
                where=self.title,
                setting="loss.name",
                remedy=remedy,
            ) from error

    def _reject_parameters(self, value: Any) -> None:
        entries = self._attributes.entries.items()
        names = {id(e.value): display_name(path) for path, e in entries if e.kind == "value"}
        trainable = [
            names.get(id(leaf), f"a Parameter of shape {tuple(leaf.shape)}")
            for leaf in _leaves(value)
            if id(leaf) in names or isinstance(leaf, torch.nn.Parameter)
        ]
        if trainable:
            raise ConfigError(
                f"the parameters of a loss cannot be trained, but it has {list_names(trainable)}",
                where=self.title,
                setting="loss.name",
                remedy="call requires_grad_(False) on those that are fixed, such as the network "
                "of a perceptual loss; train the others in a loop with mpidl.torch.use_all_ranks",
            )

    def _value(self, x: Any, targets: Any) -> Any:
        value = self._function(x, targets)
        if isinstance(value, torch.Tensor) and value.numel() == 1 and value.requires_grad:
            return value.reshape(())
        what = f"a tensor of shape {tuple(value.shape)}" if isinstance(value, torch.Tensor) else ""
        if what and value.numel() == 1:
            what = "a number that does not depend on the outputs"
        raise ConfigError(
            f"the loss returns {what or type(value).__name__}, not one number",
            where=self.title,
            remedy="let it return the mean over the samples: losses.mean()",
        )


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the tensors that a backward pass from `value` would give a gradient."""
    nodes, seen = [value.grad_fn], set()
    while nodes:
        node = nodes.pop()
        if node is not None and node not in seen:
            seen.add(node)
            nodes += [parent for parent, _ in node.next_functions]
            if hasattr(node, "variable"):
                yield node.variable


def _correct(outputs: Any, targets: Any) -> Array | None:
    """Which classes are right, where outputs are scores of classes."""
    if squeeze(outputs.shape[:-1]) != squeeze(targets.shape):
        return None
    found: Array = (outputs.argmax(-1).reshape(-1) == targets.reshape(-1)).astype(np.uint8)
    return found
