"""Gradient synchronization for `use_all_ranks`, which reproduces single-process training."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import Any

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from mpidl import distributed as dist
from mpidl.config import SyncConfig
from mpidl.distributed.groups import world
from mpidl.log import logger
from mpidl.nn.torch.batch_norm import batch_norms
from mpidl.patches.private import tensor_hooks, tensor_version
from mpidl.patches.untraced import untraced
from mpidl.torch.batches.norm import synchronize_module
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.gradients import guard
from mpidl.torch.gradients.backward import BackwardExchange
from mpidl.torch.gradients.tracking import optimized_tensors, owner_of

_replicas: dict[int, ReplicaExchange] = {}  # by the `id` of the module, which the value keeps alive
_stepping: dict[int, list[ReplicaExchange]] = {}  # by the `id` of an optimizer inside its step
_unknown_optimizers: weakref.WeakSet[Any] = weakref.WeakSet()


class ReplicaExchange(BackwardExchange):
    """Keeps the copies of a module identical on all ranks, for `use_all_ranks`.

    It averages the gradients, the batch norm statistics, and the loss that an optimizer's closure
    returns. It also warns if buffers differ between the ranks.

    Attributes:
        synchronized: Whether batch norm uses the statistics of all ranks.
        world: The world group in which it was created.
    """

    synchronized = True

    def __init__(self, module: Any, settings: SyncConfig) -> None:
        self.world = world()
        super().__init__(module, settings, None)
        self._differing: set[str] = set()
        # The `id`s of the optimizers that have stepped since the last backward pass, if any ran.
        self._stepped: set[int] | None = None

    def _on_layers_changed(self) -> None:
        super()._on_layers_changed()
        if self.context.size == 1:
            return
        module = self.tracked.module
        # Before a `shutdown`, the ranks may have trained different numbers of modules.
        current = [key for key, other in _replicas.items() if other.world is self.world]
        index = current.index(id(module))
        path = f"module{index + 1}" if index else ""
        synchronize_module(module, path, synchronized=self.synchronized)
        if not self.synchronized:  # these buffers are meant to differ
            local = {id(buffer) for layer in batch_norms(module) for buffer in layer.buffers()}
            buffers = self.tracked.buffers()
            self._differing.update(name for name in buffers if id(buffers[name]) in local)

    def attach(self, optimizer: Any) -> None:
        """Track an optimizer, and add the methods of Horovod's `DistributedOptimizer` to it."""
        self.add_optimizer(optimizer)
        if not hasattr(optimizer, "skip_synchronize"):
            # Instance attributes are not part of an optimizer's pickled state.
            optimizer.synchronize = partial(self._synchronize, id(optimizer))
            optimizer.skip_synchronize = nullcontext
            optimizer.set_backward_passes_per_step = lambda passes: None
            optimizer.add_param_group = partial(self._add_param_group, weakref.ref(optimizer))

    def _add_param_group(self, reference: weakref.ref[Any], param_group: dict[str, Any]) -> None:
        optimizer: Any = reference()
        type(optimizer).add_param_group(optimizer, param_group)
        self.broadcast_new()

    def finish(self, *, everything: bool = False) -> None:
        """Average the new gradients. Collective."""
        if not everything:
            self._stepped = set()
        super().finish(everything=everything)

    def _is_unaveraged(self, key: int) -> bool:
        return self._stepped is None or key in self._stepped

    def _synchronize(self, key: int) -> None:
        if self._is_unaveraged(key):
            self.finish(everything=True)
            self._stepped = set()

    def prepare_update(self, optimizer: Any) -> None:
        """Average gradients that the loop has assigned without a backward pass. Collective."""
        if self._is_unaveraged(id(optimizer)):
            self.finish(everything=True)
            tensors = [tensor for tensor in optimized_tensors(optimizer) if tensor.grad is not None]
            if self in map(owner_of, tensors):
                self.warn(
                    "an optimizer steps without a new backward(), so its gradients are averaged "
                    "only in step(); call optimizer.synchronize() before clipping them"
                )

    def record_update(self, optimizer: Any) -> None:
        """Record that an optimizer has used the gradients of the last backward pass."""
        if self._stepped is not None:
            self._stepped.add(id(optimizer))

    def adopt(self, optimizer: Any) -> None:
        """Start tracking an optimizer first seen in its `step`; average its new parameters'
        gradients.
        """
        self.attach(optimizer)
        self.tracked.scan()
        gradients = {name: tensor.grad for name, tensor in self.tracked.new.items()}
        edited = [name for name, g in gradients.items() if g is not None and tensor_version(g)]
        if edited:
            self.warn(
                f"the loop has clipped or accumulated the gradient of {edited[0]} before it was "
                "averaged; pass the new optimizer to use_all_ranks before its first backward pass"
            )
        if gradients:
            self.finish(everything=True)

    def check_consistency(self) -> None:
        """Check that parameters match on all ranks; warn about differing buffers and gradient
        hooks.
        """
        super().check_consistency()
        if self.context.size == 1:
            return
        self.warn_of_differences(
            self.tracked.buffers(),
            "such a buffer is updated from local samples only, and a saved model has rank 0's; "
            "average the update with mpidl.torch.allreduce",
        )
        self._warn_of_hooks()

    def _compared(self) -> dict[str, Any]:
        buffers = self.tracked.buffers().items()
        return super()._compared() | {name: b for name, b in buffers if name not in self._differing}

    def _check_if_due(self) -> None:
        super()._check_if_due()
        if self._were_identical is not None:
            self._warn_of_hooks()

    def _warn_of_hooks(self) -> None:
        hooked = [name for name, tensor in self.tracked.named.items() if tensor_hooks(tensor)]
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


