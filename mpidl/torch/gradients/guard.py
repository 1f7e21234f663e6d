"""Checks that replicas are identical on all ranks."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import Any

import torch

from mpidl.collectives import Group
from mpidl.distributed.arrays import TensorBuffer
from mpidl.errors import NumericsError
from mpidl.sync.consistency import compare_later, require_identical
from mpidl.torch.gradients.tracking import is_lazy

_MAX_NAMES = 5
_CAUSE = (
    "forward or the loop changes it from local data (such as Embedding with max_norm, or "
    "data-dependent initialization), its gradient does not come from backward(), or the "
    "optimizers differ between ranks"
)
_REMEDY = (
    "make the change identical on all ranks: apply it to the whole tensor after optimizer.step(), "
    "average its inputs with mpidl.torch.allreduce, or call mpidl.torch.broadcast_parameters "
    "after it"
)


def require_identical_parameters(group: Group, parameters: Mapping[str, Any], when: str) -> None:
    """Raise NumericsError on all ranks if a parameter differs between them. Collective."""
    require_identical(group, _as_bytes(parameters), when=when, cause=_CAUSE, remedy=_REMEDY)


def start_comparison(group: Group, tensors: Mapping[str, Any], gpu: Any) -> Callable[[], bool]:
    """Start comparing tensors between the ranks on a GPU; see `compare_later`."""
    return compare_later(group, _as_bytes(tensors, gpu).values())


def differing_tensors(
    group: Group, tensors: Mapping[str, Any], ignored: Container[str] = ()
) -> list[str]:
    """Return the names of the first few tensors that differ between ranks. Collective."""
    arrays = _as_bytes({name: tensor for name, tensor in tensors.items() if name not in ignored})
    names: list[str] = []
    while len(names) < _MAX_NAMES:
        try:
            require_identical(group, arrays)
            break
        except NumericsError as error:
            names.append(error.where)
            arrays.pop(error.where, None)
    return names


def _as_bytes(tensors: Mapping[str, Any], device: Any = None) -> dict[str, Any]:
    arrays = {}
    for name, tensor in tensors.items():
        if is_lazy(tensor) or tensor.is_meta or tensor.is_quantized:
            continue
        if tensor.layout == torch.strided and tensor.numel():
            arrays[name] = TensorBuffer(tensor if device is None else tensor.to(device)).array
    return arrays
