"""Paddle's `DataParallel` and `DistributedBatchSampler` on the ranks of an MPI job."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterable, Iterator, Sized
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import paddle
from paddle import Tensor
from paddle.amp import GradScaler
from paddle.nn import Layer

from mpidl.base.patches.paddle import (
    DATA_PARALLEL,
    INIT_PARALLEL_ENV,
    persistent_tensors,
    reset_cached_rank,
)
from mpidl.comm import context as ranks
from mpidl.comm.context import Context
from mpidl.distributed.groups import ProcessGroup
from mpidl.distributed.objects import broadcast_parameters
from mpidl.distributed.paddle.backward import paddle_backward
from mpidl.distributed.paddle.gradients import (
    MakeStrategy,
    PaddleBuckets,
    PaddleReplica,
    ReplicaWatch,
    replicated_arrays,
)
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.sync import AllReduce, RunInfo

_INIT_FIRST = "call fleet.init or init_parallel_env earlier, directly after the imports"


@dataclass
class PaddleRanks:
    """The ranks that train, and the constructor of their strategy.

    Attributes:
        fused: The buffer of the latest call of `fused_allreduce_gradients`.
    """

    context: Context
    make_strategy: MakeStrategy
    fused: PaddleBuckets | None = None
    fused_watch: ReplicaWatch = field(default_factory=ReplicaWatch)

    @cached_property
    def group(self) -> ProcessGroup:
        """The process group of these ranks. The first access is collective."""
        return ProcessGroup(self.context.comm, range(self.context.size), "Paddle", threads=False)


_attached: PaddleRanks | None = None  # process-wide, like Paddle's own environment


def attach_paddle(context: Context, make_strategy: MakeStrategy | None = None) -> None:
    """Give Paddle the rank and the rank count, and replace its `DataParallel`.

    Args:
        make_strategy: If None, the choice of an earlier call, or the default all-reduce.
    """
    global _attached
    if _attached is None:
        if context.size > 1:
            _reject_earlier_objects()
            if reset_cached_rank():
                raise ConfigError(
                    "paddle.distributed was asked for the rank before it knew the ranks, and has "
                    "returned rank 0 of 1 on all of them",
                    remedy=_INIT_FIRST,
                )
        DATA_PARALLEL.replace_permanently(DataParallel)
        INIT_PARALLEL_ENV.replace_permanently(lambda: None)
    elif make_strategy is None:
        return
    _attached = PaddleRanks(context, make_strategy or _default_strategy)
    os.environ["PADDLE_TRAINER_ID"] = str(context.rank)
    os.environ["PADDLE_TRAINERS_NUM"] = str(context.size)
    reset_cached_rank()


def _default_strategy(parameters: FlatParameters, context: Context, run: RunInfo) -> AllReduce:
    return AllReduce(parameters, context, run=run)


def _reject_earlier_objects() -> None:
    """Reject objects that Paddle has set up for one process, because it did not know the ranks."""
    samplers = paddle.io.DistributedBatchSampler
    wrappers = (paddle.DataParallel, paddle.Model)
    gc.collect()
    for value in gc.get_objects():
        kind = type(value)  # `isinstance` would evaluate the `__class__` of lazy proxies
        if issubclass(kind, samplers) and getattr(value, "nranks", 0) == 1:
            effect = "give all ranks the same samples"
        elif issubclass(kind, wrappers):
            effect = "not average the gradients"
        else:
            continue
        raise ConfigError(
            f"a {kind.__name__} was created before Paddle knew the ranks, and would {effect}",
            remedy=_INIT_FIRST,
        )


def _attached_ranks() -> PaddleRanks:
    if _attached is None:
        raise ConfigError("Paddle is not connected to the ranks", remedy=_INIT_FIRST)
    return _attached


def require_dynamic_graph() -> None:
    if not paddle.in_dynamic_mode():
        raise ConfigError(
            "Paddle's static graph mode is not supported",
            remedy="remove paddle.enable_static(), and train a paddle.nn.Layer with backward() and "
            "step(); paddle.jit.to_static can compile that layer",
        )


class DataParallel(Layer):  # type: ignore[misc]
    """Wraps a layer so that `backward` averages its gradients over the ranks. Collective.

    All ranks start from rank 0's parameters and buffers. The arguments are those of
    `paddle.DataParallel`. `group` must be None, and the other options have no effect: `fleet.init`
    sets the bucket size, and unused parameters are always allowed.
    """

    def __init__(
        self,
        layers: Layer,
        strategy: object = None,
        comm_buffer_size: float = 25,
        last_comm_buffer_size: float = 1,
        find_unused_parameters: bool = False,
        group: object = None,
    ) -> None:
        super().__init__()
        attached = _attached_ranks()
        with attached.context.fail_together("distributing the model"):
            _check_layer(layers, group)
        self._layers = layers  # Paddle's name, which scripts use to unwrap the model
        self._syncs = True
        self._replica = None
        if attached.context.size > 1:
            _broadcast_state(layers, attached.group)
            self._replica = PaddleReplica(layers, attached.context, attached.make_strategy)
            paddle_backward.add_replica(layers, self._replica)

    def forward(self, *inputs: Any, **keywords: Any) -> Any:
        outputs = self._layers(*inputs, **keywords)
        if self._replica is not None and paddle.in_dynamic_mode() and paddle.is_grad_enabled():
            self._replica.after_forward(outputs, syncs=self._syncs)
        return outputs

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate the gradients of the forward passes in a `with` block without averaging."""
        previous = self._syncs
        self._syncs = False
        try:
            yield
        finally:
            self._syncs = previous

    def scale_loss(self, loss: Tensor) -> Tensor:
        """Return the loss unchanged, as Paddle does since 2.0."""
        return loss

    def apply_collective_grads(self) -> None:
        """Do nothing, as in Paddle since 2.0: `backward` has averaged the gradients."""

    def state_dict(self, *args: Any, **keywords: Any) -> Any:
        """Return the state of the wrapped layer, without a prefix in its keys."""
        return self._layers.state_dict(*args, **keywords)

    def set_state_dict(self, *args: Any, **keywords: Any) -> Any:
        """Load the state of the wrapped layer."""
        return self._layers.set_state_dict(*args, **keywords)

    set_dict = set_state_dict
    load_dict = set_state_dict


