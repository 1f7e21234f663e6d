"""Names the layer that calls batch norm, and its weight, in the same way on all ranks."""

from __future__ import annotations

import torch

from mpidl.patches import private
from mpidl.patches.batch_norm import callers

# A plain attribute of registered modules, which holds their path. Copies inherit it, and
# `torch.compile` can guard on its presence.
COPY_MARK = "_has_synchronized_original"
_USUAL = ("running_mean", "weight")


def find_calling_layer(state: torch.Tensor | None) -> tuple[str, torch.nn.Module | None]:
    """Return the path of the layer that runs a batch norm now, or "", and that layer if known.

    Args:
        state: The call's running mean, or else its weight. It distinguishes the functional calls
            of one module, which may also pass the rows of a table.
    """
    for module in callers():
        if not isinstance(module, torch.nn.Module):
            continue
        path = vars(module).get(COPY_MARK)
        if not isinstance(path, str):
            continue
        if state is None or getattr(module, "running_mean", None) is state:
            return path, module
        return _find_owner(module, path, state)
    return "", None


def _find_owner(
    module: torch.nn.Module, path: str, state: torch.Tensor
) -> tuple[str, torch.nn.Module | None]:
    for name, tensor in (*module.named_buffers(path), *module.named_parameters(path)):
        if tensor is state:
            owner, _, attribute = name.rpartition(".")
            if attribute in _USUAL:
                return owner, dict(module.named_modules(prefix=path)).get(owner)
            return name, None
        if type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided:
            offset = state.data_ptr() - tensor.data_ptr()
            if tensor.is_contiguous() and tensor.data_ptr() and 0 <= offset < tensor.nbytes:
                return f"{name}, from element {offset // tensor.itemsize}", None
    return path, None


def is_weight_of(layer: torch.nn.Module | None, weight: torch.Tensor | None) -> bool:
    """Return whether `layer` is a batch norm layer, and `weight` its parameter or both are None."""
    if weight is not None and not isinstance(weight, torch.nn.Parameter):
        return False
    if not isinstance(layer, private.BatchNormBase):
        return False
    return private.parameter_table(layer).get("weight") is weight


def name_whole_parameter(weight: torch.Tensor | None) -> str:
    """Return the path of `weight` if it is a parameter of a calling module, or else ""."""
    if not isinstance(weight, torch.nn.Parameter):
        return ""
    for module in callers():
        if isinstance(module, torch.nn.Module) and COPY_MARK in vars(module):
            for name, tensor in module.named_parameters(vars(module)[COPY_MARK]):
                if tensor is weight:
                    return str(name)
    return ""
