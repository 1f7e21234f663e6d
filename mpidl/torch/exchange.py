"""Gradients of PyTorch parameters in one buffer, which a strategy of mpidl exchanges.

Autograd says when the gradient of a parameter is whole. It is copied into the buffer, divided by
the number of ranks, and stays there as `parameter.grad`. What is final at the end of the buffer may
leave while the backward pass goes on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch

from mpidl.assembly.build import build_strategy
from mpidl.backend import create_ops
from mpidl.comm.context import Context
from mpidl.config import SyncConfig
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, ParameterSpec
from mpidl.sync import RunInfo, StepScalars, SynchronousStrategy

OWNER = "_mpidl_exchange"  # of a parameter: who exchanges its gradients
WIDE = (torch.float64, torch.complex128)
Named = Sequence[tuple[str, Any]]


class GradientExchange:
    """What a strategy does for the parameters of a PyTorch optimizer or module.

    Args:
        named: The trainable parameters with their names, in the order of the layers.
        passes: Backward passes before a step.
        average: Whether gradients are averaged over the ranks, not added up.
        begun: Called at the first gradient behind a step, or without any before the exchange.
        ended: Called behind a step with the number of ranks that had gradients, and whether this
            one had joined.

    Attributes:
        passes: Backward passes before each step; may be changed between steps.
        is_on: Whether backward passes send their gradients.

    Raises:
        ConfigError: The strategy cannot work with PyTorch's optimizers.
    """

    def __init__(
        self,
        named: Named,
        settings: SyncConfig,
        context: Context,
        *,
        passes: int = 1,
        average: bool = True,
        begun: Callable[[], None] = lambda: None,
        ended: Callable[[float, bool], None] = lambda ranks, joined: None,
    ) -> None:
        self._tensors = [tensor for _, tensor in named]
        orders = [_order(tensor) for tensor in self._tensors]
        device = self._tensors[0].device
        ops = create_ops("numpy" if device.type == "cpu" else "cupy", device.index or 0)
        specs = [
            ParameterSpec(name, (*(tensor.shape[axis] for axis in order), *_parts(tensor)))
            for (name, tensor), order in zip(named, orders, strict=True)
        ]
        wide = any(tensor.dtype in WIDE for tensor in self._tensors)
        self.parameters = FlatParameters(specs, ops, "float64" if wide else "float32")
        self.parameters.untouched = False
        self._slots = list(self.parameters.slots.values())
        run = RunInfo(ranks=context.size, host_memory=device.type == "cpu")
        with context.fail_together("setting up the strategy"):
            _check(settings)
            settings.chosen.check(settings.options, run)
        made = build_strategy(settings, self.parameters, context, run)
        assert isinstance(made, SynchronousStrategy), "checked above"
        self.strategy = made
        self._averages = average and not made.averages_locally
        self._factor = 1 / context.size if self._averages else 1.0
        self._gradients = self._views(self.parameters.gradients, orders)
        if made.averages_locally:
            self._share_values(orders)
        self.passes = passes
        self.is_on = True
        self._begun, self._ended = begun, ended
        self._listen()
        self._begin()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None: `torch.save(module)` includes the attributes of its parameters."""
        return type(None), ()

    def _listen(self) -> None:
        """Hear of gradients, in place of whoever did before."""
        self._hooks = []
        for index, tensor in enumerate(self._tensors):
            if (before := getattr(tensor, OWNER, None)) is not None:
                before.close()
            setattr(tensor, OWNER, self)
            take = partial(self._take, index)
            self._hooks.append(tensor.register_post_accumulate_grad_hook(take))

    def close(self) -> None:
        """Hear of no further gradients."""
        for hook in self._hooks:
            hook.remove()
        for tensor in self._tensors:
            delattr(tensor, OWNER)

    def _views(self, flat: Any, orders: list[list[int]]) -> list[Any]:
        """Parts of a buffer as tensors that lie in memory as the parameters do."""
        whole = torch.from_dlpack(flat)
        views = []
        for slot, order, tensor in zip(self._slots, orders, self._tensors, strict=True):
            view = whole[slot.start : slot.stop].view(slot.spec.shape)
            if tensor.is_complex():
                view = torch.view_as_complex(view)
            views.append(view.permute([order.index(axis) for axis in range(len(order))]))
        return views

    def _share_values(self, orders: list[list[int]]) -> None:
        """The strategy averages parameters: they lie in its buffer from now on."""
        views = self._views(self.parameters.values, orders)
        for tensor, view in zip(self._tensors, views, strict=True):
            if tensor.dtype != view.dtype:
                raise ConfigError(
                    f"the strategy averages parameters of {view.dtype}, not of {tensor.dtype}",
                    where="mpidl.torch",
                    remedy='use strategy="allreduce", or parameters of one dtype',
                )
            view.copy_(tensor.detach())
            tensor.data = view
        self.strategy.start()

    # --- a step ---
    def _begin(self) -> None:
        self._left = [self.passes] * len(self._tensors)
        self._next = len(self._tensors) - 1
        self.began = False

    def _take(self, index: int, _: Any) -> None:
        """Autograd has the gradient of a parameter, of this pass and those before."""
        if not self.is_on:
            return
        if self._left[index] <= 0:
            raise ConfigError(
                f"more than {self.passes} backward pass(es) before a step",
                where="mpidl.torch",
                remedy="set backward_passes_per_step, or call zero_grad and step after each",
            )
        if not self.began:
            self.began = True
            self._begun()
        self._left[index] -= 1
        if self._left[index] == 0:
            self._store(index)
            if index == self._next:
                self._report()

    def _store(self, index: int) -> None:
        """The share of this rank in a gradient is final."""
        tensor, view = self._tensors[index], self._gradients[index]
        own = tensor.grad
        if own is None:  # not used here; it may be on another rank
            view.zero_()
        elif own.is_sparse:
            view.copy_(own.to_dense()).mul_(self._factor)
        elif own.dtype == view.dtype:
            torch.mul(own.detach(), self._factor, out=view)
        else:
            view.copy_(own.detach()).mul_(self._factor)
        if tensor.dtype == view.dtype:
            tensor.grad = view

    def _report(self) -> None:
        """Tell the strategy what is final at the end of the buffer."""
        last = self._next
        while self._next >= 0 and self._left[self._next] == 0:
            self._next -= 1
        if self._next < last:
            self.strategy.on_gradients_ready(
                self._slots[self._next + 1].start, self._slots[last].stop
            )

    def finish(self, update: Callable[[], None] = lambda: None, *, joined: bool = False) -> None:
        """Exchange what is left, and let the strategy take the step. Collective.

        Args:
            update: Takes the step of the optimizer.
            joined: This rank has no more data: the mean is taken over the others.
        """
        if not self.began and not joined:
            self._begun()
        for index in range(len(self._tensors) - 1, -1, -1):
            if self._left[index] > 0:  # not used, or in fewer passes than planned
                self._left[index] = 0
                if joined:
                    self._tensors[index].grad = None
                self._store(index)
        self._report()

        def take() -> None:
            if self._averages:
                self._weigh(StepScalars.read(self.parameters).count)
            self._give_back()
            update()

        sums = self.strategy.step(StepScalars(count=0.0 if joined else 1.0), take)
        self._begin()
        self._ended(sums.count, joined)

    def _weigh(self, active: float) -> None:
        """Gradients become the mean over the ranks that had some."""
        if 0 < active < self.strategy.context.size:
            self.parameters.gradients *= self.strategy.context.size / active

    def _give_back(self) -> None:
        """Parameters of another precision than the buffer have gradients of their own."""
        for tensor, view in zip(self._tensors, self._gradients, strict=True):
            if tensor.dtype != view.dtype:
                tensor.grad = view.to(tensor.dtype)


