"""Binds the trainable parameters of a PyTorch module to the flat parameter and gradient buffers."""

from __future__ import annotations

from typing import Any

import torch

from mpidl.backend import Array
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.torch.device import TorchDevice
from mpidl.nn.torch.gradients import Gradients, Ready


def is_trainable(tensor: Any) -> bool:
    """Return whether a tensor of a newly constructed module belongs in the trainable buffer."""
    return isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad


class ParameterBinding:
    """Keeps the trainable parameters of a module as views of the flat buffer.

    Args:
        module: The module, already on `device`.
        prefix: Name of the layer, which precedes each parameter name in the flat buffer.
        parameters: The flat buffers of the model.
        device: Device that holds the flat buffers.

    Attributes:
        trained: The bound parameters, by their names in the module. All other tensors of the
            module are state of the model.
    """

    def __init__(
        self, module: Any, prefix: str, parameters: FlatParameters, device: TorchDevice
    ) -> None:
        self._parameters = parameters
        self._device = device
        for name, tensor in module.named_parameters():
            if f"{prefix}.{name}" in parameters.state_slots:  # includes those of `model.frozen`
                tensor.requires_grad_(False)
        self.trained = {n: p for n, p in module.named_parameters() if p.requires_grad}
        self._named = {f"{prefix}.{name}": tensor for name, tensor in self.trained.items()}
        self._gradients = Gradients(self._named, parameters, device)
        self._bound: dict[str, Array] = {}
        self.before_forward()

    def before_forward(self) -> None:
        """Point each parameter at its current location in the flat buffer."""
        transient = self._parameters.gathers_in_passes  # freed before the backward pass reads them
        for name, tensor in self._named.items():
            array = self._parameters.value(name)
            if transient or self._bound.get(name) is not array:
                self._bound[name] = array
                view = self._device.tensor(array.copy() if transient else array)
                tensor.data = torch.view_as_complex(view) if tensor.is_complex() else view

    def after_forward(self, *, train: bool) -> None:
        """Handle changes that a forward pass made to the parameters."""

    def before_backward(self, ready: Ready | None) -> None:
        """Prepare to collect gradients.

        Args:
            ready: Called with each range [start, stop) of the flat gradient buffer that is final.
        """
        self._gradients.begin(ready)

    def after_backward(self) -> None:
        """Complete the flat gradient buffer after a backward pass."""
        self._gradients.finish()
