"""Views and copies of a PyTorch tensor's memory. This module imports PyTorch."""

from __future__ import annotations

import ctypes
from typing import Any

import ml_dtypes
import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.base.accelerator.array import TensorArray, numpy_dtype

BYTE = np.dtype(np.uint8)
_MEMORY = ctypes.c_char * (1 << 46)  # one type for all lengths, because creating a type is slow


def _view_on_host(
    tensor: Any, dtype: np.dtype[Any], shape: Any, strides: Any = None
) -> NDArray[Any]:
    """Return a writable array over the memory of a CPU tensor, which the array keeps alive.

    The memory is viewed by its address. `Tensor.numpy` would make the storage unresizable, and FSDP
    frees parameters by resizing it. DLPack gives read-only arrays with older PyTorch or NumPy.
    """
    if not tensor.numel():
        return np.empty(shape, dtype)
    storage = tensor.untyped_storage()
    if not storage.data_ptr():
        raise TypeError(f"cannot access the memory of a {type(tensor).__name__} without data")
    memory: Any = _MEMORY.from_address(tensor.data_ptr())
    memory.storage = storage
    return np.ndarray(shape, dtype, memory, 0, strides)


def flat_view(tensor: Any, dtype: np.dtype[Any] = BYTE) -> Any:
    """Return the memory of a contiguous tensor as a writable (n,) array.

    The array is a `TensorArray` if the tensor is on an accelerator. Autograd does not notice writes
    to it, and they are allowed for an inference tensor too.
    """
    if tensor.is_cpu:
        return _view_on_host(tensor, dtype, tensor.nbytes // dtype.itemsize)
    if tensor.numel() and not tensor.untyped_storage().data_ptr():
        raise TypeError(f"cannot access the memory of a {type(tensor).__name__} without data")
    with torch.inference_mode(False):
        alias = torch.empty(0, dtype=torch.uint8, device=tensor.device)
        if tensor.numel():
            start = tensor.storage_offset() * tensor.element_size()
            alias.set_(tensor.untyped_storage(), start, (tensor.nbytes,))
        return TensorArray(alias).view(dtype)


def flat_bytes(tensor: Any) -> Any:
    """Return a tensor's elements as a flat uint8 tensor, which is a view if it is contiguous."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def host_bytes(tensor: Any) -> NDArray[np.uint8]:
    """Return the bytes of a dense tensor's elements in C order, copying only if necessary."""
    return _view_on_host(flat_bytes(tensor).cpu(), BYTE, tensor.numel() * tensor.element_size())


def tensor_to_numpy(value: Any) -> NDArray[Any]:
    """Return a dense tensor as an array of the same dtype; a tensor on the CPU is not copied."""
    if not isinstance(value, torch.Tensor):
        return np.asarray(value)
    if value.layout is not torch.strided:
        raise TypeError(f"cannot convert a tensor of layout {value.layout}; call to_dense() first")
    tensor = value.detach().cpu().resolve_conj().resolve_neg()
    dtype = numpy_dtype(tensor.dtype)
    return _view_on_host(tensor, dtype, tensor.shape, [n * dtype.itemsize for n in tensor.stride()])


def assign(target: Any, source: Any) -> None:
    """Copy `source` into `target` without autograd, even if `target` is an inference tensor."""
    with torch.inference_mode() if target.is_inference() else torch.no_grad():
        target.copy_(source)


def from_numpy(array: NDArray[Any]) -> Any:
    """Return a copy of an array as a tensor of the same dtype."""
    if array.dtype == ml_dtypes.bfloat16:
        return torch.from_numpy(np.array(array).view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(np.array(array))
