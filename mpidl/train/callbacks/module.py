"""The copy of the PyTorch module that callbacks get, so that they cannot change the training."""

from __future__ import annotations

import copy
from typing import Any

from mpidl.errors import ConfigError
from mpidl.log import logger
from mpidl.models.weights.module import find_converted, find_module_source
from mpidl.nn import Model


class ModuleCopy:
    """Constructs a second module when it is first needed, and updates it once for each event."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._module: Any = None
        self._attributes: Any = None
        self._versions: list[int] | None = None  # of the parameters; None: they are out of date
        self._has_warned = False

    def get(self) -> Any:
        """Return the copy.

        Raises:
            ConfigError: The model is not a module, or this rank has only a part of it.
        """
        source = find_module_source(self._model)
        if source is None:
            raise ConfigError("the model is not a PyTorch module", setting="model.name")
        if self._model.parameters.gathers_in_passes:
            what = "no rank has the whole module with ZeRO stage 3"
            raise ConfigError(what, setting="sync.stage", remedy="load run.checkpoint instead")
        if self._versions is None:
            if find_converted(self._model) is None:
                self._copy_layer(source)
            else:
                if self._module is None:
                    self._module = copy.deepcopy(source.module)
                self._module.load_state_dict(source.state_dict(self._model))
            self._versions = self._read_versions()
        return self._module.eval()

    def _copy_layer(self, layer: Any) -> None:
        import torch

        from mpidl.nn.torch.device import device_of
        from mpidl.nn.torch.tracking.attributes import Attributes
        from mpidl.nn.torch.tracking.factory import named_tensors
        from mpidl.nn.torch.tracking.saved import decode_state

        if self._module is None:
            self._module = layer.new_module()
            stored = self._module.state_dict(keep_vars=True).values()
            self._stored = {id(tensor) for tensor in stored if isinstance(tensor, torch.Tensor)}
            self._attributes = Attributes(self._module, self._stored)
        changes = decode_state(layer.export_state().data, layer.title).changes
        self._attributes.restore(changes, self._stored)
        with device_of(self._model.ops).working():
            layer.refresh()
            current = named_tensors(layer.module)
            for name, tensor in named_tensors(self._module).items():
                tensor.data = current.get(name, tensor).detach().to("cpu", copy=True)
                tensor.grad = None

    def _read_versions(self) -> list[int]:
        return [parameter._version for parameter in self._module.parameters()]

    def expire(self) -> None:
        """Mark the copy as out of date, and warn once if a callback has changed its weights."""
        versions, self._versions = self._versions, None
        if versions is not None and not self._has_warned and versions != self._read_versions():
            self._has_warned = True
            logger.warning("run.module is a copy: changing it does not affect the training")
