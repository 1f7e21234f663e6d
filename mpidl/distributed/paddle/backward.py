"""Averages gradients before `backward` returns, so that clipping and loss scaling see the mean."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from paddle import Tensor
from paddle.nn import Layer
from paddle.optimizer import Optimizer

from mpidl.base.patches.paddle import RUN_BACKWARD, optimized_parameters
from mpidl.collectives import get_group
from mpidl.comm.context import Context
from mpidl.distributed.paddle.gradients import PaddleReplica, ReplicaWatch


class PaddleBackward:
    """Wraps Paddle's backward pass.

    Paddle's own final hook is not used: it would run after the first of the nested backward passes
    that `recompute` starts.
    """

    def __init__(self) -> None:
        # A replica lives as long as its layer. The ranks may collect a wrapper at different times.
        self._replicas: WeakKeyDictionary[Layer, PaddleReplica] = WeakKeyDictionary()
        self._watched: list[tuple[list[Tensor], ReplicaWatch, Context]] = []  # by optimizer
        self._is_running = False
        self._original = RUN_BACKWARD.current()

    def add_replica(self, layer: Layer, replica: PaddleReplica) -> None:
        """Average a layer's gradients from now on. Collective."""
        self._install()
        if layer in self._replicas:
            self._replicas[layer].close()
        self._replicas[layer] = replica

    def add_optimizer(self, optimizer: Optimizer, context: Context) -> None:
        """Compare those of its parameters between the ranks that belong to no distributed layer."""
        self._install()
        self._watched.append((list(optimized_parameters(optimizer)), ReplicaWatch(), context))

    def _install(self) -> None:
        if not RUN_BACKWARD.is_applied:
            RUN_BACKWARD.replace_permanently(self._run)

    def _run(self, *args: Any, **kwargs: Any) -> None:
        if self._is_running:
            self._original(*args, **kwargs)
            return
        replicas = list(self._replicas.values())
        for replica in replicas:
            replica.is_due = False  # `paddle.grad` also calls the hooks
        self._is_running = True
        try:
            self._original(*args, **kwargs)
        finally:
            self._is_running = False
        for replica in replicas:
            if replica.is_due:
                replica.average()
        self._compare_other_parameters()

    def _compare_other_parameters(self) -> None:
        """Raise if trained parameters diverge because nothing averages their gradients."""
        watched, self._watched = self._watched, []
        for parameters, watch, context in watched:
            if named := self._find_outside(parameters):
                if watch.count_exchange():
                    watch.compare(named, get_group(context))
                self._watched.append((parameters, watch, context))

    def _find_outside(self, parameters: list[Tensor]) -> list[tuple[str, Tensor]]:
        """Return the trainable parameters of no distributed layer, named by their position."""
        wrapped = {id(tensor) for layer in self._replicas for tensor in layer.parameters()}
        return [
            (f"parameter {index} of an optimizer", tensor)
            for index, tensor in enumerate(parameters)
            if id(tensor) not in wrapped and not tensor.stop_gradient
        ]


paddle_backward = PaddleBackward()  # one per process, like the function that it wraps
