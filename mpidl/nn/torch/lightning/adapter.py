"""Calls the steps of a LightningModule as its Trainer would, and returns terms of a custom step."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import torch

from mpidl import step
from mpidl.nn.torch.lightning.classes import defines, lightning_bases
from mpidl.nn.torch.lightning.logs import LoggedValues
from mpidl.nn.torch.lightning.support import STEPS
from mpidl.nn.torch.lightning.trainer import TrainerView
from mpidl.nn.torch.step.terms import LOSS

_TRAINING, _VALIDATION, _TEST, _PREDICTION = STEPS
_LOSS_NAME = re.compile(r"(val|valid|validation|test|logged)[_/]loss")
_MODES = "_mpidl_eval_mode"  # attribute with the names of the submodules that train in eval mode
_logged: ContextVar[LoggedValues | None] = ContextVar("logged", default=None)
_signature = cache(inspect.signature)
Lookup = Callable[[str], Callable[..., Any]]


def attach_trainer(module: Any) -> None:
    """Give a newly constructed LightningModule, and those inside it, `trainer` and `log`."""
    view = TrainerView()
    for part in module.modules():
        cls: type = type(part)
        if lightning_bases(cls):
            vars(part).update(_trainer=view, log=_Log(part))
        elif vars(part).get("_enable_compute_groups") is True:
            # A MetricCollection merges the metrics that agree on its first batch, which would be
            # another small micro-batch on each rank.
            part._enable_compute_groups = False
    _record_modes(module)


class _Log:
    """Takes the place of `log` in one module. Outside a step it does nothing."""

    __slots__ = ("_module",)  # not part of the module's state

    def __init__(self, module: Any) -> None:
        self._module = module

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        module = self._module
        if not isinstance(module._trainer, TrainerView):  # a real Trainer has taken it over
            type(module).log(module, *args, **kwargs)
        elif (logged := _logged.get()) is not None:
            arguments = _signature(type(module).log).bind(module, *args, **kwargs).arguments
            del arguments["self"]
            logged.add(**arguments)


def _record_modes(module: Any) -> None:
    vars(module)[_MODES] = tuple(name for name, part in module.named_modules() if not part.training)


def call_lightning(module: Any, method: str, batch: Any, lookup: Lookup) -> Any:
    """Call a step of a module that `attach_trainer` has prepared.

    Args:
        method: "validation_step" also stands for `test_step`, on the test set.
        lookup: Returns a method of the module by its name, for example compiled.

    Returns:
        What a custom step of this name returns.
    """
    call = partial(_call, module, lookup, batch)
    if method == _PREDICTION:
        with torch.no_grad():
            return call(method)
    if method == _TRAINING:
        return _train(module, call)
    candidates = (_TEST, _VALIDATION) if step.current().split == "test" else (_VALIDATION,)
    name = next((name for name in candidates if defines(module, name)), _TRAINING)
    with torch.set_grad_enabled(name == _TRAINING):
        loss, terms = _collect(call, name)
    losses = [key for key in terms if _LOSS_NAME.fullmatch(key) and type(terms[key]) is tuple]
    if name != _TRAINING and len(losses) == 1:
        loss = terms[losses[0]]
    elif name != _TRAINING and not (isinstance(loss, torch.Tensor) and loss.dim() == 0):
        loss, _ = _collect(call, _TRAINING)
    return {LOSS: loss, **terms}


def _train(module: Any, call: Callable[[str], Any]) -> Any:
    """Run a training step. Lightning keeps the mode of each submodule across evaluations."""
    in_eval_mode = set(vars(module)[_MODES])
    for name, part in module.named_modules():
        if part.training == (name in in_eval_mode):
            part.training = not part.training
    loss, terms = _collect(call, _TRAINING)
    _record_modes(module)
    return {LOSS: loss, **terms}


def _collect(call: Callable[[str], Any], method: str) -> tuple[Any, dict[str, Any]]:
    """Return the loss that a step returns, and the terms that it logs."""
    logged = LoggedValues(is_training_step=method == _TRAINING)
    token = _logged.set(logged)
    try:
        result = call(method)
    finally:
        _logged.reset(token)
    return result.get(LOSS) if isinstance(result, Mapping) else result, logged.take_terms()


def _call(module: Any, lookup: Lookup, batch: Any, method: str) -> Any:
    is_indexed = _takes_index(getattr(type(module), method))
    return lookup(method)(batch, *([step.current().batch] if is_indexed else []))


@cache
def _takes_index(function: Any) -> bool:
    parameters = inspect.signature(function).parameters.values()
    positional = [p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    return len(positional) > 2 or any(p.kind == p.VAR_POSITIONAL for p in parameters)
