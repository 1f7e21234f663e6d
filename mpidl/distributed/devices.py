"""PyTorch tensors on accelerators: their transport, and the arrays that results become.

Collectives read and write such a tensor in the order of PyTorch's current stream. This module
imports PyTorch only if it is given a tensor.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from mpidl.base.accelerator.array import TensorArray, tensor_module
from mpidl.base.accelerator.cupy_view import has_cupy_view
from mpidl.base.accelerator.gpus import describe_device
from mpidl.base.log import logger
from mpidl.collectives import Group
from mpidl.collectives.buffers import is_tensor as is_tensor
from mpidl.collectives.device import warn_of_host_memory
from mpidl.collectives.dispatch import goes_by_nccl

_is_reported = False


def is_on_accelerator(value: Any) -> bool:
    """Return whether `value` is a PyTorch tensor in the memory of an accelerator."""
    return is_tensor(value) and not (value.is_cpu or value.is_meta)


def device_like(array: Any) -> Any:
    """Return an empty `TensorArray` on the device of a GPU tensor; return others unchanged."""
    return tensor_module(array.device).empty(0) if is_on_accelerator(array) else array


def uses_nccl(array: Any, group: Group) -> bool:
    """Return whether collectives on `array` use NCCL. Collective for the first GPU array."""
    return group.size > 1 and goes_by_nccl(device_like(array), group)


def report_device(device: Any, group: Group) -> None:
    """Print the device and the group's transport, once per job."""
    global _is_reported
    if group.world[group.rank]:
        return
    if not _is_reported:
        _is_reported = True
        transport = f"; transport: {group.route.words}" if group.route is not None else ""
        logger.notice(f"rank 0 computes on {describe_device(device)}{transport}")
    if group.mixed and group.size > 1:
        warn_of_host_memory("only some ranks have a GPU")


def public_array(array: Any) -> Any:
    """Return a new array as `mpidl.distributed` promises it: as a NumPy or CuPy array."""
    if type(array) is not TensorArray:
        return array
    return import_module("cupy").from_dlpack(array) if has_cupy_view(array.device) else array.get()
