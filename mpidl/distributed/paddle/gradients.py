"""Averages the gradients of Paddle parameters in the buckets of the `allreduce` strategy."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any
from weakref import WeakMethod, proxy

import numpy as np
import paddle
from paddle import Tensor

from mpidl.backend import create_ops
from mpidl.base.patches.paddle import call_after_accumulation
from mpidl.collectives import Group
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, ParameterSpec
from mpidl.sync import AllReduce, RunInfo, StepScalars
from mpidl.sync.consistency import is_check_due, require_identical

MakeStrategy = Callable[[FlatParameters, Context, RunInfo], AllReduce]


class PaddleBuckets:
    """A flat host buffer for the gradients of a fixed set of parameters. Collective.

    Its spare elements count the ranks that must send again, and for each parameter the ranks that
    have a gradient.
    """

    def __init__(self, named: Mapping[str, Tensor], context: Context, make: MakeStrategy) -> None:
        self.named = dict(named)
        self._ranks = context.size
        is_wide = any(tensor.dtype == paddle.float64 for tensor in named.values())
        self._dtype = "float64" if is_wide else "float32"
        specs = [ParameterSpec(name, tuple(tensor.shape)) for name, tensor in named.items()]
        spare = StepScalars.NUMBER + 1 + len(specs)
        self._flat = FlatParameters(specs, create_ops("numpy", threads=1), self._dtype, spare=spare)
        self._strategy = make(self._flat, context, RunInfo(ranks=context.size, concurrent=True))
        self.group = self._strategy.group
        self.group.checks_overflow = False  # GradScaler relies on infinite sums
        self._overlaps = self._strategy.overlap == "thread"
        # After the strategy, which may have moved the buffer into shared memory
        slots = self._flat.slots
        self._views = {name: np.asarray(slots[name].view(self._flat.gradients)) for name in named}
        self._sent: set[str] = set()
        self._is_outdated = False  # a gradient has changed after it was sent

    def close(self) -> None:
        """Free the strategy's thread and communicators. Collective."""
        if self._strategy.exchange.thread is not None:
            self._strategy.exchange.thread.close()
        self.group.free()

    def send_early(self, name: str) -> None:
        """Start to send a gradient during the backward pass, if communication can overlap it."""
        if name in self._sent:  # several recomputed blocks share this parameter
            self._is_outdated = True
            self._overlaps = False
        elif self._overlaps:
            self._store(name)
            self._sent.add(name)
            slot = self._flat.slots[name]
            self._strategy.on_gradients_ready(slot.start, slot.stop)

    def average(self) -> None:
        """Replace each gradient with its mean. It stays None if no rank has one. Collective."""
        is_outdated, *counts = self._all_reduce()
        if is_outdated:
            self._all_reduce()
        for (name, tensor), count in zip(self.named.items(), counts, strict=True):
            if count:
                dtype = tensor.dtype if tensor.grad is None else tensor.grad.dtype
                tensor.grad = paddle.to_tensor(self._views[name], place=tensor.place).astype(dtype)

    def average_main(self) -> None:
        """Call `average`, but use `main_grad` for the parameters that have it. Collective."""
        parameters = self.named
        self.named = parameters | {
            name: MainGradient(tensor)
            for name, tensor in parameters.items()
            if hasattr(tensor, "main_grad")
            and (tensor.main_grad is not None or tensor.grad is None)
        }
        try:
            self.average()
        finally:
            self.named = parameters

    def _all_reduce(self) -> list[float]:
        for name in self.named:
            if name not in self._sent:
                self._store(name)
        flags = self._flat.spare[StepScalars.NUMBER :]
        flags[0] = self._is_outdated
        flags[1:] = [tensor.grad is not None for tensor in self.named.values()]
        self._sent.clear()
        self._is_outdated = False
        self._strategy.step(StepScalars(count=1), lambda: None)
        return list(np.asarray(flags).tolist())

    def _store(self, name: str) -> None:
        gradient = self.named[name].grad
        if gradient is None:
            self._views[name][...] = 0
            return
        if not (gradient.is_dense() and gradient.is_floating_point()):
            raise ConfigError(
                "the gradient of a Paddle parameter must be dense and real",
                where=name,
                remedy="set sparse=False in Embedding; store a complex parameter as two real ones",
            )
        values = gradient.astype(self._dtype).numpy()
        np.divide(values, self._ranks, out=self._views[name])


