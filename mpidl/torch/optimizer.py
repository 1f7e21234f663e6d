"""Horovod's `DistributedOptimizer` for PyTorch optimizers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from mpidl.errors import ConfigError
from mpidl.fleet import DistributedStrategy
from mpidl.torch.collectives import Adasum, Average, Sum, adasum
from mpidl.torch.compression import Compression, settings_of
from mpidl.torch.gradients.step import StepExchange
from mpidl.torch.gradients.tracking import optimized_tensors
from mpidl.torch.ranks import ProcessSet, group_of, init
from mpidl.torch.values import broadcast_parameters

# Horovod options that are ignored: gradients are sent in one dense buffer and summed in float32.
NOT_NEEDED = ("gradient_predivide_factor", "num_groups", "groups", "sparse_as_dense")
# Set on the instance by a scheduler or by `use_all_ranks`; they would hide the mixin's methods.
_INSTANCE_METHODS = (
    *("step", "synchronize", "skip_synchronize"),
    *("set_backward_passes_per_step", "add_param_group"),
)


class _Distributed:
    """The methods that are mixed into the class of a distributed optimizer."""

    _exchange: StepExchange
    _skips: bool
    _is_synchronized: bool
    _opt_called: bool  # read by learning rate schedulers

    def synchronize(self) -> None:
        """All-reduce the gradients now, for example before clipping."""
        if self._exchange.averages_locally:
            return  # each rank takes its own steps
        self._exchange.synchronize()
        self._is_synchronized = True

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Return a context in which `step` skips the all-reduce; use it after `synchronize`."""
        self._skips = True
        try:
            yield
        finally:
            self._skips = False

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Change the number of backward passes, between two steps."""
        self._exchange.passes = passes

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group, and broadcast its values from rank 0. Collective."""
        base: Any = super()
        base.add_param_group(param_group)
        self._exchange.broadcast_new()

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step with the gradients of all ranks."""
        self._opt_called = True
        base: Any = super()
        exchange = self._exchange
        if closure is not None:
            return base.step(self._synchronized(closure))
        is_complete = self._skips or (self._is_synchronized and not exchange.began)
        self._is_synchronized = False
        if exchange.averages_locally:
            results: list[Any] = []
            exchange.local_step(lambda: results.append(base.step()))
            return results[0] if results else None
        if not is_complete:
            exchange.synchronize()
        return base.step()

    def _synchronized(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return a closure that computes the loss and the gradients of all ranks."""
        if self._exchange.averages_locally:
            raise ConfigError(
                "step(closure) requires a strategy that averages the gradients of all ranks",
                where="mpidl.torch",
                remedy='use strategy="allreduce"',
            )

        def compute() -> Any:
            with torch.enable_grad():
                loss = closure()
            self._exchange.synchronize()
            return self._exchange.reduce_loss(loss)

        return compute


class _Adasum:
    """A mixin that combines the ranks' updates with Adasum, instead of their gradients."""

    _group: Any

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a local step, and combine the update with the updates of the other ranks."""
        optimizer: Any = self
        optimizer._opt_called = True
        tensors = [
            p for group in optimizer.param_groups for p in group["params"] if p.requires_grad
        ]
        before = [tensor.detach().clone() for tensor in tensors]
        base: Any = super()
        result = base.step(closure)
        changes = [p.detach() - old for p, old in zip(tensors, before, strict=True)]
        adasum(changes, self._group)
        with torch.no_grad():
            for tensor, old, change in zip(tensors, before, changes, strict=True):
                tensor.copy_(old.add_(change))
        return result

    def synchronize(self) -> None:
        """Do nothing: the ranks synchronize in `step`."""

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        yield


_KINDS: tuple[Any, ...] = _Distributed, _Adasum
for _kind in _KINDS:
    _kind.step._wrapped_by_lr_sched = True  # else schedulers warn that `step` was overridden
    _kind.step.hooked = True  # the base class's step runs the step hooks already


def DistributedOptimizer(
    optimizer: Any,
    named_parameters: Iterable[tuple[str, Any]] | None = None,
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,
    op: str = Average,
    *,
    process_set: ProcessSet | None = None,
    strategy: str = "allreduce",
    **options: Any,
) -> Any:
    """Make an optimizer all-reduce its gradients in each step. Collective.

    All ranks start from rank 0's parameters.

    Args:
        optimizer: Any PyTorch optimizer. It is modified in place and returned, and keeps its state
            and its base class.
        named_parameters: The module's named parameters, for error messages.
        compression: `Compression.fp16`, or an mpidl compressor such as "topk" or {"name": "topk",
            "ratio": 0.01}.
        backward_passes_per_step: Gradient accumulation: the number of backward passes per step.
        op: Average, Sum or Adasum.
        process_set: The participating ranks; None for all.
        strategy: "allreduce", "local_sgd" or "gossip".
        options: The strategy's options, as in the [sync] section. Horovod's options for grouping
            and predividing gradients, and `sparse_as_dense`, are ignored.

    Raises:
        ConfigError: On all ranks, if the strategy or an option is unknown or unsupported.

    Example:
        >>> import torch
        >>> import mpidl.torch as hvd
        >>> weight = torch.nn.Parameter(torch.ones(2))
        >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=0.25))
        >>> weight.sum().backward()
        >>> optimizer.step()  # averages the gradients over the ranks first
        >>> weight.tolist()
        [0.75, 0.75]
    """
    if op not in (Average, Sum, Adasum) or backward_passes_per_step < 1:
        raise ConfigError(
            f"invalid op or backward_passes_per_step: got {op!r} and {backward_passes_per_step}",
            where="DistributedOptimizer",
            remedy="use Average, Sum or Adasum, and at least one pass",
        )
    init()
    base = type(optimizer)
    if op == Adasum:
        broadcast_parameters(list(optimized_tensors(optimizer)), 0, process_set)
        optimizer._group = group_of(process_set)
    else:
        options = {name: value for name, value in options.items() if name not in NOT_NEEDED}
        if (chosen := settings_of(compression)) != "none":
            options["compression"] = chosen
        exchange = StepExchange(
            DistributedStrategy(strategy, options).settings(),
            process_set,
            names={id(tensor): name for name, tensor in named_parameters or ()},
            average=op == Average,
        )
        exchange.passes = backward_passes_per_step
        exchange.tracked.add_optimizer(optimizer)
        exchange.start()
        exchange.allow_join()
        optimizer._exchange = exchange
        optimizer._skips = optimizer._is_synchronized = False
    for name in _INSTANCE_METHODS:
        vars(optimizer).pop(name, None)
    mixin = _Adasum if op == Adasum else _Distributed
    if not isinstance(optimizer, mixin):
        optimizer.__class__ = type(base.__name__, (mixin, base), {})
    return optimizer
