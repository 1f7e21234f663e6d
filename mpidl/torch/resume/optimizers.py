"""Save and restore what `state_dict` and `load_state_dict` of a PyTorch optimizer lose."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any

import torch

from mpidl.nn.torch.snapshot.inplace import undo_casts
from mpidl.torch.gradients.tracking import optimized_tensors


def _note_used_gradients(used: list[tuple[weakref.ref[Any], int]], optimizer: Any, *_: Any) -> None:
    """Note the gradients that a step has used; they need not be saved."""
    used[:] = [
        (weakref.ref(gradient), gradient._version)
        for tensor in optimized_tensors(optimizer)
        if (gradient := tensor.grad) is not None
    ]


class OptimizerExtras:
    """Tracks parameter groups that are added, and gradients that wait for the next step."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._used: list[tuple[weakref.ref[Any], int]] = []
        # A bound method would form a cycle, which delays releasing the folder's lock.
        optimizer.register_step_post_hook(partial(_note_used_gradients, self._used))

    def capture(self, names: dict[int, str]) -> dict[str, Any]:
        """Return the extra state.

        Args:
            names: The names of the parameters of all saved modules, by `id`.
        """
        tensors = list(optimized_tensors(self._optimizer))
        used = {(id(reference()), version) for reference, version in self._used}
        return {
            "groups": [
                [names.get(id(tensor)) for tensor in group["params"]]
                for group in self._optimizer.param_groups
            ],
            "dtypes": [tensor.dtype for tensor in tensors],
            "gradients": {
                index: tensor.grad
                for index, tensor in enumerate(tensors)
                if tensor.grad is not None and (id(tensor.grad), tensor.grad._version) not in used
            },
        }

    def restore(self, state_dict: Any, extras: dict[str, Any], named: dict[str, Any]) -> None:
        """Load a `state_dict` together with the result of `capture`.

        Args:
            named: The parameters of all saved modules, by name.
        """
        optimizer = self._optimizer
        for names in extras["groups"][len(optimizer.param_groups) :]:
            if all(name in named for name in names):
                optimizer.add_param_group({"params": [named[name] for name in names]})
        optimizer.load_state_dict(state_dict)
        tensors = list(optimized_tensors(optimizer))
        for index, gradient in extras["gradients"].items():
            tensors[index].grad = gradient.to(tensors[index].device, tensors[index].dtype)
        if type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:
            for index, tensor in enumerate(tensors):
                if tensor.dtype == extras["dtypes"][index] and tensor in optimizer.state:
                    undo_casts(optimizer.state[tensor], state_dict["state"].get(index, {}))
