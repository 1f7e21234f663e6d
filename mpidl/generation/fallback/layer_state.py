"""Detects the state that a model keeps in its layers instead of its KV cache, and resets it."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from torch import Tensor
from torch.nn import Module

from mpidl.base.patches.private import tensor_version
from mpidl.models.pretrained.positions import find_dynamic_start, scaling_by_length

_STANDARD = frozenset(vars(Module()))  # the attributes of every module


def _stamp_tensors(attributes: Mapping[str, object]) -> list[tuple[Tensor, int]]:
    """Return the tensors among some attributes, each with its count of in-place changes."""
    values: list[object] = []
    for value in attributes.values():
        if isinstance(value, dict):
            values += value.values()
        elif isinstance(value, list | tuple):
            values += value
        else:
            values.append(value)
    tensors = [value for value in values if isinstance(value, Tensor)]
    return [(tensor, 0 if tensor.is_inference() else tensor_version(tensor)) for tensor in tensors]


def _read_attributes(module: Module) -> dict[str, object]:
    attributes = {name: vars(module)[name] for name in sorted(vars(module).keys() - _STANDARD)}
    return attributes | dict(module.named_buffers(recurse=False))


class _LayerSnapshot:
    """References to the attributes and buffers that a module has now."""

    def __init__(self, module: Module) -> None:
        self._module = module
        self._attributes = _read_attributes(module)
        self._stamps = _stamp_tensors(self._attributes)

    def has_changed(self) -> bool:
        stamps = _stamp_tensors(_read_attributes(self._module))
        return [(id(t), n) for t, n in stamps] != [(id(t), n) for t, n in self._stamps]

    def restore(self) -> None:
        for name in _read_attributes(self._module).keys() - self._attributes.keys():
            setattr(self._module, name, None)
            if name in vars(self._module):  # a buffer stays registered
                delattr(self._module, name)
        for name, value in self._attributes.items():
            setattr(self._module, name, value)


class LayerStateWatch:
    """Watches the calls of `generate`, until one has shown that the model keeps no state.

    Attributes:
        is_absent: Whether that has been shown, so that calls may take turns.
        is_present: Whether a call has changed a tensor of a layer.
    """

    def __init__(self, model: Module) -> None:
        self.is_absent = False
        self.is_present = False
        self._model = model
        self._snapshots: list[_LayerSnapshot] = []

    @contextmanager
    def isolated(self) -> Iterator[None]:
        """Return the context of one call, after which the layers have their earlier attributes."""
        if self.is_absent:
            yield
            return
        # LongRoPE overwrites its frequencies in each pass, and torch.nn's layers keep no state.
        self._snapshots = [
            _LayerSnapshot(module)
            for module in self._model.modules()
            if not type(module).__module__.startswith("torch.nn.")
            and not (hasattr(module, "rope_type") and hasattr(module, "original_max_seq_len"))
        ]
        try:
            with scaling_by_length(self._model):
                yield
        finally:
            for snapshot in self._snapshots:
                if snapshot.has_changed():
                    self.is_present = True
                    snapshot.restore()

    def inspect(self) -> None:
        """Look for state while the only call is suspended after its first decoding pass."""
        if self.is_absent or self.is_present or find_dynamic_start(self._model) < sys.maxsize:
            return
        self.is_present = any(snapshot.has_changed() for snapshot in self._snapshots)
        if not self.is_present:
            self.is_absent = True
            self._snapshots = []
