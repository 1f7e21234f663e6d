"""Averages gradients before `backward` returns, so that clipping and loss scaling see the mean."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from paddle.nn import Layer
from paddle.optimizer import Optimizer

from mpidl.distributed.paddle.gradients import PaddleReplica
from mpidl.log import logger
from mpidl.messages import list_names
from mpidl.patches.paddle import RUN_BACKWARD, optimized_parameters


class PaddleBackward:
    """Wraps Paddle's backward pass.

    Paddle's own final hook is not used: it would run after the first of the nested backward passes
    that `recompute` starts.
    """

    def __init__(self) -> None:
        # A replica lives as long as its layer. The ranks may collect a wrapper at different times.
        self._replicas: WeakKeyDictionary[Layer, PaddleReplica] = WeakKeyDictionary()
        self._unchecked: list[Optimizer] = []
        self._is_running = False
        self._original = RUN_BACKWARD.current()

    def add_replica(self, layer: Layer, replica: PaddleReplica) -> None:
        """Average a layer's gradients from now on. Collective."""
        self._install()
        if layer in self._replicas:
            self._replicas[layer].close()
        self._replicas[layer] = replica

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Warn after the next backward pass if it trains parameters that are not synchronized."""
        self._install()
        self._unchecked.append(optimizer)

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
        while self._unchecked:
            _warn_of_local_parameters(self._unchecked.pop(), list(self._replicas))


def _warn_of_local_parameters(optimizer: Optimizer, layers: list[Layer]) -> None:
    wrapped = {id(tensor) for layer in layers for tensor in layer.parameters()}
    trained = [tensor for tensor in optimized_parameters(optimizer) if not tensor.stop_gradient]
    if names := [tensor.name for tensor in trained if id(tensor) not in wrapped]:
        logger.warning(
            f"the gradients of {list_names(names)} are not averaged over the ranks; pass their "
            "layer to fleet.distributed_model"
        )


paddle_backward = PaddleBackward()  # one per process, like the function that it wraps
