"""Installs the wrappers of synchronized batch norm, and finds out which module calls them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any

import torch
import torch.utils.checkpoint

from mpidl.base.patches import private, replace
from mpidl.base.patches.lookup import find_name, torch_at_least

_PURPOSE = "synchronize batch norm in compiled code"
_dispatch_mode = find_name("torch._C._get_dispatch_mode", "recognize torch.export")
_FAKE_MODE = find_name("torch._C._TorchDispatchModeKey.FAKE", "recognize torch.export")
torch_batch_norm = replace.BATCH_NORM.current()
torch_verify_batch_size = replace.VERIFY_BATCH_SIZE.current()


@contextmanager
def wrapped_batch_norm(batch_norm: Any, verify_batch_size: Any) -> Iterator[None]:
    """Replace `torch.batch_norm` and PyTorch's batch size check in a `with` block."""
    private.register_script_operator(batch_norm, "aten::batch_norm")
    vars(verify_batch_size)["__prepare_scriptable__"] = lambda: torch_verify_batch_size
    with (
        replace.BATCH_NORM.replaced(batch_norm),
        replace.VERIFY_BATCH_SIZE.replaced(verify_batch_size),
    ):
        yield


@contextmanager
def traced_batch_norm(*wrappers: Callable[..., object]) -> Iterator[None]:
    """Make Dynamo inline the wrappers in a `with` block, but never compile them on their own."""
    rules = "torch._dynamo.trace_rules"
    clear_rules = find_name(f"{rules}.get_torch_obj_rule_map.cache_clear", _PURPOSE)
    tables = [_without_batch_norm(table) for table in replace.DYNAMO_RULES.current()]
    skip_code = find_name("torch._dynamo.eval_frame.skip_code", _PURPOSE)
    for function in wrappers:
        skip_code(function.__code__)
    with ExitStack() as patches:
        patches.callback(clear_rules)
        patches.enter_context(replace.DYNAMO_RULES.replaced(tables))
        if not torch_at_least("2.5"):  # Dynamo would not trace the code of PyTorch's own layers
            private.BatchNormBase.torchdynamo_force_dynamic = True
            patches.callback(delattr, private.BatchNormBase, "torchdynamo_force_dynamic")
        clear_rules()
        yield


def _without_batch_norm(table: dict[str, Any]) -> dict[str, Any]:
    """Edit a table of the functions that Dynamo puts into its graph without tracing their code."""
    if "torch.batch_norm" not in table and "torch.nn.functional.batch_norm" not in table:
        return table
    table = dict(table)
    table.pop("torch.nn.functional.batch_norm", None)
    if "torch.batch_norm" in table:
        table[f"{__name__}.torch_batch_norm"] = table.pop("torch.batch_norm")
    return table


def traced_modules(attribute: str) -> list[tuple[type, bool]]:
    """Describe the modules whose methods Dynamo is tracing, innermost first.

    Call it from a function that Dynamo runs while it traces (`assume_constant_result`).

    Returns:
        Each module's class, and whether it has `attribute`. Dynamo guards on both, so it reuses the
        graph only for modules with the same description. Empty if Dynamo's internals differ.
    """
    modules = []
    try:
        root = find_name("torch._dynamo.symbolic_convert.InstructionTranslator", _PURPOSE)
        frame = tracer = root.current_tx().output.current_tx
        while frame is not None:
            code, caller = frame.f_code, frame.symbolic_locals.get("self")
            if "self" in code.co_cellvars + code.co_freevars:
                caller = tracer.output.side_effects.load_cell(caller)
            if caller is not None and issubclass(kind := caller.python_type(), torch.nn.Module):
                has = getattr(caller, "call_obj_hasattr", None) or caller.call_hasattr  # before 2.7
                modules.append((kind, has(tracer, attribute).as_python_constant()))
            frame = getattr(frame, "parent", None)
    except Exception:
        return []
    return modules


def is_exporting() -> bool:
    """Return whether code is being traced by TorchScript, or runs on fake tensors."""
    return bool(torch.jit.is_tracing() or _dispatch_mode(_FAKE_MODE) is not None)


def callers() -> Iterator[Any]:
    """Yield the modules and activation checkpoints on the call stack, innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code = frame.f_code
        if "self" in code.co_varnames or "self" in code.co_freevars:
            if isinstance(caller := frame.f_locals.get("self"), torch.nn.Module):
                yield caller
        elif code.co_varnames[:1] == ("ctx",):
            # A reentrant checkpoint is a Function, with one context for forward and backward.
            if isinstance(caller := frame.f_locals.get("ctx"), torch.autograd.function.FunctionCtx):
                yield caller
        elif frame.f_globals is vars(torch.utils.checkpoint):
            # A non-reentrant one has its state in a generator, and later in the unpack hook.
            suspended = getattr(frame.f_locals.get("gen"), "gi_frame", None)
            caller = suspended.f_locals.get("new_frame") if suspended else None
            if caller := caller or frame.f_locals.get("frame"):
                yield caller
        frame = frame.f_back
