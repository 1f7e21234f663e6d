"""Names the layer that calls batch norm, in the same way on all ranks."""

from __future__ import annotations

import torch

from mpidl.patches.batch_norm import callers

# A plain attribute of registered modules, which holds their path. Copies inherit it, and
# `torch.compile` can guard on its presence.
COPY_MARK = "_has_synchronized_original"
_USUAL = ("running_mean", "weight")


def name_calling_layer(state: torch.Tensor | None) -> str:
    """Return the path of the layer that runs a batch norm now, or "" if it has none.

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
            return path
        return _name_tensor(module, path, state)
    return ""


def _name_tensor(module: torch.nn.Module, path: str, state: torch.Tensor) -> str:
    for name, tensor in (*module.named_buffers(path), *module.named_parameters(path)):
        if tensor is state:
            owner, _, attribute = name.rpartition(".")
            return str(owner if attribute in _USUAL else name)
        if type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided:
            offset = state.data_ptr() - tensor.data_ptr()
            if tensor.is_contiguous() and tensor.data_ptr() and 0 <= offset < tensor.nbytes:
                return f"{name}, from element {offset // tensor.itemsize}"
    return path
