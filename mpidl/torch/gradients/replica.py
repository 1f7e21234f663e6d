"""Gradient synchronization for `use_all_ranks`, which reproduces single-process training."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import Any, Literal, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from mpidl import distributed as dist
from mpidl.adapter.batch_norm import batch_norms
from mpidl.base.patches import private
from mpidl.base.patches.untraced import untraced
from mpidl.config import SyncConfig
from mpidl.distributed.groups import world
from mpidl.errors import ConfigError
from mpidl.torch.batches.norm import synchronize_module
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.gradients import guard
from mpidl.torch.gradients.backward import BackwardExchange
from mpidl.torch.gradients.tracking import optimized_tensors, owner_of
from mpidl.torch.values import copy_parameters

BufferRule = Literal["mean", "per_rank"]

_replicas: dict[int, ReplicaExchange] = {}  # by the `id` of the module, which the value keeps alive
_stepping: dict[int, list[ReplicaExchange]] = {}  # by the `id` of an optimizer inside its step


class ReplicaExchange(BackwardExchange):
    """Keeps the copies of a module identical on all ranks, for `use_all_ranks`.

    It averages the gradients, the batch norm statistics, and the loss that an optimizer's closure
    returns.

    Attributes:
        synchronized: Whether batch norm uses the statistics of all ranks.
        buffers: What to do with buffers that differ between the ranks; None: raise an error.
        world: The world group in which it was created.
    """

    synchronized = True
    buffers: BufferRule | None = None

    def __init__(self, module: Any, settings: SyncConfig) -> None:
        self.world = world()
        super().__init__(module, settings, None)
        self._local_buffers: set[str] = set()
        self._averaged_buffers: list[str] = []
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
            buffers = self.tracked.buffers()
            layers = [*batch_norms(module), *filter(_is_scripted_norm, module.modules())]
            local = {id(buffer) for layer in layers for buffer in layer.buffers()}
            self._local_buffers.update(name for name in buffers if id(buffers[name]) in local)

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
        self._average_buffers()

    def _announce(self) -> None:
        """Skip the announcement if it can reveal neither a joined rank nor another collective."""
        is_alone = sum(other.world is self.world for other in _replicas.values()) == 1
        if not (batch_weights.are_ranks_present and is_alone) or batch_weights.norm_calls.has_calls:
            super()._announce()

    def _is_unaveraged(self, key: int) -> bool:
        return self._stepped is None or key in self._stepped

    def _synchronize(self, key: int) -> None:
        if self._is_unaveraged(key):
            self.finish(everything=True)
            self._stepped = set()

    def prepare_update(self, optimizer: Any) -> None:
        """Average gradients that the loop has assigned without a backward pass. Collective."""
        if self._is_unaveraged(id(optimizer)):
            tensors = set(map(id, optimized_tensors(optimizer)))
            self._require_unedited(
                {name: t for name, t in self.tracked.named.items() if id(t) in tensors},
                "call optimizer.synchronize() after you assign the gradients, before you edit them",
            )
            self.finish(everything=True)

    def _require_unedited(self, tensors: dict[str, Any], remedy: str) -> None:
        """Raise if the loop has changed a rank's own gradient in place. Collective."""
        gradients = {name: t.grad for name, t in tensors.items() if t.grad is not None}
        is_edited = any(map(private.tensor_version, gradients.values()))
        if self.context.size > 1 and any(self.context.allgather_object(is_edited, bool)):
            cause = "the loop has clipped or accumulated its gradient before that was averaged"
            self.require_identical(gradients, cause, remedy)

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
        if self.tracked.new:
            remedy = "pass the new optimizer to use_all_ranks before its first backward pass"
            self._require_unedited(self.tracked.new, remedy)
            self.finish(everything=True)

    def check_consistency(self) -> None:
        """Check that the parameters and buffers are identical on all ranks. Collective."""
        super().check_consistency()
        if self.context.size == 1:
            return
        if self.buffers == "mean":
            differing = guard.differing_tensors(self.group, self._shared_buffers())
            self._averaged_buffers += differing
        self.require_identical(
            self._shared_buffers(),
            "the module updates this buffer from the samples of one rank",
            'pass buffers="mean" to use_all_ranks if it is a running mean, or buffers="per_rank" '
            "to let it differ; or reduce its update with mpidl.torch.allreduce",
        )

    def check_after_epoch(self) -> None:
        """Compare the replicas, and average the buffers that have begun to differ. Collective."""
        self.broadcast_new()
        averaged = len(self._averaged_buffers)
        self.check_consistency()
        if len(self._averaged_buffers) > averaged:
            self._average_buffers()

    def take_checksums(self) -> dict[str, int]:
        """Return the checksums that must be equal on all ranks, by the tensor's name and step."""
        tensors = self._replicated() if self.buffers else self._compared()
        return {
            f"{name} after {self._exchanges} gradient exchange(s)": checksum
            for name, checksum in guard.take_checksums(tensors).items()
            if name not in self.tracked.new
        }

    def _shared_buffers(self) -> dict[str, Any]:
        """Return the buffers that must be identical on all ranks without help."""
        buffers = {} if self.buffers == "per_rank" else self.tracked.buffers()
        averaged = {name for name in self._averaged_buffers if buffers[name].is_floating_point()}
        exempt = self._local_buffers | averaged
        return {name: buffer for name, buffer in buffers.items() if name not in exempt}

    def _average_buffers(self) -> None:
        buffers = self.tracked.buffers() if self._averaged_buffers else {}
        for name in self._averaged_buffers:
            buffers[name].data.copy_(self.reduce_loss(buffers[name]))

    def _compared(self) -> dict[str, Any]:
        return super()._compared() | self._shared_buffers()

    def broadcast_attributes(self) -> None:
        """Give all ranks rank 0's plain tensors and arrays, such as random features. Collective."""
        tensors = {
            f"{prefix}.{name}[{index}]": torch.from_numpy(leaf) if _is_array(leaf) else leaf
            for prefix, layer in self.tracked.module.named_modules()
            for name, value in vars(layer).items()
            if name not in (private.PARAMETERS_KEY, private.BUFFERS_KEY)
            for index, leaf in enumerate(private.tree_leaves(value))
            if _is_array(leaf) or (isinstance(leaf, torch.Tensor) and not leaf.requires_grad)
        }
        if names := guard.differing_tensors(self.group, tensors):
            copy_parameters({name: tensors[name] for name in names}, 0, None)