class MainGradient:
    """A parameter whose `grad` is its `main_grad`, the float32 gradient of mixed precision."""

    def __init__(self, parameter: Tensor) -> None:
        self._parameter = parameter
        self.place = parameter.place
        self.dtype = paddle.float32

    @property
    def grad(self) -> Tensor | None:
        return self._parameter.main_grad

    @grad.setter
    def grad(self, mean: Tensor) -> None:
        if self._parameter.main_grad is None:
            self._parameter.main_grad = mean
        else:
            paddle.assign(mean, self._parameter.main_grad)


class ReplicaWatch:
    """Compares the parameters of the ranks after a few exchanges."""

    def __init__(self) -> None:
        self._exchanges = 0

    def count_exchange(self) -> bool:
        """Count an exchange, and return whether to call `compare` now."""
        self._exchanges += 1
        return is_check_due(self._exchanges)

    def compare(self, named: Iterable[tuple[str, Tensor]], group: Group) -> None:
        """Raise NumericsError on all ranks if a parameter differs between them. Collective."""
        require_identical(
            group,
            replicated_arrays(named),
            when=f"in gradient exchange {self._exchanges}",
            cause="the ranks train different networks",
            remedy="pass each trained layer to fleet.distributed_model, load weights before that "
            "or on all ranks, and use equal optimizers; if the difference is intended, set the "
            "parameter's no_sync = True",
        )


def replicated_arrays(named: Iterable[tuple[str, Tensor]]) -> dict[str, Any]:
    """Return host copies of the tensors that should be identical on all ranks."""
    return {name: tensor.numpy() for name, tensor in named if not getattr(tensor, "no_sync", False)}


class PaddleReplica:
    """Decides which backward passes average the gradients of a layer.

    Attributes:
        named: The parameters that have been trainable so far.
        is_due: Whether the gradients are averaged at the end of the current backward pass.
    """

    def __init__(self, layer: paddle.nn.Layer, context: Context, make: MakeStrategy) -> None:
        self._layer = proxy(layer)
        self.named: dict[str, Tensor] = {}
        self.is_due = False
        self._context = context
        self._make = make
        self._watch = ReplicaWatch()
        self._buckets: PaddleBuckets | None = None
        self._has_new_parameters = False
        self._syncs = True  # the latest forward pass was outside `no_sync`
        self._find_parameters()

    def _find_parameters(self) -> None:
        for name, tensor in self._layer.named_parameters():
            is_local = tensor.stop_gradient or getattr(tensor, "no_sync", False)
            if not is_local and self.named.get(name) is not tensor:
                self.named[name] = tensor
                self._has_new_parameters = True
                # The garbage collector cannot break a cycle through Paddle's hooks.
                hook = partial(_call_if_alive, WeakMethod(self._on_gradient), name)
                call_after_accumulation(tensor, hook)

    def after_forward(self, outputs: Any, *, syncs: bool) -> None:
        """Follow the backward pass of `outputs`, which may reach no parameter on this rank."""
        self._syncs = syncs
        self._find_parameters()
        for output in paddle.utils.flatten(outputs) if syncs else ():
            if isinstance(output, Tensor) and not (output.stop_gradient or output.is_leaf):
                output.register_hook(self._on_output)

    def _on_output(self, gradient: Tensor) -> None:
        self.is_due = True

    def _on_gradient(self, name: str) -> None:
        self.is_due |= self._syncs
        if self.is_due and self._buckets is not None and not self._has_new_parameters:
            self._buckets.send_early(name)

    def average(self) -> None:
        """Average the gradients over the ranks. Collective."""
        if self._has_new_parameters:
            self._has_new_parameters = False
            self._check_parameters()
            self.close()
            self._buckets = PaddleBuckets(self.named, self._context, self._make)
        if self._buckets is not None:
            self._buckets.average()
            if self._watch.count_exchange():
                # Batch norm's statistics are untrainable parameters, which differ between ranks.
                self._watch.compare(self.named.items(), self._buckets.group)

    def close(self) -> None:
        """Free the buffer. Collective."""
        if self._buckets is not None:
            self._buckets.close()
            self._buckets = None

    def _check_parameters(self) -> None:
        names = self._context.bcast_object(list(self.named), list[str])
        with self._context.fail_together("comparing the trainable parameters"):
            if names != list(self.named):
                raise ConfigError(
                    "the trainable parameters must be the same as on rank 0",
                    where=min(self.named.keys() ^ set(names), default="their order"),
                    remedy="set stop_gradient and trainable identically on all ranks",
                )


def _call_if_alive(reference: WeakMethod[Callable[[str], None]], name: str) -> None:
    if (method := reference()) is not None:
        method(name)