def replicate(
    module: Any, optimizer: Any, settings: SyncConfig, *, synchronized: bool = True
) -> ReplicaExchange:
    """Start synchronizing a module, or reuse its existing `ReplicaExchange`. Collective."""
    exchange = _replicas.get(id(module))
    if exchange is not None and exchange.world is not world():
        del _replicas[id(module)]
        exchange = None
    if exchange is None or exchange.settings != settings:
        exchange = _replicas[id(module)] = ReplicaExchange(module, settings)
    exchange.synchronized = synchronized
    exchange.attach(optimizer)
    exchange.start()
    exchange.allow_join()
    _install_step_hooks()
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
def _install_step_hooks() -> None:
    register_optimizer_step_pre_hook(untraced(_before_step))
    register_optimizer_step_post_hook(untraced(_after_step))


def _before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Prepare the gradients for an optimizer step. This is a global hook on all optimizers."""
    owners = dict.fromkeys(map(owner_of, optimized_tensors(optimizer)))
    exchanges = [owner for owner in owners if isinstance(owner, ReplicaExchange)]
    if not exchanges:
        if list(owners) == [None] and batch_weights.in_loop:
            _warn_of_unknown(optimizer)
        return None
    if None in owners or not hasattr(optimizer, "skip_synchronize"):
        exchanges[0].adopt(optimizer)
    if callable(kwargs.get("closure")):
        return args, kwargs | {"closure": _synchronized(kwargs["closure"], optimizer, exchanges)}
    if len(args) > 1 and callable(args[1]):
        return (args[0], _synchronized(args[1], optimizer, exchanges), *args[2:]), kwargs
    for exchange in exchanges:
        exchange.prepare_update(optimizer)
    _stepping[id(optimizer)] = exchanges
    return None


def _after_step(optimizer: Any, *_: Any) -> None:
    # Not done before the step, whose hooks run twice if it calls the step of a base class.
    for exchange in _stepping.pop(id(optimizer), ()):
        exchange.record_update(optimizer)


def _synchronized(closure: Any, optimizer: Any, exchanges: list[ReplicaExchange]) -> Any:
    if isinstance(closure, partial) and closure.func is _evaluate:
        return closure
    return partial(_evaluate, closure, optimizer, exchanges)


def _evaluate(closure: Callable[[], Any], optimizer: Any, exchanges: list[ReplicaExchange]) -> Any:
    """Call an optimizer's closure, and return its loss averaged over all ranks."""
    loss = closure()
    for exchange in exchanges:
        exchange.prepare_update(optimizer)
        exchange.record_update(optimizer)
    return exchanges[0].reduce_loss(loss)


def _warn_of_unknown(optimizer: Any) -> None:
    """Warn about an optimizer whose parameters belong to no module passed to `use_all_ranks`."""
    name = type(optimizer).__name__
    if optimizer not in _unknown_optimizers and dist.size() > 1 and dist.rank() == 0:
        _unknown_optimizers.add(optimizer)
        if any(isinstance(tensor, torch.nn.Parameter) for tensor in optimized_tensors(optimizer)):
            logger.warning(
                f"an optimizer ({name}) updates parameters that use_all_ranks was not given, so "
                "each rank trains its own copy; also call use_all_ranks for their module and this "
                "optimizer"
            )
