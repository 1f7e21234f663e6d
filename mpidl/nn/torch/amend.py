"""Statements that repeat what a program did to a module after it had constructed the module.

Each function compares the module with a new instance, and yields lines that change the variable
`module`. Values of tensors are not their concern: weights and Python state are stored separately.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any

import torch
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.utils import parametrize

from mpidl.nn.verify.attributes import freeze_value, user_attributes
from mpidl.own.source import Definitions, Unwritable, is_plain

MAX_CONSTANT = 1000  # characters
UTILS = "torch.nn.utils"


def named_layers(module: Any) -> dict[str, Any]:
    """Return the submodules by path; a shared one appears under each of its paths."""
    return dict(module.named_modules(remove_duplicate=False))


def tensors_of(module: Any) -> dict[str, Any]:
    """Return the parameters and buffers by name; a shared one appears under each of its names."""
    parameters = module.named_parameters(remove_duplicate=False)
    return dict((*parameters, *module.named_buffers(remove_duplicate=False)))


def _layer(path: str) -> str:
    return f"module.get_submodule({path!r})" if path else "module"


def _tensor(name: str) -> str:
    path, _, key = name.rpartition(".")
    return f"getattr({_layer(path)}, {key!r})"


def _assign(name: str, value: str) -> str:
    path, _, key = name.rpartition(".")
    return f"setattr({_layer(path)}, {key!r}, {value})"


def reparametrizations(layer: Any) -> Iterator[tuple[str, str]]:
    """Yield the function and the arguments of each weight norm, pruning and the like of a layer."""
    for hook in layer._forward_pre_hooks.values():
        kind = type(hook).__name__
        if hasattr(hook, "_tensor_name"):
            yield "prune.identity", repr(hook._tensor_name)  # the mask is a buffer
        elif kind == "WeightNorm":
            yield "weight_norm", f"{hook.name!r}, {hook.dim}"
        elif kind == "SpectralNorm":
            yield "spectral_norm", f"{hook.name!r}, {_spectral_options(hook)}"
    for name, chain in layer.parametrizations.items() if parametrize.is_parametrized(layer) else ():
        for step in chain:
            kind = type(step).__name__
            if kind == "_WeightNorm":
                yield "parametrizations.weight_norm", f"{name!r}, {step.dim}"
            elif kind == "_SpectralNorm":
                options = _spectral_options(step) if hasattr(step, "n_power_iterations") else ""
                yield "parametrizations.spectral_norm", f"{name!r}, {options}"
            elif kind == "_Orthogonal":
                options = (
                    f"{step.orthogonal_map.name!r}, use_trivialization={hasattr(step, 'base')}"
                )
                yield "parametrizations.orthogonal", f"{name!r}, {options}"


def _spectral_options(norm: Any) -> str:
    return f"{norm.n_power_iterations}, {norm.eps!r}, {norm.dim}"


def amend_layers(module: Any, new: Any) -> Iterator[str]:
    """Share layers, and apply weight norm, spectral norm and pruning."""
    new_layers, first_paths = named_layers(new), dict[int, str]()
    for path, layer in named_layers(module).items():
        first = first_paths.setdefault(id(layer), path)
        if path not in new_layers:
            continue
        if first != path:
            if new_layers.get(first) is not new_layers[path]:
                yield _assign(path, _layer(first))
            continue
        present = list(reparametrizations(new_layers[path]))
        for function, arguments in reparametrizations(layer):
            if (function, arguments) not in present:
                if function.startswith("prune."):
                    yield f"from {UTILS} import prune  # which `import torch` omits"
                yield f"{UTILS}.{function}({_layer(path)}, {arguments})"


def amend_tensors(module: Any, new: Any) -> Iterator[str]:
    """Tie tensors, and set their dtypes and `requires_grad`."""
    new_tensors, first_names = tensors_of(new), dict[int, str]()
    for name, tensor in tensors_of(module).items():
        first, other = first_names.setdefault(id(tensor), name), new_tensors.get(name)
        if other is None or first not in new_tensors:
            continue
        if first != name:
            if new_tensors[first] is not other:
                yield _assign(name, _tensor(first))
            continue
        if tensor.dtype != other.dtype:
            yield f"{_tensor(name)}.data = {_tensor(name)}.data.to({tensor.dtype})"
        if isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad != other.requires_grad:
            yield f"{_tensor(name)}.requires_grad = {tensor.requires_grad}"


def amend_attributes(module: Any, new: Any, definitions: Definitions) -> Iterator[str]:
    """Set the attributes that are constants or named functions."""
    new_layers = named_layers(new)
    for path, layer in module.named_modules():
        other = new_layers.get(path)
        if other is None or isinstance(other, LazyModuleMixin):
            continue
        for name, value in user_attributes(layer).items():
            if name in vars(other) and freeze_value(value) == freeze_value(vars(other)[name]):
                continue
            if text := _spell(value, f"{path}.{name}", definitions):
                yield f"vars({_layer(path)})[{name!r}] = {text}"


def _spell(value: Any, place: str, definitions: Definitions) -> str:
    """Return an expression for a value, or "" if there is none."""
    if not isinstance(value, torch.Tensor) and is_plain(value):
        return repr(value) if len(repr(value)) <= MAX_CONSTANT else ""
    name = getattr(value, "__name__", None)
    if not callable(value) or not isinstance(name, str) or not name.isidentifier():
        return ""
    if hasattr(value, "__func__"):  # a bound method belongs to this instance
        return ""
    # A name of its own, which a failed attempt cannot leave undefined for other code
    alias = f"{name}_{zlib.crc32(place.encode()):08x}"
    try:
        definitions.add(alias, value)
    except Unwritable:
        return ""
    return alias
