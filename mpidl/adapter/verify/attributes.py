"""Snapshots of a module's state outside its `state_dict`, and a sandbox that undoes changes."""

from __future__ import annotations

import copy
import dis
import hashlib
import types
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from mpidl.adapter.batch_norm import local_batch_norm
from mpidl.adapter.device import PROCESSORS
from mpidl.adapter.snapshot import walk
from mpidl.adapter.tensors import host_bytes
from mpidl.base.messages import list_names
from mpidl.base.patches import private
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import (
    ObjectView,
    attributes_of,
    captured_by,
    container_base,
    is_a,
    is_open,
    items_of,
    plain_scalar,
    uses_itself_as_dict,
)
from mpidl.base.usercode.local import is_installed

HOOKS = private.HOOK_KEYS
BOOKKEEPING = walk.BOOKKEEPING | {*private.LAZY_AND_RNN_KEYS, "_is_hf_initialized"}
MAX_DEPTH = 5  # of nested containers and objects
SCALARS = (type(None), bool, int, float, complex, str, bytes, Enum, np.generic, range, slice)
TORCH_VALUES = (torch.dtype, torch.device)
Snapshot = dict[str, Any]  # a description such as "the attribute body.scale" -> comparable value


def is_from(value: Any, package: str) -> bool:
    """Return whether `value` (a class, function or instance) is defined in `package`."""
    value = value.func if is_a(value, partial) else value
    return str(getattr(value, "__module__", "")).partition(".")[0] == package


def user_hooks(module: Any, kind: str) -> dict[int, Any]:
    """Return {id: hook} from the module's hook dict `kind`, excluding mpidl's own hooks."""
    hooks = getattr(module, kind, {})
    return {key: hook for key, hook in hooks.items() if not is_from(hook, "mpidl")}


def find_gradient_hooks(module: Any) -> list[str]:
    """Return the names of the parameters on which the user has registered a hook."""
    return [
        name
        for name, parameter in module.named_parameters()
        if not torch.nn.parameter.is_lazy(parameter)
        and any(
            not is_from(hook, "mpidl") for hook in (private.tensor_hooks(parameter) or {}).values()
        )
    ]


def user_attributes(module: Any) -> dict[str, Any]:
    """Return the Python attributes of one module, without the bookkeeping of PyTorch and mpidl."""
    return {
        name: value
        for name, value in vars(module).items()
        if name not in BOOKKEEPING and not is_from(type(value), "mpidl")
    }


def take_snapshot(module: Any) -> Snapshot:
    """Describe the classes, attributes, hooks and non-persistent buffers of all submodules."""
    snapshot: Snapshot = {}
    for path, layer in module.named_modules():
        prefix, owner = (f"{path}.", f"layer {path!r}") if path else ("", "the module")
        snapshot[f"the class of {owner}"] = type(layer).__name__
        for name, value in user_attributes(layer).items():
            if value is not None:
                snapshot[f"the attribute {prefix + name!r}"] = freeze_value(value)
        for name in private.non_persistent_names(layer):
            value = freeze_value(private.buffer_table(layer).get(name))
            snapshot[f"the non-persistent buffer {prefix + name!r}"] = value
        for kind, title in HOOKS.items():
            for hook in user_hooks(layer, kind).values():
                name = getattr(hook, "__name__", type(hook).__name__)
                name = "pruning" if private.pruned_name(hook) else name  # all only apply a mask
                snapshot.setdefault(f"the {title} {name!r} of {owner}", []).append(name)
    return snapshot


def find_differences(first: Snapshot, second: Snapshot) -> list[str]:
    """Return the descriptions of the entries in which two snapshots differ."""
    missing = object()
    return [key for key in first | second if first.get(key, missing) != second.get(key, missing)]


def list_causes(causes: list[str]) -> str:
    """Join the first three descriptions from `find_differences` for a message."""
    return list_names(causes, 3)


