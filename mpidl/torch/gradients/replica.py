"""The exchange of `use_all_ranks`, under which a loop computes what one process computes."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from mpidl import distributed as dist
from mpidl.config import SyncConfig
from mpidl.errors import notice
from mpidl.torch.batches.norm import synchronize_module
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.gradients import guard
from mpidl.torch.gradients.backward import BackwardExchange
from mpidl.torch.gradients.tracking import optimized_tensors, owner_of

_replicas: dict[int, ReplicaExchange] = {}  # by the `id` of the module, which the value keeps alive
_unknown_optimizers: weakref.WeakSet[Any] = weakref.WeakSet()


class ReplicaExchange(BackwardExchange):
    """Also synchronizes batch norm and closures, and warns of state that differs between ranks."""

    def __init__(self, module: Any, settings: SyncConfig) -> None:
        super().__init__(module, settings, None)
        self._differing: set[str] = set()

    def _on_layers_changed(self) -> None:
        super()._on_layers_changed()
        if self.context.size > 1:
            synchronize_module(self.tracked.module)

    def attach(self, optimizer: Any) -> None:
        """Track an optimizer, and give it the methods of Horovod's, which have nothing to do."""
        self.tracked.add_optimizer(optimizer)
        if not hasattr(optimizer, "skip_synchronize"):
            # Instance attributes are not part of an optimizer's pickled state.
            optimizer.synchronize = lambda: None
            optimizer.skip_synchronize = nullcontext
            optimizer.set_backward_passes_per_step = lambda passes: None
            optimizer.add_param_group = partial(self._add_param_group, weakref.ref(optimizer))

    def _add_param_group(self, reference: weakref.ref[Any], param_group: dict[str, Any]) -> None:
        optimizer: Any = reference()
        type(optimizer).add_param_group(optimizer, param_group)
        self.broadcast_new()

    def adopt(self, optimizer: Any) -> None:
        """Attach an optimizer in its step, and average the gradients of untracked parameters."""
        self.attach(optimizer)
        self.tracked.scan()
        gradients = {name: tensor.grad for name, tensor in self.tracked.new.items()}
        edited = [name for name, grad in gradients.items() if grad is not None and grad._version]
        if edited:
            self.warn(
                f"the loop has clipped or accumulated the gradient of {edited[0]} before it was "
                "averaged; pass the new optimizer to use_all_ranks before its first backward pass"
            )
        if gradients:
            self.finish(everything=True)

    def check_consistency(self) -> None:
        """Check the parameters, and warn of buffers and hooks that make ranks differ."""
        super().check_consistency()
        if self.context.size == 1:
            return
        self.warn_of_differences(
            self.tracked.buffers(),
            "forward updates such a buffer from local samples only, and checkpoints keep rank "
            "0's; average the update with hvd.allreduce",
        )
        hooked = [name for name, tensor in self.tracked.named.items() if tensor._backward_hooks]
        if hooked:
            self.warn(
                f"the gradient hook of {hooked[0]} sees this rank's gradient only, which is exact "
                "only for a linear hook such as a mask; edit .grad after backward() instead"
            )

    def warn_of_differences(self, tensors: dict[str, Any], explanation: str) -> None:
        """Warn once of each tensor that differs between ranks. Collective."""
        if names := guard.differing_tensors(self.group, tensors, self._differing):
            self._differing.update(names)
            self.warn(f"the ranks have different values of {', '.join(names)}: {explanation}")


def replicate(module: Any, optimizer: Any, settings: SyncConfig) -> ReplicaExchange:
    """Return the started exchange of a module, which a second call shares. Collective."""
    exchange = _replicas.get(id(module))
    if exchange is None or exchange.settings != settings:
        exchange = _replicas[id(module)] = ReplicaExchange(module, settings)
    exchange.attach(optimizer)
    exchange.start()
    exchange.allow_join()
    _install_step_hook()
    attributes = {
        f"{prefix}.{name}".lstrip("."): value
        for prefix, layer in module.named_modules()
        for name, value in vars(layer).items()
        if isinstance(value, torch.Tensor) and not value.requires_grad
    }
    exchange.warn_of_differences(
        attributes, "plain tensor attributes are not broadcast; use register_buffer"
    )
    return exchange


@cache
def _install_step_hook() -> None:
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))


def _before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Prepare the step of any optimizer, including one that `use_all_ranks` was never given."""
    owners = dict.fromkeys(map(owner_of, optimized_tensors(optimizer)))
    exchange = next((owner for owner in owners if isinstance(owner, ReplicaExchange)), None)
    if exchange is None:
        if list(owners) == [None] and batch_weights.in_loop:
            _warn_of_unknown(optimizer)
        return None
    if None in owners or not hasattr(optimizer, "skip_synchronize"):
        exchange.adopt(optimizer)
    if callable(kwargs.get("closure")):
        return args, kwargs | {"closure": _with_global_loss(kwargs["closure"], exchange)}
    if len(args) > 1 and callable(args[1]):
        return (args[0], _with_global_loss(args[1], exchange), *args[2:]), kwargs
    return None


def _with_global_loss(closure: Callable[[], Any], exchange: ReplicaExchange) -> Callable[[], Any]:
    return lambda: exchange.reduce_loss(closure())


def _warn_of_unknown(optimizer: Any) -> None:
    """Warn of an optimizer in the loop that has no parameter of a replicated module."""
    name = type(optimizer).__name__
    if optimizer not in _unknown_optimizers and dist.size() > 1 and dist.rank() == 0:
        _unknown_optimizers.add(optimizer)
        if any(isinstance(tensor, torch.nn.Parameter) for tensor in optimized_tensors(optimizer)):
            notice(
                f"an optimizer ({name}) updates parameters that use_all_ranks was not given, so "
                "each rank trains its own copy; also call use_all_ranks for their module and this "
                "optimizer",
                "warning",
            )
