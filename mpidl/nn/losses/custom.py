"""User-defined losses, such as `loss.name = "loss.py:pinball"`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from typing import Any

import msgspec

from mpidl.backend import Ops
from mpidl.base.extras import load_extra
from mpidl.base.usercode.code import Code
from mpidl.base.usercode.signature import make_options, parameters_of
from mpidl.errors import ConfigError, MpidlError
from mpidl.nn.losses.base import Loss

TAKEN = {"name": "a setting of every loss", "code": "a setting of every loss"}


def adapt(code: Code, target: Callable[..., Any]) -> Any:
    """Return a `Loss` subclass unchanged, or a loss factory for a PyTorch function or class."""
    if inspect.isclass(target) and issubclass(target, Loss):
        return target
    return OwnLoss(code, target)


def _parameters(function: Any) -> Any:
    return function.parameters() if hasattr(function, "named_parameters") else ()


class OwnLoss:
    """Creates losses from a user's PyTorch function of (outputs, targets), or from a loss class.

    Attributes:
        targets: Always "any": the loss accepts whichever targets the dataset has.
        Options: The settings derived from the signature of the function or class.
    """

    targets = "any"

    def __init__(self, code: Code, function: Callable[..., Any]) -> None:
        self.code = code
        self.function = function
        self._is_class = inspect.isclass(function)
        first = [] if self._is_class else list(parameters_of(function))[:2]
        self.Options = make_options(function, {}, TAKEN | dict.fromkeys(first, ""), code.name)

    def __call__(self, ops: Ops, **options: Any) -> Loss:
        """Create the loss with the given options.

        Raises:
            ConfigError: The class cannot be instantiated.
        """
        given = self.arguments(options)
        from mpidl.adapter.loss import TorchLoss

        if self._is_class:
            construct = partial(self.construct, given)
            return TorchLoss(ops, construct(), self.code.name, construct)
        if not given and any(p.requires_grad for p in _parameters(self.function)):
            renew = partial(deepcopy, self.function)  # each run trains its own copy
            return TorchLoss(ops, renew(), self.code.name, renew)
        function = partial(self.function, **given) if given else self.function
        return TorchLoss(ops, function, self.code.name)

    def arguments(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the loss options that are set; lists become tensors if annotated as `Tensor`."""
        torch = load_extra("torch", f"the loss {self.code.name!r}")
        given = {key: value for key, value in options.items() if value is not msgspec.UNSET}
        for key, parameter in parameters_of(self.function).items():
            if isinstance(given.get(key), list | tuple) and "Tensor" in str(parameter.annotation):
                given[key] = torch.tensor(given[key], dtype=torch.float32)
        return given

    def construct(self, options: dict[str, Any]) -> Any:
        """Instantiate the user's class, seeded so that every rank draws the same random values."""
        from mpidl.adapter.device import PROCESSORS
        from mpidl.adapter.tracking.failures import describe_failure

        try:
            with PROCESSORS.seeded(0, -1, exact=True):
                return self.function(**options)
        except MpidlError:
            raise
        except Exception as error:
            raise ConfigError(
                f"the loss cannot be constructed: {describe_failure(error)}",
                where=self.code.name,
                setting="loss.name",
                remedy="check its options in [loss], and its code",
            ) from error
