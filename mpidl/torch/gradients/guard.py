"""Checks that replicas are identical, and detects losses that depend on the number of ranks."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Container, Mapping
from types import FrameType
from typing import Any

import torch

from mpidl.collectives import Group
from mpidl.distributed.arrays import TensorBuffer
from mpidl.errors import NumericsError
from mpidl.nn.torch.step.graph import IGNORED, has_only_sums, has_summed_term, has_weighted_mean
from mpidl.sync.consistency import compare_later, require_identical
from mpidl.torch.gradients.tracking import is_lazy

_SUMMED = (
    "the loss is a sum over the samples, but gradients are averaged over the ranks, so they are "
    "too small by the number of ranks; use a mean, or, if the number of ranks divides every "
    "batch, multiply the loss by mpidl.torch.size()"
)
_NORMALIZED_LOCALLY = (
    "a loss with class weights or ignore_index is normalized over each rank's targets, not over "
    "the global batch; if the number of ranks divides every batch, it is exact to use "
    'reduction="sum" and divide by mpidl.torch.allreduce(weights.sum().float()), where weights '
    "has each target's class weight or 1, and 0 for an ignored target"
)


def loss_problem() -> str:
    """Return a warning if the loss being backpropagated depends on the rank count, else ""."""
    roots = [tensor.grad_fn for tensor in _backward_roots() if tensor.grad_fn is not None]
    if any(has_only_sums(root) or has_summed_term(root) for root in roots):
        return _SUMMED
    return _NORMALIZED_LOCALLY if has_weighted_mean(roots) else ""


def batch_problem(batch: Any) -> str:
    """Return a warning if a batch contains -100, the default `ignore_index`; else return ""."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        return next(filter(None, map(batch_problem, batch)), "")
    if not torch.is_tensor(batch) or batch.dtype != torch.int64 or batch.layout != torch.strided:
        return ""
    if batch.numel() and batch.min() == IGNORED:
        return f"a batch has targets of {IGNORED}: {_NORMALIZED_LOCALLY}"
    return ""


def _backward_roots() -> list[Any]:
    """Return the tensors that the main thread passed to its running `torch.autograd.backward`."""
    # Autograd does not expose them, and runs the hooks of GPU tensors in other threads.
    frame: FrameType | None = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        if frame.f_code is getattr(torch.autograd.backward, "__code__", None):
            return [root for root in frame.f_locals.get("tensors", ()) if torch.is_tensor(root)]
        frame = frame.f_back
    return []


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
