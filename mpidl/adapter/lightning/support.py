"""Rejects the hooks and attributes of a LightningModule that mpidl does not support.

Everything that the installed Lightning defines is unsupported unless it is listed here, so the
hooks of later releases are rejected too.
"""

from __future__ import annotations

import ast
import dis
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator, Mapping
from types import CodeType
from typing import Any

import torch

from mpidl import step
from mpidl.adapter.lightning.classes import defines, lightning_bases
from mpidl.base.usercode.inspection import is_a, loaded
from mpidl.errors import ConfigError

TRAINER_ATTRIBUTES: Mapping[str, Callable[[step.StepContext], Any]] = {
    "global_step": lambda at: at.step,
    "current_epoch": lambda at: at.epoch,
    "max_epochs": lambda at: at.epochs,
    "max_steps": lambda at: at.total_steps,
    "estimated_stepping_batches": lambda at: at.total_steps,
    "num_training_batches": lambda at: at.epoch_steps,
    "accumulate_grad_batches": lambda at: 1,  # a step is a whole global batch
    "is_last_batch": lambda at: at.split == "train" and at.batch + 1 == at.epoch_steps,
    "training": lambda at: at.split == "train",
    "validating": lambda at: at.split == "validation",
    "testing": lambda at: at.split == "test",
    "evaluating": lambda at: at.split in ("validation", "test"),
    "predicting": lambda at: at.split == "predict",
    "sanity_checking": lambda at: False,
    "global_rank": lambda at: at.rank,
    "is_global_zero": lambda at: at.rank == 0,
    "world_size": lambda at: at.ranks,
    "progress_bar_callback": lambda at: None,  # for `self.print`
}
_REMEDIES = {
    "logger": 'use self.log, and train.callbacks = ["mlflow"] or ["wandb"]',
    "all_gather": "use mpidl.step.gather, which concatenates over the global batch",
    "optimizers": "remove it: mpidl steps the optimizer and logs its learning rate",
    "datamodule": "pass the values that the module needs as options of [model]",
}
EPOCH_REMEDY = "set on_epoch=False, or log a mean over the batch"
_OWN_TRAINER = (
    "keep Lightning's Trainer: run your script with mpidl launch, and add the callback "
    "mpidl.torch.lightning_callback(FOLDER) (docs/reference/trainers.md)"
)


def unsupported(what: str, where: str, remedy: str = "") -> ConfigError:
    """Return the error for a feature of Lightning that mpidl lacks.

    Args:
        what: The feature as the user writes it, such as "self.trainer.strategy".
    """
    remedy = remedy or _REMEDIES.get(what.rpartition(".")[2], "")
    return ConfigError(
        f"mpidl does not support {what}",
        where=where,
        setting="model.name",
        remedy=f"{_OWN_TRAINER}. Or {remedy or 'use only what docs/reference/lightning.md lists'}",
    )


class TrainerView:
    """A substitute for Lightning's Trainer that raises an error for each unsupported attribute."""

    __slots__ = ()  # no state, so checkpoints have nothing to save of it

    def __getattr__(self, name: str) -> Any:
        if name in TRAINER_ATTRIBUTES:
            return TRAINER_ATTRIBUTES[name](step.current())
        if name.startswith("__"):
            raise AttributeError(name)
        caller = sys._getframe(1).f_code
        raise unsupported(f"self.trainer.{name}", f"{caller.co_filename}, {caller.co_name}")

    def __bool__(self) -> bool:
        """Return whether a run is active. If not, methods such as `to_onnx` see no Trainer."""
        at = step.current()
        return bool(at.total_steps or at.step)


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
        ConfigError: It overrides or uses something that is not supported. One error lists all such
            features.
    """
    objections = dict(_objections(module))
    if objections:
        remedies = dict.fromkeys(filter(None, objections.values()))
        raise unsupported("; ".join(objections), title, "; ".join(remedies))


def _objections(module: Any) -> Iterator[tuple[str, str]]:
    """Yield each unsupported feature with its remedy, which may be empty."""
    cls: type = type(module)
    bases = lightning_bases(cls)
    if not module.automatic_optimization:
        yield "automatic_optimization = False", _ONE_OPTIMIZER
    members = {
        name
        for base in bases
        for name, member in vars(base).items()
        if not name.startswith("_") and hasattr(member, "__get__")
    }.difference(dir(torch.nn.Module))
    if hooks := sorted(
        name for name in members - _OVERRIDABLE if _is_overridden(cls, name, module)
    ):
        yield (
            f"the overridden hook{'s' * (len(hooks) > 1)} {', '.join(hooks)}",
            "name the datasets in [data], and move other code to __init__ or to train.callbacks; "
            f"to ignore a hook, set it to None in a subclass: {hooks[0]} = None",
        )
    for name in STEPS:
        for extra in _extra_arguments(getattr(module, name)) if defines(module, name) else ():
            yield f"the argument {extra} of {name}", f"write def {name}(self, batch, batch_idx)"
    for code, name, inner in _attribute_uses(cls, bases):
        if name in members - _USABLE:
            yield f"self.{name} in {code.co_name}", _REMEDIES.get(name, "")
        if name == "trainer" and inner and inner not in TRAINER_ATTRIBUTES:
            yield f"self.trainer.{inner} in {code.co_name}", _REMEDIES.get(inner, "")
    for name in _epoch_metrics(module):
        yield f"on_epoch=True with the torchmetrics object {name} in training_step", EPOCH_REMEDY


def _epoch_metrics(module: Any) -> Iterator[str]:
    """Yield each metric that `training_step` passes to `self.log` with a literal on_epoch=True.

    Other forms of this call are rejected when they run.
    """
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(module.training_step)))
    except (OSError, TypeError, SyntaxError):  # the source is not available
        return
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Attribute(_, "log"), [_, ast.Attribute(ast.Name("self"), name), *_]):
                is_metric = is_a(getattr(module, name, None), loaded("torchmetrics", "Metric"))
                if is_metric and "on_epoch=True" in map(ast.unparse, node.keywords):
                    yield f"self.{name}"


def _is_overridden(cls: type, name: str, module: Any) -> bool:
    member = inspect.getattr_static(module, name)
    if member is None or (name == "log" and name in vars(module)):  # the latter is mpidl's
        member = inspect.getattr_static(cls, name)
    return member is not None and all(member is not vars(b).get(name) for b in lightning_bases(cls))


def _extra_arguments(method: Any) -> list[str]:
    parameters = list(inspect.signature(method).parameters.values())
    extra = [
        p.name for p in parameters[2:] if p.default is p.empty and p.kind == p.POSITIONAL_OR_KEYWORD
    ]
    return extra + [p.name for p in parameters if p.name == "dataloader_iter"]


def check_one_optimizer(count: int, title: str) -> None:
    """Raise if there are several optimizers, as Lightning's automatic optimization does."""
    if count > 1:
        raise unsupported("several optimizers in a LightningModule", title, _ONE_OPTIMIZER)


def _attribute_uses(cls: type, bases: tuple[type, ...]) -> Iterator[tuple[CodeType, str, str]]:
    """Yield each `self.NAME` or `self.NAME.INNER` that occurs in the code of the user's methods."""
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
