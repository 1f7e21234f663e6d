"""Conversion between arrays and PyTorch tensors, and detection of tied tensors.

mpidl stores images and fields as (n, h, w, c), and PyTorch indexes them as (n, c, h, w). A permuted
view converts between the two; PyTorch calls this the `channels_last` memory format.
"""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.nn.torch.device import PROCESSORS, TorchDevice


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


SPATIAL = 4  # tensors with at least this many axes have their channels second


def channels_second(tensor: Any) -> Any:
    """View (n, ..., c) as (n, c, ...) if the tensor has at least `SPATIAL` axes."""
    last = tensor.dim() - 1
    return tensor.permute(0, last, *range(1, last)) if last + 1 >= SPATIAL else tensor


def to_channels_last(tensor: Any) -> Any:
    """Undo `channels_second`."""
    return tensor.permute(0, *range(2, tensor.dim()), 1) if tensor.dim() >= SPATIAL else tensor


def to_tensor(array: Array, device: TorchDevice = PROCESSORS) -> Any:
    """Return a tensor that shares an array's memory, with PyTorch's axis order."""
    tensor = device.tensor(array)
    return channels_second(tensor) if array.dtype.kind == "f" else tensor


def to_array(tensor: Any, device: TorchDevice = PROCESSORS) -> Array:
    """Return a tensor as a contiguous channels-last array, copying only if necessary."""
    tensor = tensor.detach()
    if tensor.dtype in (torch.float16, torch.bfloat16):
        tensor = tensor.float()
    return device.array(to_channels_last(tensor).contiguous())
