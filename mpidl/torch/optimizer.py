"""Horovod's `DistributedOptimizer` for PyTorch optimizers."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NoReturn, cast

import torch

from mpidl.backend.pickling import NotCopyableError
from mpidl.base.patches import private
from mpidl.config import SyncConfig
from mpidl.errors import ConfigError
from mpidl.fleet import DistributedStrategy
from mpidl.torch.collectives import Adasum, Average, Sum, grouped_allreduce_
from mpidl.torch.compression import Compression, settings_of
from mpidl.torch.gradients.step import StepExchange
from mpidl.torch.gradients.tracking import optimized_tensors
from mpidl.torch.horovod.errors import with_horovod_errors
from mpidl.torch.original_weights import original_weights
from mpidl.torch.ranks import ProcessSet, group_of, init
from mpidl.torch.values import copy_parameters

# Horovod's options after `op`, in its order. The first three only tune how gradients are sent.
_HOROVOD_OPTIONS = ("gradient_predivide_factor", "num_groups", "groups", "sparse_as_dense")
# Set on the instance by a scheduler or by `use_all_ranks`; they would hide the mixin's methods.
_INSTANCE_METHODS = (
    *("step", "synchronize", "skip_synchronize"),
    *("set_backward_passes_per_step", "add_param_group"),
)
_REPEATED = (
    "optimizer.step() called without optimizer.skip_synchronize() after synchronize(): the result "
    "is right, but a mean is all-reduced twice; call step() inside that context to save the time"
)


class _Mixin:
    """The base of the mixins. A copy of an optimizer has its state, but is connected to no rank."""

    def __reduce_ex__(self, protocol: object) -> tuple[object, ...]:
        # The class has no importable name, so `_mix_in` must create it again.
        mixin, *bases = type(self).__bases__
        if not bases or not issubclass(mixin, _Mixin):  # a user's subclass
            return cast("tuple[object, ...]", super().__reduce_ex__(cast(int, protocol)))
        return _create_blank, (bases[0], mixin), self.__getstate__()


def _create_blank(base: type, mixin: type) -> object:
    return _mix_in(object.__new__(base), mixin)


def _refuse_copy() -> NoReturn:
    raise NotCopyableError(
        "a copy of a DistributedOptimizer is not connected to the other ranks",
        where="mpidl.torch",
        remedy="pass the copy to DistributedOptimizer on all ranks; or keep "
        "copy.deepcopy(optimizer.state_dict()), and load it into the original",
    )


class _Distributed(_Mixin):
    """A mixin that makes a PyTorch optimizer all-reduce its gradients."""

    _skips: bool
    _is_synchronized: bool
    _opt_called: bool  # read by learning rate schedulers

    @cached_property
    def _exchange(self) -> StepExchange:
        """Raise an error. `_attach` replaces this attribute, except in a copy."""
        _refuse_copy()

    @property
    def _parameter_names(self) -> dict[Any, str]:
        """Return {parameter: name}. Extensions of Horovod's optimizer read this attribute."""
        return {tensor: name for name, tensor in self._exchange.tracked.named.items()}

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
        """Set the number of backward passes to accumulate per step. Call it between steps."""
        self._exchange.passes = passes

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group, and broadcast its values from rank 0. Collective."""
        base: Any = super()
        base.add_param_group(param_group)
        self._exchange.broadcast_new()

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step with the gradients of all ranks."""
        self._opt_called = True
        original_weights.clear()
        base: Any = super()
        exchange = self._exchange
        if closure is not None:
            return base.step(self._synchronized(closure))
        is_complete = self._skips
        if self._is_synchronized and not (self._skips or exchange.began):
            warnings.warn(_REPEATED, stacklevel=2)
            is_complete = not exchange.is_repeatable
        self._is_synchronized = False
        if exchange.averages_locally:
            results: list[Any] = []
            exchange.local_step(lambda: results.append(base.step()))
            return results[0] if results else None
        if not is_complete:
            exchange.synchronize()
        return base.step()

    def _synchronized(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap a closure so that it all-reduces the gradients and the loss."""
        if self._exchange.averages_locally:
            raise ConfigError(
                "step(closure) requires a strategy that averages the gradients of all ranks",
                where="mpidl.torch",
                remedy='use strategy="allreduce"',
            )

        def compute() -> Any:
            self._is_synchronized = False  # only the closure's own call covers its gradients
            with torch.enable_grad():
                loss = closure()
            exchange = self._exchange
            is_reduced = self._is_synchronized and not exchange.began
            self._is_synchronized = False
            if not is_reduced or (exchange.is_repeatable and not self._skips):
                exchange.synchronize()
            return exchange.reduce_loss(loss)

        return compute


class _Local(_Mixin):
    """A mixin that exchanges no gradients, for a rank outside the optimizer's process set."""

    def synchronize(self) -> None:
        """Do nothing: there are no gradients to all-reduce."""

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        yield

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Do nothing: gradients accumulate locally."""


class _Adasum(_Local):
    """A mixin that combines the ranks' updates with Adasum, instead of their gradients."""

    @cached_property
    def _process_set(self) -> ProcessSet | None:
        """Raise an error. `DistributedOptimizer` replaces this attribute, except in a copy."""
        _refuse_copy()

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a local step, and combine the update with the updates of the other ranks."""
        optimizer: Any = self
        process_set = self._process_set
        private.mark_step_called(optimizer)
        original_weights.clear()
        tensors = [
            p for group in optimizer.param_groups for p in group["params"] if p.requires_grad
        ]
        before = [tensor.detach().clone() for tensor in tensors]
        base: Any = super()
        result = base.step(closure)
        changes = [p.detach() - old for p, old in zip(tensors, before, strict=True)]
        grouped_allreduce_(changes, op=Adasum, process_set=process_set)
        with torch.no_grad():
            for tensor, old, change in zip(tensors, before, changes, strict=True):
                tensor.copy_(old.add_(change))
        return result


_KINDS: tuple[Any, ...] = _Distributed, _Adasum
for _kind in _KINDS:
    private.mark_step_wrapped(_kind.step)


@with_horovod_errors
def DistributedOptimizer(
    optimizer: Any,
    named_parameters: Iterable[tuple[str, Any]] | None = None,
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,
    op: str = Average,
    *horovod_options: Any,
    process_set: ProcessSet | None = None,
    strategy: str = "allreduce",
    **options: Any,
) -> Any:
    """Make an optimizer all-reduce its gradients in each step. Collective.

    All ranks start from the parameters of the first rank. `step(closure)` also reduces the loss
    with `op`, so the closure must return this rank's own loss.

    Args:
        optimizer: Any PyTorch optimizer. It is modified in place and returned, and keeps its state
            and its base class.
        named_parameters: The module's named parameters, for error messages.
        compression: `Compression.fp16`, or an mpidl compressor such as "topk" or {"name": "topk",
            "ratio": 0.01}.
        backward_passes_per_step: Gradient accumulation: the number of backward passes per step.
        op: Average, Sum or Adasum.
        horovod_options: Horovod's further positional arguments, from `gradient_predivide_factor`
            to `process_set`.
        process_set: The participating ranks; None for all. Other ranks take local steps.
        strategy: "allreduce", "local_sgd" or "gossip".
        options: The strategy's options, as in the [sync] section. `sparse_as_dense=True` makes
            sparse gradients dense. Horovod's options for grouping and predividing are ignored.

    Raises:
        ConfigError: On all ranks, if the strategy or an option is unknown or unsupported, or if
            parameters have the same name. It is also a `ValueError`.

    Example:
        >>> import torch
        >>> from mpidl.torch import DistributedOptimizer
        >>> weight = torch.nn.Parameter(torch.ones(2))
        >>> optimizer = DistributedOptimizer(torch.optim.SGD([weight], lr=0.25))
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
    options |= zip((*_HOROVOD_OPTIONS, "process_set"), horovod_options, strict=False)
    process_set = options.pop("process_set", process_set)
    group = group_of(process_set)
    compression = settings_of(compression)
    mixin: type = _Distributed
    if group is not None and not group.included():
        mixin = _Local
    elif op == Adasum:
        mixin, optimizer._process_set = _Adasum, process_set
        named = {str(index): tensor for index, tensor in enumerate(optimized_tensors(optimizer))}
        with original_weights.saving(named.values()):
            copy_parameters(named, 0, group)
    else:
        exchange = StepExchange(
            _settings(strategy, compression, options),
            process_set,
            names=_unique_names(optimizer, named_parameters),
            average=op == Average,
        )
        exchange.passes = backward_passes_per_step
        exchange.sparse_as_dense = options.get("sparse_as_dense", False)
        exchange.is_compressed = compression != "none"
        _attach(optimizer, exchange)
    return _mix_in(optimizer, mixin)


def _unique_names(optimizer: Any, named: Iterable[tuple[str, Any]] | None) -> dict[int, str]:
    """Return {id(parameter): name}; raise if two trainable parameters have the same name."""
    names = {id(tensor): name for name, tensor in named or ()}
    trained = {id(tensor) for tensor in optimized_tensors(optimizer) if tensor.requires_grad}
    counts = Counter(name for key, name in names.items() if key in trained)
    if repeated := [name for name, count in counts.items() if count > 1]:
        raise ConfigError(
            f"the names in named_parameters must be unique, but {repeated[0]!r} is repeated",
            where="DistributedOptimizer",
            remedy="give each module a prefix: module.named_parameters(prefix='encoder')",
        )
    return names


def _settings(strategy: str, compression: Any, options: dict[str, Any]) -> SyncConfig:
    options = {name: value for name, value in options.items() if name not in _HOROVOD_OPTIONS}
    if compression != "none":
        options["compression"] = compression
    return DistributedStrategy(strategy, options).settings()


def _attach(optimizer: Any, exchange: StepExchange) -> None:
    exchange.add_optimizer(optimizer)
    with original_weights.saving(optimized_tensors(optimizer) if exchange.context.rank else ()):
        exchange.start()
    exchange.allow_join()
    optimizer._exchange = exchange
    optimizer._skips = optimizer._is_synchronized = False


def _mix_in(optimizer: Any, mixin: type) -> Any:
    for name in _INSTANCE_METHODS:
        vars(optimizer).pop(name, None)
    if not isinstance(optimizer, mixin):
        base = type(optimizer)
        optimizer.__class__ = type(base.__name__, (mixin, base), {})
    return optimizer
