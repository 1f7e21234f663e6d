"""Distributes a user's own loop over mpidl's layers or Paddle, with Paddle Fleet's API.

    from mpidl import fleet

    fleet.init("local_sgd", steps=8)
    optimizer = fleet.distributed_optimizer(Adam(model.parameters, model.ops), model)
    for x, y in batches:
        outputs, backward = model.forward(x, train=True)
        result = loss(outputs, y, optimizer.loss_divisor(len(x)))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.01, loss=result.total, count=len(x))
    optimizer.save("runs/mine")

A process uses one strategy at a time. All participating ranks must call the same functions in the
same order. To run a complete step in one call, use `mpidl.TrainingStep`. The page
docs/reference/fleet.md also covers in situ training.

A collective Paddle script runs with this module in place of `paddle.distributed.fleet`. If Paddle
is installed, the module also has `DataParallel`, `DistributedBatchSampler`, `distributed_scaler`
and `fused_allreduce_gradients`.
"""

from typing import Any

from mpidl.distributed.paddle.spelling import explain_missing
from mpidl.errors import STOPPED
from mpidl.fleet.epochs import Epoch as Epoch
from mpidl.fleet.optimizer import DistributedOptimizer, distributed_optimizer
from mpidl.fleet.paddle_strategy import REPLACEMENTS
from mpidl.fleet.ranks import (
    DistributedStrategy,
    barrier_worker,
    create_ops,
    distributed_model,
    init,
    is_first_worker,
    is_server,
    is_worker,
    worker_index,
    worker_num,
)
from mpidl.fleet.saving import Resumed
from mpidl.fleet.stopping import should_stop

__all__ = [
    "STOPPED",
    "DistributedOptimizer",
    "DistributedStrategy",
    "Resumed",
    "barrier_worker",
    "create_ops",
    "distributed_model",
    "distributed_optimizer",
    "init",
    "is_first_worker",
    "is_server",
    "is_worker",
    "should_stop",
    "worker_index",
    "worker_num",
]

# These names import Paddle, so `from mpidl.fleet import *` omits them.
_OPTIONAL = (
    "DataParallel",
    "DistributedBatchSampler",
    "distributed_scaler",
    "fused_allreduce_gradients",
)


def __getattr__(name: str) -> Any:
    if name not in _OPTIONAL:
        raise explain_missing(__name__, name, REPLACEMENTS)
    from mpidl.distributed.paddle import parallel

    return getattr(parallel, name)
