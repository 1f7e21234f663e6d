"""Synchronized batch norm for PyTorch modules, at the level of the operation."""

from typing import Any

from mpidl.nn.torch.norm.intercept import BatchNormCalls, batch_norms, synchronize_batch_norm
from mpidl.nn.torch.norm.operation import NormReduction

__all__ = ["BatchNormCalls", "NormReduction", "batch_norms", "synchronize_batch_norm"]

share_statistics = synchronize_batch_norm


def normalize(norm: Any, forward: Any, x: Any, reduction: NormReduction) -> Any:
    """Call the `forward` of a batch norm with synchronized statistics."""
    synchronize_batch_norm(norm, reduction)
    return forward(x)
