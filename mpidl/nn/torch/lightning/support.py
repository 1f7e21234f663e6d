"""Rejects the hooks and attributes of a LightningModule that mpidl does not support.

Everything that the installed Lightning defines is unsupported unless it is listed here, so the
hooks of later releases are rejected too.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from types import CodeType
from typing import Any

import torch

from mpidl.nn.torch.lightning.classes import defines, lightning_bases
from mpidl.nn.torch.lightning.trainer import TRAINER_ATTRIBUTES, unsupported

STEPS = ("training_step", "validation_step", "test_step", "predict_step")
# Lightning's Trainer never calls these, or only for a summary or its own checkpoints.
_UTILITIES = {
    *("freeze", "unfreeze", "load_from_checkpoint", "to_onnx", "to_torchscript", "to_tensorrt"),
    *("save_hyperparameters", "remove_ignored_hparams", "hparams", "hparams_initial"),
    *("device", "dtype", "on_gpu", "print", "example_input_array", "strict_loading"),
}
_OVERRIDABLE = {*STEPS, *_UTILITIES, "configure_optimizers", "automatic_optimization"}
_USABLE = {
    *_OVERRIDABLE,
    "log",
    "log_dict",
    "trainer",
    "current_epoch",
    "global_step",
    "global_rank",
}
_ONE_OPTIMIZER = (
    "derive the class from torch.nn.Module instead: mpidl calls its training_step once for each "
    "optimizer (docs/reference/optimization.md)"
)


def check_lightning(module: Any, title: str) -> None:
    """Check a newly constructed LightningModule.

    Raises:
        ConfigError: It overrides or uses something that is not supported.
    """
    cls: type = type(module)
    bases = lightning_bases(cls)
    if not module.automatic_optimization:
        raise unsupported("automatic_optimization = False", title, _ONE_OPTIMIZER)
    members = {
        name
        for base in bases
        for name, member in vars(base).items()
        if not name.startswith("_") and hasattr(member, "__get__")
    }.difference(dir(torch.nn.Module))
    if hooks := sorted(
        name for name in members - _OVERRIDABLE if _is_overridden(cls, name, module)
    ):
        raise unsupported(
            f"the overridden hook{'s' * (len(hooks) > 1)} {', '.join(hooks)}",
            title,
            "name the datasets in [data], and move other code to __init__ or to train.callbacks; "
            f"to ignore a hook, set it to None in a subclass: {hooks[0]} = None",
        )
    for name in STEPS:
        if defines(module, name):
            _check_signature(name, getattr(module, name), title)
    for code, name, inner in _attribute_uses(cls, bases):
        place = f"{title}, {code.co_name}"
        if name in members - _USABLE:
            raise unsupported(f"self.{name}", place)
        if name == "trainer" and inner and inner not in TRAINER_ATTRIBUTES:
            raise unsupported(f"self.trainer.{inner}", place)


def _is_overridden(cls: type, name: str, module: Any) -> bool:
    member = inspect.getattr_static(module, name)
    if member is None or (name == "log" and name in vars(module)):  # the latter is mpidl's
        member = inspect.getattr_static(cls, name)
    return member is not None and all(member is not vars(b).get(name) for b in lightning_bases(cls))


def _check_signature(name: str, method: Any, title: str) -> None:
    parameters = list(inspect.signature(method).parameters.values())
    extra = [
        p.name for p in parameters[2:] if p.default is p.empty and p.kind == p.POSITIONAL_OR_KEYWORD
    ]
    extra += [p.name for p in parameters if p.name == "dataloader_iter"]
    if extra:
        remedy = f"write def {name}(self, batch, batch_idx)"
        raise unsupported(f"the argument {extra[0]} of {name}", title, remedy)


def check_one_optimizer(count: int, title: str) -> None:
    """Reject several optimizers, as Lightning's automatic optimization does."""
    if count > 1:
        raise unsupported("several optimizers in a LightningModule", title, _ONE_OPTIMIZER)


def _attribute_uses(cls: type, bases: tuple[type, ...]) -> Iterator[tuple[CodeType, str, str]]:
    """Yield each `self.NAME` or `self.NAME.INNER` in the user's methods, whether it runs or not."""
    for owner in cls.__mro__:
        for name, member in vars(owner).items() if owner not in bases else ():
            function = member.fget if isinstance(member, property) else member
            if inspect.isfunction(function) and inspect.getattr_static(cls, name) is not None:
                code = getattr(inspect.unwrap(function), "__code__", function.__code__)
                if owner is not torch.nn.Module and code.co_argcount:
                    yield from _uses_in(code, code.co_varnames[0])


def _uses_in(code: CodeType, variable: str) -> Iterator[tuple[CodeType, str, str]]:
    operations = [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]
    loaded = [
        item.argval if item.opname in ("LOAD_ATTR", "LOAD_METHOD") else "" for item in operations
    ] + ["", ""]
    for index, item in enumerate(operations):
        if "LOAD_FAST" in item.opname or item.opname == "LOAD_DEREF":
            # Since Python 3.13 one instruction may load two variables.
            last = item.argval[-1] if isinstance(item.argval, tuple) else item.argval
            if last == variable and loaded[index + 1]:
                yield code, loaded[index + 1], loaded[index + 2]
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and variable in constant.co_freevars:
            yield from _uses_in(constant, variable)