def freeze_value(value: Any, depth: int = 0) -> Any:
    """Return a comparable snapshot of a value, which later changes to the value do not affect."""
    if is_a(value, SCALARS + TORCH_VALUES):
        return repr(plain_scalar(value))
    if is_a(value, torch.Tensor | np.ndarray):
        return _hash_array(value)
    if generators.kind_of(value):
        return generators.fingerprint(value)
    if is_a(value, type | types.ModuleType):
        return value.__name__
    if is_a(value, torch.nn.Module) or depth == MAX_DEPTH:
        return type(value).__name__
    parts = [freeze_value(part, depth + 1) for part in _parts_of(value)]
    return sorted(map(repr, parts)) if is_a(value, set | frozenset) else parts


def _parts_of(value: Any) -> list[Any]:
    kind = type(value)
    if container_base(value):
        keys = [key for key, _ in items_of(value)] if is_a(value, dict) else []
        return [*keys, *ObjectView(value).values()]
    if kind is types.FunctionType:
        code = value.__code__
        constants = [item for item in code.co_consts if isinstance(item, SCALARS)]
        if "LOAD_SMALL_INT" in dis.opmap:  # Python 3.14 keeps these in the instructions
            loads = dis.get_instructions(code)
            constants += [load.argval for load in loads if load.opname == "LOAD_SMALL_INT"]
        return [code.co_name, code.co_names, constants, captured_by(value)]
    if is_a(value, partial):
        return list(captured_by(value).values())
    if kind is types.GeneratorType:
        return [value.gi_frame and (value.gi_frame.f_lasti, dict(value.gi_frame.f_locals))]
    if not is_open(value) and callable(value):
        return [getattr(value, "__name__", kind.__name__)]
    if kind.__module__ in ("builtins", "itertools") and is_a(value, Iterator):
        text = repr(value)  # that of `itertools.count` shows the position
        return [getattr(value, "__length_hint__", int)(), "" if " at 0x" in text else text]
    if is_from(kind, "logging"):  # its caches change with every call
        return []
    return [kind.__name__, str(value) if is_a(value, Path) else attributes_of(value)]


