"""Finds the functional batch norms in a module's code, also in branches that a dry run skips."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import torch

from mpidl.base.patches.batch_norm import torch_batch_norm
from mpidl.base.usercode.inspection import captured_by, is_a
from mpidl.base.usercode.local import is_installed

_NAME = "batch_norm"
_OPERATORS = (_NAME, "native_batch_norm", "_native_batch_norm_legit", "cudnn_batch_norm")


@dataclass
class NormReferences:
    """What the methods of a module, and the functions that they use, refer to.

    Attributes:
        has_name: Whether anything is called `batch_norm`, perhaps only an attribute.
        may_train: Whether `F.batch_norm` or `torch.batch_norm` may be called in training mode.
        unwrapped: The name of an operator that bypasses synchronized batch norm, or "".
    """

    has_name: bool = False
    may_train: bool = False
    unwrapped: str = ""

    def add(self, owner: object, value: object, *, is_training: bool) -> None:
        """Record a value that the code uses, as an attribute of `owner` unless that is None."""
        is_wrapped = value is torch.batch_norm and (owner is torch or value is not torch_batch_norm)
        if is_wrapped or value is torch.nn.functional.batch_norm:
            self.may_train |= is_training
        elif value is torch_batch_norm:
            self.unwrapped = "from torch import batch_norm"
        elif type(value).__name__ in ("builtin_function_or_method", "OpOverloadPacket"):
            name = getattr(value, "__name__", "")
            self.unwrapped = name if name in _OPERATORS else self.unwrapped


def find_norm_references(module: torch.nn.Module) -> NormReferences:
    """Read the bytecode of a module, without running any of it."""
    references = NormReferences()
    parts = list(module.modules())
    attributes = [value for part in parts for value in vars(part).values()]
    for value in attributes:
        references.add(None, _unwrap(value), is_training=True)
    # A plain object among the attributes may be a helper, such as a loss.
    classes = {kind for value in (*parts, *attributes) for kind in type(value).__mro__}
    pending = attributes + [member for kind in classes for member in vars(kind).values()]
    seen = set()
    while pending:
        function = _unwrap(pending.pop())
        if not is_a(function, FunctionType) or function in seen:
            continue
        assert isinstance(function, FunctionType)
        seen.add(function)
        pending.append(getattr(function, "__wrapped__", None))
        if function.__globals__.get("__name__", "").partition(".")[0] not in ("torch", "mpidl"):
            pending += _read_function(function, references)
    return references


def _unwrap(member: object) -> object:
    if type(member) is partial:
        return member.func
    if type(member) is staticmethod or type(member) is classmethod:
        return member.__func__
    return member


def _read_function(function: FunctionType, references: NormReferences) -> Iterator[object]:
    """Add the findings in one function, and yield the values that it refers to."""
    codes = [function.__code__]
    for code in codes:
        codes += filter(inspect.iscode, code.co_consts)
        references.has_name |= _NAME in code.co_names
        yield from map(function.__globals__.get, code.co_names)
        # Libraries are too large to be disassembled whole.
        if _NAME in "".join(code.co_names) or not is_installed(Path(code.co_filename)):
            names = code.co_names + code.co_varnames
            is_training = "training" in names or any(value is True for value in code.co_consts)
            for owner, value in _resolve_names(code, function):
                references.add(owner, value, is_training=is_training)
                yield value


def _resolve_names(code: CodeType, function: FunctionType) -> Iterator[tuple[object, object]]:
    """Yield the owner and the value of each part of expressions such as `torch.ops.aten.add`."""
    value: object = None
    for instruction in dis.get_instructions(code):
        owner, name = value, instruction.argval
        if instruction.opname == "LOAD_GLOBAL":
            owner, value = None, function.__globals__.get(name)
        elif instruction.opname == "LOAD_DEREF":
            owner, value = None, captured_by(function).get(name)
        elif instruction.opname in ("LOAD_ATTR", "LOAD_METHOD") and is_a(owner, ModuleType):
            # PyTorch creates its operators on demand. Other lazy attributes might import packages.
            value = getattr(owner, name, None) if name in _OPERATORS else vars(owner).get(name)
        elif instruction.opname != "EXTENDED_ARG":
            value = None
        if value is not None:
            yield owner, value
