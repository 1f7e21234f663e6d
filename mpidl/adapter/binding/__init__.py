"""Keeps the parameters and gradients of a PyTorch module in the flat buffers."""

from mpidl.adapter.binding.parameters import ParameterBinding, is_trainable

__all__ = ["ParameterBinding", "is_trainable"]
