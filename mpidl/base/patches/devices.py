"""PyTorch's private names that concern GPUs. Importing this module does not import PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from mpidl.base.patches.lookup import find_name, torch_at_least


def call_at_first_use(kind: str, function: Callable[[], None]) -> None:
    """Call a function when PyTorch initializes the devices of a type, such as "cuda"."""
    find_name(f"torch.{kind}._lazy_call", "select the rank's GPU")(function)


# A step calls these operators many times, and a lookup costs as much host time as a launch.
_find_operator = cache(find_name)


def copy_each(targets: Sequence[Any], sources: Sequence[Any]) -> None:
    """Copy many tensors with one kernel."""
    _find_operator("torch._foreach_copy_", "copy many tensors at once")(targets, sources)


def add_each(targets: Sequence[Any], terms: Sequence[Any]) -> None:
    """Add to many tensors in place with one kernel."""
    _find_operator("torch._foreach_add_", "add many tensors at once")(targets, terms)


def multiply_each(targets: Sequence[Any], factors: Sequence[Any]) -> None:
    """Multiply many tensors in place with one kernel."""
    _find_operator("torch._foreach_mul_", "scale many tensors at once")(targets, factors)


def norm_each(tensors: Sequence[Any], dtype: Any) -> Any:
    """Return the L2 norms of many tensors. Since PyTorch 2.4, they are computed in `dtype`."""
    options = {"dtype": dtype} if torch_at_least("2.4") else {}
    norm = _find_operator("torch._foreach_norm", "measure many tensors at once")
    return norm(tensors, 2, **options)


def fused_optimizer(rule: str) -> Any:
    """Return the operator of `torch.optim` with `fused=True` for "sgd", "adam" or "adamw"."""
    return _find_operator(f"torch._fused_{rule}_", "update many tensors at once")


@cache
def _has_gpu_kernel(operator: str, kind: str) -> bool:
    has_kernel = find_name("torch._C._dispatch_has_kernel_for_dispatch_key", "find operators")
    return kind in ("cuda", "xpu") and bool(has_kernel(f"aten::{operator}", kind.upper()))


def has_fused_optimizer(rule: str, kind: str) -> bool:
    """Return whether a device type is a GPU that can run `fused_optimizer(rule)`."""
    return bool(fused_optimizer(rule)) and _has_gpu_kernel(f"_fused_{rule}_.tensor_lr", kind)


def has_fused_batch_norm(kind: str) -> bool:
    """Return whether a device type has the operators that `torch.nn.SyncBatchNorm` uses."""
    return _has_gpu_kernel("batch_norm_stats", kind)