def _parts(tensor: Any) -> tuple[int, ...]:
    """The last axis of a complex tensor in the buffer: real and imaginary parts."""
    return (2,) if tensor.is_complex() else ()


def _order(tensor: Any) -> list[int]:
    """The axes of a tensor as they lie in memory, the slowest first."""
    axes = sorted(range(tensor.dim()), key=lambda axis: -tensor.stride(axis))
    return axes if tensor.permute(axes).is_contiguous() else list(range(tensor.dim()))


def _check(settings: SyncConfig) -> None:
    """Refuse strategies that move parameters away from the optimizer."""
    if settings.strategy in ("allreduce", "local_sgd", "gossip"):
        return
    raise ConfigError(
        f"{settings.strategy} needs the optimizers of mpidl, which know its parts of a model",
        where="mpidl.torch",
        remedy="train the module with mpidl train (docs/how-to/pytorch.md), or use allreduce, "
        "local_sgd or gossip",
    )


def trainable(parameters: Iterable[Any], named: Iterable[tuple[str, Any]] | None) -> Named:
    """Parameters that have gradients, each once, with names."""
    names = {id(tensor): name for name, tensor in named or ()}
    found = {id(tensor): tensor for tensor in parameters if tensor.requires_grad}
    if not found:
        raise ConfigError(
            "no parameter is to be trained",
            where="mpidl.torch",
            remedy="set requires_grad of some of them before",
        )
    return [
        (names.get(key, f"parameter{index}"), tensor)
        for index, (key, tensor) in enumerate(found.items())
    ]


class TensorCompressor:
    """Sends numbers as they are.

    Attributes:
        name: The compressor in `sync.compression`, which optimizers use.
        dtype: What single tensors are sent as; None: as they are.
    """

    name = "none"
    dtype: Any = None

    @classmethod
    def compress(cls, tensor: Any) -> tuple[Any, Any]:
        """What is sent, and what `decompress` needs."""
        if cls.dtype is None or not tensor.is_floating_point():
            return tensor, None
        return tensor.to(cls.dtype), tensor.dtype

    @classmethod
    def decompress(cls, tensor: Any, context: Any) -> Any:
        """What was sent, in its own precision."""
        return tensor if context is None else tensor.to(context)


class Half(TensorCompressor):
    """Sends 16 bits of each number."""

    name, dtype = "fp16", torch.float16


class Compression:
    """The compressors that Horovod has; an optimizer also takes those of mpidl by name."""

    none = TensorCompressor
    fp16 = Half


def settings_of(compression: Any) -> Any:
    """What `sync.compression` is to be: a name, or a table with a name and options."""
    return getattr(compression, "name", compression) or "none"
