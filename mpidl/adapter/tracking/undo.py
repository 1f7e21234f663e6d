"""Undoes test passes on a module that is too large to be constructed a second time."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from mpidl.adapter.snapshot.walk import BOOKKEEPING
from mpidl.adapter.tracking.attributes import Attributes
from mpidl.errors import CheckpointError


class ModuleUndo:
    """Restores a newly constructed module, and verifies the result.

    Args:
        attributes: The tracker of the module's attributes.
        stored: Returns the ids of the tensors whose values the caller restores.
    """

    def __init__(
        self, module: Any, attributes: Attributes, stored: Callable[[], Collection[int]]
    ) -> None:
        self._module, self._attributes, self._stored = module, attributes, stored
        self._structure = self._describe()

    def restore(self) -> bool:
        """Reset the attributes and buffers. Return False if a difference may remain."""
        attributes = self._attributes
        self._module.zero_grad()
        is_lost = any(attributes.untracked()) or any(attributes.advanced_iterators())
        if is_lost or self._describe() != self._structure:
            return False
        try:
            attributes.restore((), self._stored())
        except CheckpointError:
            return False
        return {change.path for change in attributes.changes(self._stored())} <= attributes.unstable

    def _describe(self) -> list[Any]:
        """Return what `Attributes` ignores: the parameter objects, their flags, and the hooks."""
        tables = (vars(part).get(name) for part in self._module.modules() for name in BOOKKEEPING)
        parameters = [(id(tensor), tensor.requires_grad) for tensor in self._module.parameters()]
        return [*parameters, *(len(table) for table in tables if isinstance(table, dict))]
