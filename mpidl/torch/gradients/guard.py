"""Checks that the replicas of a loop are identical."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

import torch

from mpidl.collectives import Group
from mpidl.distributed.arrays import as_array
from mpidl.errors import NumericsError
from mpidl.sync.consistency import require_identical
from mpidl.torch.gradients.tracking import is_lazy

_EARLY_CHECKS = (1, 2, 3, 8, 32, 128)
_INTERVAL = 512
_MOST_NAMES = 5
_CAUSE = (
    "forward or the loop changes it from local data (such as Embedding with max_norm, or "
    "data-dependent initialization), its gradient does not come from backward(), or the "
    "optimizers differ between ranks"
)
_REMEDY = (
    "make the change identical on all ranks: apply it to the whole tensor after optimizer.step(), "
    "average its inputs with hvd.allreduce, or call hvd.broadcast_parameters after it"
)


def is_check_due(exchanges: int) -> bool:
    """Return whether replicas are compared after this many gradient exchanges."""
    return exchanges in _EARLY_CHECKS or exchanges % _INTERVAL == 0


def require_identical_parameters(group: Group, parameters: Mapping[str, Any], when: str) -> None:
    """Raise NumericsError on all ranks if a parameter differs between them. Collective."""
    require_identical(group, _as_bytes(parameters), when=when, cause=_CAUSE, remedy=_REMEDY)


def differing_tensors(
    group: Group, tensors: Mapping[str, Any], ignored: Container[str] = ()
) -> list[str]:
    """Return the names of the first few tensors that differ between ranks. Collective."""
    arrays = _as_bytes({name: tensor for name, tensor in tensors.items() if name not in ignored})
    names: list[str] = []
    while len(names) < _MOST_NAMES:
        try:
            require_identical(group, arrays)
            break
        except NumericsError as error:
            names.append(error.where)
            arrays.pop(error.where, None)
    return names


def _as_bytes(tensors: Mapping[str, Any]) -> dict[str, Any]:
    arrays = {}
    for name, tensor in tensors.items():
        if is_lazy(tensor) or tensor.is_meta or tensor.is_quantized:
            continue
        if tensor.layout == torch.strided and tensor.numel():
            flat = tensor.detach().resolve_conj().resolve_neg().contiguous()
            arrays[name] = as_array(flat.as_strided((flat.numel(),), (1,)).view(torch.uint8))
    return arrays