def _check_layer(layer: Layer, group: object) -> None:
    require_dynamic_graph()
    if not isinstance(layer, Layer):
        raise ConfigError(
            f"expected a paddle.nn.Layer, got {type(layer).__name__}",
            remedy="pass the network; a paddle.Model distributes its network itself",
        )
    _reject_group(group)
    for name, sublayer in layer.named_sublayers(include_self=True):
        if isinstance(sublayer, paddle.nn.SyncBatchNorm):
            raise ConfigError(
                "SyncBatchNorm is not supported, because it needs Paddle's own communicator",
                where=name,
                remedy="use BatchNorm, which has statistics per rank, or GroupNorm",
            )


def _reject_group(group: object) -> None:
    if group is not None:
        raise ConfigError(
            "Paddle's communication groups are not supported",
            remedy="pass None, and select the ranks with fleet.init(comm=...)",
        )


def _broadcast_state(layer: Layer, group: ProcessGroup) -> None:
    state = persistent_tensors(layer)
    known = set(map(id, state.values()))
    for name, value in layer.state_dict().items():  # which may add tensors, as well as omit some
        if isinstance(value, Tensor) and id(value) not in known:
            state.setdefault(name, value)
    arrays = replicated_arrays(state.items())
    broadcast_parameters(arrays, group=group)
    for name, array in arrays.items():
        state[name].set_value(array)


def fused_allreduce_gradients(parameter_list: Iterable[Tensor], hcg: None = None) -> None:
    """Average the gradients of these parameters now, as after `no_sync`. Collective."""
    _reject_group(hcg)
    attached = _attached_ranks()
    tensors = [tensor for tensor in parameter_list if not tensor.stop_gradient]
    if attached.context.size == 1 or not tensors:
        return
    buckets = attached.fused
    if buckets is None or [*map(id, buckets.named.values())] != [*map(id, tensors)]:
        if buckets is not None:
            buckets.close()
        named = {f"parameter {index}": tensor for index, tensor in enumerate(tensors)}
        buckets = attached.fused = PaddleBuckets(named, attached.context, attached.make_strategy)
    buckets.average_main()
    if attached.fused_watch.count_exchange():
        attached.fused_watch.compare(buckets.named.items(), buckets.group)


def distributed_scaler(scaler: GradScaler) -> GradScaler:
    """Return the scaler unchanged, as Paddle does: all ranks see the same averaged gradients."""
    return scaler


class DistributedBatchSampler(paddle.io.DistributedBatchSampler):  # type: ignore[misc]
    """Paddle's sampler of this name, which knows the ranks even before `fleet.init`."""

    def __init__(
        self,
        dataset: Sized,
        batch_size: int,
        num_replicas: int | None = None,
        rank: int | None = None,
        shuffle: bool = False,
        drop_last: bool = False,
    ) -> None:
        context = _attached.context if _attached else ranks.init()
        num_replicas = context.size if num_replicas is None else num_replicas
        rank = context.rank if rank is None else rank
        super().__init__(dataset, batch_size, num_replicas, rank, shuffle, drop_last)
