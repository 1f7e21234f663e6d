"""Synchronized batch norm for PyTorch modules, at the level of the operation."""

from mpidl.nn.torch.norm.intercept import BatchNormCalls, batch_norms, synchronize_batch_norm
from mpidl.nn.torch.norm.operation import NormReduction

__all__ = ["BatchNormCalls", "NormReduction", "batch_norms", "synchronize_batch_norm"]
