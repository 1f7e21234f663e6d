"""Routes the batch norm operations of registered modules to the synchronized implementation.

`torch.batch_norm`, which `F.batch_norm` and every batch norm layer call, is wrapped once. The
wrapper searches the call stack for a method of a registered module, and otherwise calls PyTorch's
function. A `TorchFunctionMode` would slow down every other operation, and is not active when a
checkpoint is recomputed. Hooks would travel with copies of the module and prevent scripting it.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from types import FrameType
from typing import Any

import torch
import torch.utils.checkpoint
from torch.overrides import TorchFunctionMode

from mpidl.nn.torch.norm.operation import NormReduction, global_batch_norm, warn_once

COPY_MARK = "_has_synchronized_original"  # a plain attribute, which copies of a layer inherit
ARGUMENTS = (
    *("input", "weight", "bias", "running_mean", "running_var"),
    *("training", "momentum", "eps", "cudnn_enabled"),
)
Operands = tuple[Any, Any, Any, Any, Any]  # the first five of these

functional: Any = torch.nn.functional
torch_batch_norm = torch.batch_norm
_torch_verify_batch_size = functional._verify_batch_size

# By the id of a module or activation checkpoint. An entry ends with it or with the reduction.
_registered: weakref.WeakValueDictionary[int, NormReduction] = weakref.WeakValueDictionary()
_reductions: weakref.WeakSet[NormReduction] = weakref.WeakSet()
_is_local: ContextVar[bool] = ContextVar("is_local", default=False)


def batch_norms(module: Any) -> Iterator[Any]:
    """Yield the batch norm layers of a module."""
    base = torch.nn.modules.batchnorm._BatchNorm
    return (layer for layer in module.modules() if isinstance(layer, base))


def synchronize_batch_norm(module: Any, reduction: NormReduction) -> None:
    """Make every batch norm operation of a module use the statistics of the global batch.

    This covers layers, their subclasses and functional calls, in any method of the module or of a
    submodule. No layer is replaced and no hook is added. A copy of the module is synchronized only
    while `reduction.lockstep` is set.

    Args:
        module: A `torch.nn.Module`. A later call for the same module replaces its reduction.
        reduction: Held by weak reference; the caller must keep it alive.
    """
    _install()
    _reductions.add(reduction)
    for part in module.modules():
        _register(part, reduction)
        if part.training and "aten::batch_norm" in _script_of(part):
            warn_once(
                f"the batch norm in the TorchScript module {part.original_name} cannot be "
                "synchronized and uses the statistics of each rank; train the unscripted module"
            )
    for layer in batch_norms(module):
        setattr(layer, COPY_MARK, True)


@contextmanager
def local_batch_norm() -> Iterator[None]:
    """Use the statistics of the local batch within the block, which one rank may run alone."""
    token = _is_local.set(True)
    try:
        yield
    finally:
        _is_local.reset(token)


class BatchNormCalls(TorchFunctionMode):  # type: ignore[misc]
    """Records the operations within a `with` block that normalize by batch statistics.

    Attributes:
        count: The number of such operations.
        buffers: The running means and variances that they updated.
    """

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        self.buffers: list[Any] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Record a batch norm, and run any operation unchanged."""
        kwargs = kwargs or {}
        if func is functional.batch_norm or func is torch_batch_norm:
            pairs = [("running_mean", "running_var"), ("weight", "bias")]
            first, second = pairs if func is functional.batch_norm else reversed(pairs)
            named = dict(zip(("input", *first, *second, "training"), args, strict=False)) | kwargs
            if named.get("training"):
                self.count += 1
                self.buffers += [named[name] for name in pairs[0] if named[name] is not None]
        return func(*args, **kwargs)


def _register(caller: Any, reduction: NormReduction) -> None:
    if id(caller) not in _registered:
        weakref.finalize(caller, _registered.pop, id(caller), None).atexit = False
    _registered[id(caller)] = reduction


def _script_of(module: Any) -> str:
    """Return the graph of a TorchScript module's `forward`, or '' for any other module."""
    is_scripted = isinstance(module, torch.jit.ScriptModule)
    return str(getattr(module, "inlined_graph", "")) if is_scripted else ""


