"""Detects trainable parameters that a module creates after the flat buffers were laid out."""

from __future__ import annotations

from itertools import chain
from operator import is_
from typing import Any

from mpidl.errors import ConfigError


class Structure:
    """The submodules and parameters of a module, compared by identity after each pass.

    Args:
        module: The module.
        prefix: Name of its layer, for messages.
    """

    def __init__(self, module: Any, prefix: str) -> None:
        self._module = module
        self._prefix = prefix
        self._known = list(module.parameters())  # keeps the ids in use
        self._ids = set(map(id, self._known))
        self._record()

    def _record(self) -> None:
        layers = list(self._module.modules())
        # Views of the dictionaries follow later changes, and are much faster than `parameters()`.
        self._tables = [t.values() for m in layers for t in (m._parameters, m._modules)]
        self._entries = list(chain.from_iterable(self._tables))

    def check(self) -> None:
        """Reject a trainable parameter that has been added or has replaced another.

        Raises:
            ConfigError: There is such a parameter.
        """
        entries = list(chain.from_iterable(self._tables))
        if len(entries) == len(self._entries) and all(map(is_, entries, self._entries)):
            return
        for name, tensor in self._module.named_parameters():
            if tensor.requires_grad and id(tensor) not in self._ids:
                raise ConfigError(
                    "the module has created this parameter during training, but a run cannot add "
                    "parameters to its optimizer and checkpoints",
                    where=f"{self._prefix}.{name}",
                    remedy="create it in __init__ (it is not updated until it is used); to give an "
                    "existing parameter new values, assign them to its .data",
                )
        self._record()
