"""Broadcasts layers that are created during training before their first forward pass.

Ranks have different random numbers, so they initialize such layers differently. The hooks that
detect them are global or temporary, which leaves the user's module free to be copied, pickled,
scripted and converted.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch.nn.modules import module as module_hooks
from torch.nn.modules.lazy import LazyModuleMixin

from mpidl.torch.gradients.exchange import GradientExchange

_exchanges: dict[int, GradientExchange] = {}  # by the `id` of a layer
_forward_hooks: dict[GradientExchange, Any] = {}


def watch_layers(exchange: GradientExchange) -> None:
    """Watch the current layers of an exchange for new parameters and submodules."""
    _install_registration_hooks()
    for key, layer in exchange.tracked.layers.items():
        _exchanges[key] = exchange
        is_lazy = isinstance(layer, LazyModuleMixin) and layer.has_uninitialized_params()
        if is_lazy and _after_materializing not in layer._forward_pre_hooks.values():
            layer.register_forward_pre_hook(_after_materializing)


def _exchange_of(layer: Any) -> GradientExchange | None:
    exchange = _exchanges.get(id(layer))
    return exchange if exchange is not None and id(layer) in exchange.tracked.layers else None


@cache
def _install_registration_hooks() -> None:
    module_hooks.register_module_parameter_registration_hook(_on_registration)
    module_hooks.register_module_module_registration_hook(_on_registration)


def _on_registration(parent: Any, name: str, value: Any) -> None:
    """Arrange for the next training pass of the module to broadcast what is being added."""
    exchange = _exchange_of(parent)
    if exchange is None or exchange in _forward_hooks:
        return

    def before_forward(layer: Any, inputs: Any) -> None:
        # One rank may evaluate alone, and a recomputation must see unchanged parameters.
        if not torch.is_grad_enabled() or torch._C._current_graph_task_id() != -1:
            return
        exchange.tracked.scan()
        if id(layer) in exchange.tracked.layers:
            _forward_hooks.pop(exchange).remove()
            exchange.broadcast_new()

    hook = torch.compiler.disable(before_forward)
    _forward_hooks[exchange] = module_hooks.register_module_forward_pre_hook(hook)


def _after_materializing(layer: Any, inputs: Any) -> None:
    """Broadcast a lazy layer, whose own forward pre-hook has just created its parameters."""
    hooks = layer._forward_pre_hooks
    for key in [key for key, hook in hooks.items() if hook is _after_materializing]:
        del hooks[key]
    if (exchange := _exchange_of(layer)) is not None:
        exchange.broadcast_new()