def _hash_array(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        content = b"" if value.dtype.hasobject else value.tobytes()
    elif torch.nn.parameter.is_lazy(value) or value.is_meta or value.is_quantized:
        return type(value).__name__
    else:
        content = host_bytes(value.detach().to_dense()).tobytes()
    return tuple(value.shape), str(value.dtype), hashlib.sha256(content).hexdigest()


def find_variables(module: Any) -> dict[str, Any]:
    """Return the class attributes, globals and closure variables that a module's code can use."""
    variables: dict[str, Any] = {}
    pending: list[Any] = []
    for layer in module.modules():
        pending += user_attributes(layer).values()
    classes = dict.fromkeys(base for layer in module.modules() for base in type(layer).__mro__)
    for kind in classes:
        if kind is not object and not is_from(kind, "torch") and not is_from(kind, "mpidl"):
            members = {k: v for k, v in vars(kind).items() if not k.startswith("__")}
            variables |= {f"the class attribute {kind.__name__}.{k}": v for k, v in members.items()}
            pending += [members.get("forward")]
    seen: set[int] = set()
    while pending:
        function = _function_of(pending.pop())
        if function is None or id(function) in seen:
            continue
        seen.add(id(function))
        names = list(_global_names(function.__code__))
        used = _used_values(function, names)
        variables |= {f"the variable {k!r} of {function.__qualname__}": v for k, v in used.items()}
        methods = [vars(kind).get(name) for kind in classes for name in names]
        pending += [value for value in (*used.values(), *methods) if _is_related(value, function)]
    return {name: value for name, value in variables.items() if not callable(value)}


def _function_of(value: Any) -> Any:
    """Return a Python function, or the function of a method. Return None for any other value."""
    value = value.__func__ if is_a(value, (types.MethodType, staticmethod, classmethod)) else value
    return value if type(value) is types.FunctionType else None


def _used_values(function: types.FunctionType, names: list[str]) -> dict[str, Any]:
    """Return a function's closure variables and defaults, and its globals listed in `names`."""
    used = {name: function.__globals__[name] for name in names if name in function.__globals__}
    for alias, value in list(used.items()):
        file = vars(value).get("__file__") if isinstance(value, types.ModuleType) else None
        if file and not is_installed(Path(file)):
            used |= {f"{alias}.{name}": vars(value)[name] for name in names if name in vars(value)}
    return used | captured_by(function)


def _is_related(value: Any, function: types.FunctionType) -> bool:
    """Return whether a value is a function from the same file as `function`, or from user code."""
    value = _function_of(value)
    if value is None or is_from(value, "mpidl"):
        return False
    is_sibling = value.__module__ == function.__module__
    return is_sibling or not is_installed(Path(value.__code__.co_filename))


def _global_names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _global_names(constant)


class _DetachOnCopy(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Lets `deepcopy` copy computed tensors, such as the weight that weight norm caches."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.Tensor.__deepcopy__:
            tensor = args[0]
            if torch.nn.parameter.is_lazy(tensor):
                return type(tensor)(device=tensor.data.device, dtype=tensor.data.dtype)
            if not tensor.is_leaf:
                return tensor.detach().clone()
        return func(*args, **(kwargs or {}))


@contextmanager
def sandbox(module: Any) -> Iterator[Any]:
    """Yield the module, moved to the CPU, and undo all changes to it when the `with` block ends.

    Each submodule stays the same object, but works on a deep copy of its attributes. A `deepcopy`
    of the module would not work, because closures and hooks would still refer to the original.
    Inside the block, mpidl's hooks are removed, batch norm is not synchronized, and the global
    random generators are seeded.
    """
    if isinstance(module, torch.jit.ScriptModule):
        with PROCESSORS.seeded(0, exact=True):
            yield copy.deepcopy(module).cpu()
        return
    layers = [layer for layer in module.modules() if not isinstance(layer, torch.jit.ScriptModule)]
    originals = [(layer, type(layer), vars(layer)) for layer in layers]
    variables = find_variables(module).items()
    shared = {name: value for name, value in variables if generators.kind_of(value)}
    states = generators.capture(shared)
    memo: dict[int, Any] = {id(layer): layer for layer in layers}
    with _DetachOnCopy():
        copies = [_copy_attributes(layer, memo) for layer in layers]
    for original in filter(uses_itself_as_dict, memo.get(id(memo), ())):  # `deepcopy` loses this
        if (duplicate := memo.get(id(original))) is not None:
            object.__setattr__(duplicate, "__dict__", duplicate)
    try:
        for layer, attributes in zip(layers, copies, strict=True):
            object.__setattr__(layer, "__dict__", attributes)
        with PROCESSORS.seeded(0, exact=True), local_batch_norm():
            yield module.cpu()
    finally:
        for layer, kind, attributes in originals:
            object.__setattr__(layer, "__dict__", attributes)
            object.__setattr__(layer, "__class__", kind)  # a lazy layer changes its class
        generators.restore(shared, states)


def _copy_attributes(layer: Any, memo: dict[int, Any]) -> dict[str, Any]:
    attributes = {}
    for name, value in vars(layer).items():
        if name in HOOKS:
            hooks = user_hooks(layer, name).items()
            attributes[name] = OrderedDict((key, _copy(hook, memo)) for key, hook in hooks)
            memo[id(value)] = attributes[name]  # the handle of a hook refers to its dictionary
        elif name != private.COMPILED_CALL_KEY:
            attributes[name] = _copy(value, memo)
    return attributes


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    """Return a deep copy, or the value itself if it cannot be copied, like a lock or a file."""
    known = len(memo)
    try:
        return copy.deepcopy(value, memo)
    except Exception:
        for key in list(memo)[known:]:
            if key != id(memo):  # `deepcopy` keeps its temporary objects alive in that entry
                del memo[key]
        return value
