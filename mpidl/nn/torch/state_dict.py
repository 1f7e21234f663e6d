"""Conversion of `state_dict` tensors to and from NumPy, and detection of tied tensors."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import torch
from numpy.typing import NDArray


def tensor_to_numpy(value: Any) -> NDArray[Any]:
    """Return a tensor as an array of the same dtype; a tensor on the CPU is not copied."""
    if not isinstance(value, torch.Tensor):
        return np.asarray(value)
    tensor = value.detach().cpu().resolve_conj()
    if tensor.dtype == torch.bfloat16:
        return np.asarray(tensor.view(torch.int16).numpy()).view(ml_dtypes.bfloat16)
    return np.asarray(tensor.numpy())


def from_numpy(array: NDArray[Any]) -> Any:
    """Return a copy of an array as a tensor of the same dtype."""
    if array.dtype == ml_dtypes.bfloat16:
        return torch.from_numpy(np.array(array).view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(np.array(array))


def find_aliases(module: Any) -> dict[str, tuple[str, ...]]:
    """Map each name of a tensor in the `state_dict` to all names of that tensor.

    Tied weights and shared buffers have several. Entries that are not tensors are omitted.
    """
    state = module.state_dict(keep_vars=True)
    groups: dict[int, list[str]] = {}
    for name, value in state.items():
        if isinstance(value, torch.Tensor):
            groups.setdefault(id(value), []).append(name)
    return {name: tuple(names) for names in groups.values() for name in names}
