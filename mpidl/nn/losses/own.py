"""Losses of a user's own: `loss.name = "loss.py:pinball"`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import msgspec

from mpidl.backend import Ops
from mpidl.errors import ConfigError, MpidlError
from mpidl.extras import load_extra
from mpidl.nn.losses.base import Loss
from mpidl.own.code import Code, explain
from mpidl.own.signature import make_options, parameters_of

TAKEN = {"name": "a setting of every loss", "code": "a setting of every loss"}


def adapt(code: Code, found: Callable[..., Any]) -> Any:
    """A class of losses: the given one, or one for a function of tensors."""
    if inspect.isclass(found) and issubclass(found, Loss):
        return found
    return OwnLoss(code, found)


class OwnLoss:
    """Makes losses of a function of (outputs, targets), or of a class whose objects are one.

    Args:
        function: The function or class.

    Attributes:
        targets: Kind of targets that it takes: what the data have.
        Options: What can be set.
    """

    targets = "any"

    def __init__(self, code: Code, function: Callable[..., Any]) -> None:
        self.code = code
        self.function = function
        self._is_class = inspect.isclass(function)
        first = [] if self._is_class else list(parameters_of(function))[:2]
        self.Options = make_options(function, {}, TAKEN | dict.fromkeys(first, ""), code.name)

    def __call__(self, ops: Ops, **options: Any) -> Loss:
        """The loss.

        Raises:
            ConfigError: The class cannot be instantiated.
        """
        load_extra("torch", f"the loss {self.code.name!r}")
        from mpidl.nn.torch.loss import TorchLoss

        given = {key: value for key, value in options.items() if value is not msgspec.UNSET}

        def run(function: Callable[..., Any], *args: Any, **named: Any) -> Any:
            try:
                return function(*args, **named)
            except MpidlError:
                raise
            except Exception as error:
                raise ConfigError(
                    f"fails: {explain(error, self.code.path)}",
                    where=self.code.name,
                    setting="loss.name",
                    remedy="it gets outputs and targets as tensors, (samples, ...), images with "
                    "their channels second, and returns the mean over the samples",
                ) from error

        if self._is_class:
            made = run(self.function, **given)
            return TorchLoss(ops, lambda *pair: run(made, *pair), self.code.name)
        return TorchLoss(ops, lambda *pair: run(self.function, *pair, **given), self.code.name)
