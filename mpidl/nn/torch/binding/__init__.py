"""Keeps the parameters and gradients of a PyTorch module in the flat buffers."""

from mpidl.nn.torch.binding.parameters import ParameterBinding, is_trainable

__all__ = ["ParameterBinding", "is_trainable"]
