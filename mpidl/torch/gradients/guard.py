"""Checks that replicas are identical on all ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from mpidl.collectives import Group
from mpidl.comm import objects
from mpidl.distributed.arrays import TensorBuffer
from mpidl.sync.consistency import compare_later, require_identical, tensor_checksum
from mpidl.torch.gradients.tracking import is_lazy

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


def require_identical_tensors(
    group: Group,
    tensors: Mapping[str, Any],
    *,
    when: str = "",
    cause: str = _CAUSE,
    remedy: str = _REMEDY,
) -> None:
    """Raise NumericsError on all ranks if a tensor differs between them. Collective."""
    require_identical(group, _as_bytes(tensors), when=when, cause=cause, remedy=remedy)


def start_comparison(group: Group, tensors: Mapping[str, Any], gpu: Any) -> Callable[[], bool]:
    """Start comparing tensors between the ranks on a GPU; see `compare_later`."""
    return compare_later(group, _as_bytes(tensors, gpu).values())


def take_checksums(tensors: Mapping[str, Any]) -> dict[str, int]:
    """Return the checksum of each dense tensor, by name."""
    return {name: tensor_checksum(array) for name, array in _as_bytes(tensors).items()}


def differing_tensors(group: Group, tensors: Mapping[str, Any]) -> list[str]:
    """Return the names of the tensors that differ between ranks. Collective."""
    first, *others = objects.allgather(group.comm, take_checksums(tensors), dict[str, int])
    return [name for name in first if any(other.get(name) != first[name] for other in others)]


def _as_bytes(tensors: Mapping[str, Any], device: Any = None) -> dict[str, Any]:
    arrays = {}
    for name, tensor in tensors.items():
        if is_lazy(tensor) or tensor.is_meta or tensor.is_quantized:
            continue
        if tensor.layout == torch.strided and tensor.numel():
            arrays[name] = TensorBuffer(tensor if device is None else tensor.to(device)).array
    return arrays
