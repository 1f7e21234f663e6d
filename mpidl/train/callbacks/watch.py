"""Finds the changes that a callback makes to its copy of the PyTorch module."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch

from mpidl.adapter.snapshot.walk import display_name
from mpidl.adapter.tracking.attributes import Attributes
from mpidl.base.patches.replace import MODULE_TRAIN


class ChangeWatch:
    """Watches a module's attributes, tensors, `requires_grad` flags and modes until `finish`."""

    def __init__(self, module: Any) -> None:
        self._module = module.eval()
        self._attributes = Attributes(module, summarized=[*module.parameters(), *module.buffers()])
        self._flags = {name: tensor.requires_grad for name, tensor in module.named_parameters()}
        self._switched: list[Any] = []
        self._was_training = False
        train = torch.nn.Module.train

        # `eval()` of a layer, which freezes batch norm, leaves no trace in this mode.
        def record(part: Any, mode: bool = True) -> Any:
            self._switched.append(part)
            return train(part, mode)

        self._patch = ExitStack()
        self._patch.enter_context(MODULE_TRAIN.replaced(record))

    def in_eval_mode(self) -> Any:
        """Return the module, in evaluation mode."""
        if any(part.training for part in self._module.modules()):
            self._was_training = True
            self._module.eval()
        return self._module

    def finish(self) -> list[str]:
        """Stop watching, and return the names of what has changed."""
        self._patch.close()
        module, switched = self.in_eval_mode(), set(map(id, self._switched))
        names = [display_name(change.path) for change in self._attributes.changes()]
        for name, tensor in module.named_parameters():
            if tensor.requires_grad != self._flags.get(name):
                names.append(f"{name}.requires_grad")
        is_partial = id(module) not in switched and not switched.isdisjoint(
            map(id, module.modules())
        )
        return [*names, "the train or eval mode"] if self._was_training or is_partial else names
