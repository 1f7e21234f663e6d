"""Names the layer that calls batch norm, and its weight, in the same way on all ranks."""

from __future__ import annotations

import torch
from torch.nn.parameter import is_lazy

from mpidl.base.patches import private
from mpidl.base.patches.batch_norm import callers

# A plain attribute of registered modules, which holds their path. Copies inherit it, and
# `torch.compile` can guard on its presence.
COPY_MARK = "_has_synchronized_original"
# An attribute of possible weights, which holds their paths at the time of registration. After
# `norm.weight = self.gains[task]`, different parameters have the same current path.
PATHS_MARK = "_registered_paths"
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


def mark_weights(module: torch.nn.Module, path: str) -> None:
    """Record the paths of the parameters that a pass could assign to a batch norm layer."""
    parts = dict(module.named_modules(prefix=path))
    shapes = {(p.num_features,) for p in parts.values() if isinstance(p, private.BatchNormBase)}
    paths: dict[int, list[str]] = {}
    for prefix, part in parts.items():
        for name, tensor in part.named_parameters(prefix, recurse=False, remove_duplicate=False):
            is_plain = type(tensor) is torch.nn.Parameter
            is_lazy_norm = is_lazy(tensor) and isinstance(part, private.BatchNormBase)
            if is_lazy_norm or (is_plain and tensor.shape in shapes):
                paths.setdefault(id(tensor), []).append(name)
                vars(tensor)[PATHS_MARK] = ", ".join(paths[id(tensor)])


def remove_marks(module: torch.nn.Module) -> None:
    """Remove the marks of one module and of its direct parameters."""
    vars(module).pop(COPY_MARK, None)
    for tensor in module.parameters(recurse=False):
        vars(tensor).pop(PATHS_MARK, None)


def is_weight_of(
    layer: torch.nn.Module | None, weight: torch.Tensor | None, *, is_copy: bool
) -> bool:
    """Return whether `layer` is a batch norm layer, and `weight` is only its own, or None.

    Args:
        is_copy: The layer is a copy of a registered one, so its parameters have no marks.
    """
    if weight is not None and not isinstance(weight, torch.nn.Parameter):
        return False
    if not isinstance(layer, private.BatchNormBase):
        return False
    usual = f"{vars(layer).get(COPY_MARK)}.weight".removeprefix(".")
    is_markable = type(weight) is torch.nn.Parameter and not is_copy
    is_exclusive = getattr(weight, PATHS_MARK, "" if is_markable else usual) == usual
    return is_exclusive and private.parameter_table(layer).get("weight") is weight


def name_whole_parameter(weight: torch.Tensor | None) -> str:
    """Return the path of `weight` if it is a parameter of a calling module, or else ""."""
    if not isinstance(weight, torch.nn.Parameter):
        return ""
    if PATHS_MARK in vars(weight):
        return str(vars(weight)[PATHS_MARK])
    for module in callers():
        is_layer = isinstance(module, private.BatchNormBase)
        if is_layer and private.parameter_table(module).get("weight") is weight:
            return ""  # it was assigned from outside, and may be another one on each rank
        if isinstance(module, torch.nn.Module) and COPY_MARK in vars(module):
            for name, tensor in module.named_parameters(vars(module)[COPY_MARK]):
                if tensor is weight:
                    return str(name)
    return ""