def _is_array(value: object) -> TypeGuard[NDArray[Any]]:
    """Return whether a value is a NumPy array that a tensor can write to."""
    if type(value) is not np.ndarray:
        return False
    is_plain = value.flags.writeable and value.dtype.isnative and min(value.strides, default=0) >= 0
    return is_plain and value.dtype.char in "?bBhilqefdFD"


def replicate(
    module: Any,
    optimizer: Any,
    settings: SyncConfig,
    *,
    synchronized: bool = True,
    buffers: BufferRule | None = None,
) -> ReplicaExchange:
    """Start synchronizing a module, or reuse its existing `ReplicaExchange`. Collective."""
    exchange = _replicas.get(id(module))
    if exchange is not None and exchange.world is not world():
        del _replicas[id(module)]
        exchange = None
    if exchange is None or exchange.settings != settings:
        exchange = _replicas[id(module)] = ReplicaExchange(module, settings)
    exchange.synchronized = synchronized
    exchange.buffers = buffers or exchange.buffers
    exchange.attach(optimizer)
    exchange.start()
    exchange.allow_join()
    _install_step_hooks()
    if dist.size() > 1:
        exchange.broadcast_attributes()
    return exchange


def find_hooked_parameters() -> list[torch.Tensor]:
    """Return the replicated parameters that have a hook of `Tensor.register_hook`."""
    hooked: list[torch.Tensor] = []
    for exchange in _replicas.values():
        if exchange.world is world():
            hooked += filter(private.tensor_hooks, exchange.tracked.named.values())
    return hooked


@contextmanager
def run_hooks_afterwards(parameter: torch.Tensor) -> Iterator[None]:
    """Give a parameter's hooks the averaged gradient of the backward pass in a `with` block."""
    hooks = private.tensor_hooks(parameter)
    suspended = dict(hooks)
    hooks.clear()
    accumulated, parameter.grad = parameter.grad, None
    try:
        yield
    finally:
        hooks.update(suspended)
        gradient, parameter.grad = parameter.grad, accumulated
    if gradient is not None:
        for hook in suspended.values():
            result = hook(gradient)
            gradient = gradient if result is None else result
        parameter.grad = gradient if accumulated is None else accumulated + gradient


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
            _reject_unknown(optimizer)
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


def _is_scripted_norm(layer: torch.nn.Module) -> bool:
    """Return whether a layer is a batch norm in TorchScript, which keeps only its class's name."""
    return isinstance(layer, torch.jit.ScriptModule) and "BatchNorm" in layer.original_name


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
    scale = batch_weights.loss_scale
    if scale is None and isinstance(optimizer, torch.optim.LBFGS):
        raise ConfigError(
            "LBFGS needs the loss of the global batch, which cannot be computed from the ranks' "
            "losses, because these mix sums, penalties or means with different counts",
            where="use_all_ranks",
            remedy="compute the loss from mpidl.collectives.all_gather_batch of the outputs and "
            "targets",
            agreed=True,
        )
    return exchanges[0].reduce_loss(loss, 1.0 if scale is None else scale)


def _reject_unknown(optimizer: Any) -> None:
    """Raise if an optimizer trains parameters of no module that was passed to `use_all_ranks`."""
    tensors = optimized_tensors(optimizer)
    if dist.size() > 1 and any(isinstance(tensor, torch.nn.Parameter) for tensor in tensors):
        raise ConfigError(
            f"an optimizer ({type(optimizer).__name__}) updates parameters that use_all_ranks was "
            "not given, so each rank would train its own copy",
            where="use_all_ranks",
            remedy="also call use_all_ranks for their module and this optimizer; values that "
            "belong to one rank's samples must be plain tensors, not Parameters",
        )
