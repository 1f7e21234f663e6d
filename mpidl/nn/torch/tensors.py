"""Zero-copy conversion between mpidl's arrays and PyTorch tensors.

mpidl stores images and fields as (n, h, w, c), and PyTorch indexes them as (n, c, h, w). A permuted
view converts between the two; PyTorch calls this the `channels_last` memory format.
"""

from __future__ import annotations

from typing import Any

import torch

from mpidl.backend import Array
from mpidl.nn.torch.device import PROCESSORS, TorchDevice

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