@cache
def _install() -> None:
    """Wrap PyTorch's functions, such that TorchScript and torch.compile still handle them."""
    from torch._dynamo import eval_frame, trace_rules

    global _train, _is_synchronized
    # Collectives and the search of the stack must run eagerly.
    _train = torch.compiler.disable(_train)
    _is_synchronized = torch.compiler.disable(_is_synchronized)
    # Dynamo puts the functions of these names into its graph without tracing their code.
    for rules in trace_rules.torch_name_rule_map:
        rules.pop("torch.nn.functional.batch_norm", None)
        if "torch.batch_norm" in rules:
            rules[f"{__name__}.torch_batch_norm"] = rules.pop("torch.batch_norm")
    trace_rules.get_torch_obj_rule_map.cache_clear()
    torch.compiler.reset()  # graphs compiled so far contain the local operation
    for function in (batch_norm, _verify_batch_size):
        eval_frame.skip_code(function.__code__)  # inlined, but not compiled once per shape
    torch.jit._builtins._register_builtin(batch_norm, "aten::batch_norm")
    vars(_verify_batch_size)["__prepare_scriptable__"] = lambda: _torch_verify_batch_size
    torch.batch_norm, functional._verify_batch_size = batch_norm, _verify_batch_size


def batch_norm(*args: Any, **kwargs: Any) -> Any:
    """Compute `torch.batch_norm`, over all ranks if a registered module is the caller."""
    values = args + tuple(kwargs[name] for name in ARGUMENTS[len(args) :] if name in kwargs)
    if len(values) == len(ARGUMENTS) and values[5]:
        output = _train(values[:5], values[6], values[7])
        if output is not None:
            return output
    return torch_batch_norm(*args, **kwargs)


def _train(tensors: Operands, momentum: float, eps: float) -> Any:
    """Return the output of the synchronized operation, or None if the call is local."""
    x = tensors[0]
    if not isinstance(x, torch.Tensor) or x.is_meta or _is_tracing():
        return None
    reduction = _find_reduction()
    return None if reduction is None else global_batch_norm(reduction, *tensors, momentum, eps)


def _verify_batch_size(size: Any) -> None:
    """Run PyTorch's check, except for one local sample of a global batch."""
    if size[0] != 1 or not _is_synchronized():
        _torch_verify_batch_size(size)


def _is_synchronized() -> bool:
    return _find_reduction() is not None


def _is_tracing() -> bool:
    """Return whether an exporter records the operations, which one rank may do alone."""
    fake_mode = torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE)
    return torch.jit.is_tracing() or fake_mode is not None


def _find_reduction() -> NormReduction | None:
    """Return the reduction that applies to the calling operation, or None if it is local."""
    if _is_local.get():
        return None
    reduction, layer, checkpoints = None, None, []
    for caller in _callers():
        reduction = _registered.get(id(caller))
        if not isinstance(caller, torch.nn.Module):
            checkpoints.append(caller)
        elif reduction is None:
            layer = caller if layer is None else layer
        elif not (reduction.lockstep or caller.training or torch.is_grad_enabled()):
            return None  # one rank may evaluate alone
        if reduction is not None:
            break
    else:
        reduction = _reduction_of_copy(layer)
    if reduction is None or reduction.reduce is None:
        return None
    for checkpoint in checkpoints:  # its recomputation may have no module on the stack
        _register(checkpoint, reduction)
    return reduction


def _callers() -> Iterator[Any]:
    """Yield the modules and the activation checkpoints on the stack, from the innermost."""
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


def _reduction_of_copy(layer: Any) -> NormReduction | None:
    """Return the reduction for a copy of a registered layer; warn of other layers in lockstep."""
    for reduction in _reductions:
        if reduction.lockstep and reduction.reduce is not None:
            if hasattr(layer, COPY_MARK):
                return reduction
            name = "F.batch_norm" if layer is None else type(layer).__name__
            warn_once(
                f"a batch norm ({name}) outside the synchronized module uses the statistics of "
                "each rank; make it a submodule of the module that use_all_ranks gets"
            )
    return None
