"""Averages gradients over the ranks before `backward` returns, as PyTorch's DDP does.

Layers that are created during training are broadcast before their first forward pass.
"""

from __future__ import annotations

import itertools
from functools import cache
from typing import Any

import torch
from torch.nn.modules import module as module_hooks
from torch.nn.modules.lazy import LazyModuleMixin

from mpidl.base.patches import private
from mpidl.config import SyncConfig
from mpidl.torch.gradients.exchange import GradientExchange
from mpidl.torch.ranks import ProcessSet

_exchanges: dict[int, GradientExchange] = {}  # by the `id` of a layer
_forward_hooks: dict[GradientExchange, Any] = {}


def watch_layers(exchange: GradientExchange) -> None:
    """Install hooks that detect parameters and submodules added to the module of `exchange`."""
    _install_registration_hooks()
    for key, layer in exchange.tracked.layers.items():
        _exchanges[key] = exchange
        is_lazy = isinstance(layer, LazyModuleMixin) and layer.has_uninitialized_params()
        if is_lazy and _after_materializing not in private.forward_pre_hooks(layer).values():
            layer.register_forward_pre_hook(_after_materializing)


def _exchange_of(layer: Any) -> GradientExchange | None:
    exchange = _exchanges.get(id(layer))
    return exchange if exchange is not None and id(layer) in exchange.tracked.layers else None


@cache
def _install_registration_hooks() -> None:
    module_hooks.register_module_parameter_registration_hook(_on_registration)
    module_hooks.register_module_module_registration_hook(_on_registration)


def _on_registration(parent: Any, name: str, value: Any) -> None:
    """Schedule a broadcast of a new parameter or submodule before the next training pass."""
    exchange = _exchange_of(parent)
    if exchange is None or exchange in _forward_hooks:
        return

    def before_forward(layer: Any, inputs: Any) -> None:
        # One rank may evaluate alone, and a recomputation must see unchanged parameters.
        if not torch.is_grad_enabled() or private.graph_task_id() != -1:
            return
        exchange.tracked.scan()
        if id(layer) in exchange.tracked.layers:
            _forward_hooks.pop(exchange).remove()
            exchange.broadcast_new()

    hook = torch.compiler.disable(before_forward)
    _forward_hooks[exchange] = module_hooks.register_module_forward_pre_hook(hook)


def _after_materializing(layer: Any, inputs: Any) -> None:
    """Broadcast the parameters of a lazy layer right after they have been created."""
    hooks = private.forward_pre_hooks(layer)
    for key in [key for key, hook in hooks.items() if hook is _after_materializing]:
        del hooks[key]
    if (exchange := _exchange_of(layer)) is not None:
        exchange.broadcast_new()


class BackwardExchange(GradientExchange):
    """Averages a module's gradients over the ranks at the end of each backward pass.

    This is also correct with gradient accumulation: the gradients of earlier passes are already
    equal on all ranks, so averaging does not change them.

    Attributes:
        is_on: Whether backward passes all-reduce gradients. If False, gradients accumulate locally.
    """

    _numbers = itertools.count()

    def __init__(self, module: Any, settings: SyncConfig, process_set: ProcessSet | None) -> None:
        super().__init__(settings, process_set, module=module)
        self.number = next(self._numbers)
        self.is_on = True
        self._contributing: set[int] = set()
        self.tracked.on_layers_changed = self._on_layers_changed

    def _on_layers_changed(self) -> None:
        watch_layers(self)

    def on_gradient(self, tensor: Any) -> None:
        """Schedule the gradient all-reduce for the end of the running backward pass."""
        self._contributing.add(id(tensor))
        if not self.is_on:
            return
        if not self.began:
            self._begin()
            _passes.waiting.add(self)
        _passes.call_at_end()
        if self._sends_early:
            self._send_early(tensor)

    def finish(self, *, everything: bool = False) -> None:
        """Average the new gradients. Collective.

        Args:
            everything: Average all gradients, including those that autograd has not reported.
        """
        _passes.waiting.discard(self)
        contributing, self._contributing = self._contributing, set()
        all_have_data = self._all_reduce(None if everything else contributing)
        if all_have_data:
            self._check_if_due()


class _BackwardPasses:
    """Completes the pending gradient all-reduces when the outermost backward pass ends.

    A reentrant checkpoint runs a nested pass for each segment, and a parameter may receive
    gradients in several of them.

    Attributes:
        waiting: The exchanges that have new gradients.
    """

    def __init__(self) -> None:
        self.waiting: set[BackwardExchange] = set()
        self._tasks: set[int] = set()
        self._hooks: list[Any] = []

    def call_at_end(self, *_: Any) -> None:
        """Schedule `_on_end` for the end of the current backward pass, at most once per pass."""
        task = private.graph_task_id()
        if task not in self._tasks:
            self._tasks.add(task)
            private.queue_callback(self._on_end)

    def _on_end(self) -> None:
        # A nested pass ends inside a node of the enclosing pass, whose successors run later.
        node = private.running_node()
        edges = () if node is None else node.next_functions
        if successors := [successor for successor, _ in edges if successor is not None]:
            self._hooks += [later.register_prehook(self.call_at_end) for later in successors]
            return
        self._tasks.clear()
        while self._hooks:
            self._hooks.pop().remove()
        # Autograd's order may differ between ranks, and the order of collectives must not.
        for place, exchange in enumerate(sorted(self.waiting, key=lambda each: each.number)):
            if place:
                exchange.wait_for_backward()
            exchange.finish()


_passes = _BackwardPasses()
