"""Applies the strategy of `fleet.init` to a Paddle script, and rejects unsupported flags."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from mpidl.assembly.build import build_strategy
from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.config import SyncConfig
from mpidl.distributed import groups
from mpidl.errors import ConfigError
from mpidl.fleet.stopping import stops
from mpidl.nn import FlatParameters
from mpidl.sync import AllReduce, RunInfo

_PORT = "port the model to mpidl's layers, and use "
_PARALLEL = _PORT + "ParallelConfig"
# Attributes of Paddle's DistributedStrategy that do not change the result
TUNING_FLAGS = {
    "build_strategy",
    "conv_workspace_size_limit",
    "cudnn_batchnorm_spatial_persistent",
    "cudnn_exhaustive_search",
    "find_unused_parameters",
    "fuse_all_reduce_ops",
    "fuse_grad_merge",
    "fuse_grad_size_in_MB",
    "fuse_grad_size_in_num",
    "hierarchical_allreduce_inter_nranks",
    "last_comm_group_size_MB",
    "nccl_comm_num",
    "sync_nccl_allreduce",
    "use_hierarchical_allreduce",
    "without_graph_optimization",
}

ALTERNATIVES = {
    "a_sync": _PORT + 'fleet.init("parameter_server")',
    "adaptive_localsgd": _PORT + 'fleet.init("local_sgd")',
    "amp": "use paddle.amp.auto_cast and paddle.amp.GradScaler",
    "dgc": 'use fleet.init(compression="topk")',
    "fp16_allreduce": 'use fleet.init(compression="fp16")',
    "gradient_merge": "accumulate gradients under model.no_sync()",
    "gradient_scale_configs": "scale the loss; gradients are always averaged",
    "hybrid_configs": f"set dp_degree to the rank count and other degrees to 1; or {_PARALLEL}",
    "lamb": "use paddle.optimizer.Lamb",
    "lars": _PORT + "optim.LARS",
    "localsgd": _PORT + 'fleet.init("local_sgd")',
    "pipeline": _PARALLEL,
    "recompute": "call paddle.distributed.fleet.utils.recompute in the model",
    "sharding": _PORT + 'fleet.init("zero")',
    "sync_batch_norm": "use BatchNorm, which has statistics per rank, or GroupNorm",
    "tensor_parallel": _PARALLEL,
}
_SERVER_MODE = (
    "fleet.init(is_collective=True) for a Paddle model, since Paddle's parameter server mode is "
    f'not supported; or {_PORT}fleet.init("parameter_server"), whose servers need no further call '
    "(docs/reference/paddle.md)"
)
# Names of `paddle.distributed.fleet` that mpidl lacks, with what to use instead
REPLACEMENTS = {
    **dict.fromkeys(("init_server", "run_server", "init_worker", "stop_worker"), _SERVER_MODE),
    **dict.fromkeys(("server_num", "server_index", "server_endpoints"), _SERVER_MODE),
    **dict.fromkeys(("PaddleCloudRoleMaker", "UserDefinedRoleMaker", "Role"), _SERVER_MODE),
    "load_model": "paddle.load, or mpidl.load_model for a model of mpidl's layers",
    "local_rank": "mpidl.distributed.local_rank()",
    "nranks": "fleet.worker_num()",
    "rank": "fleet.worker_index()",
    "save_inference_model": "paddle.jit.save on the first worker",
    "save_persistables": "paddle.save(model.state_dict(), path) on the first worker",
    "util": "the collectives of mpidl.distributed",
    "worker_endpoints": "fleet.worker_num(): MPI connects the ranks",
    "world_size": "fleet.worker_num()",
}


def connect_paddle(context: Context, settings: SyncConfig, flags: Mapping[str, Any]) -> None:
    """Make Paddle and `mpidl.distributed` use the ranks of `fleet.init`. Collective."""
    from mpidl.distributed.paddle.parallel import attach_paddle, require_dynamic_graph

    with context.fail_together("connecting Paddle to the ranks"):
        require_dynamic_graph()
        check_paddle_flags(flags, context.size)
        attach_paddle(context, partial(_build_all_reduce, settings))
    if context.size == mpi.load().COMM_WORLD.Get_size():  # otherwise the program defines the world
        groups.init_world(context)
    stops.poll = stops.poll or (lambda requested: any(context.allgather_object(requested, bool)))


def check_paddle_flags(flags: Mapping[str, Any], ranks: int) -> None:
    """Reject the attributes of a `DistributedStrategy` that ask for more than data parallelism."""
    for name, value in flags.items():
        if not _is_harmless(name, value, ranks):
            raise ConfigError(
                f"DistributedStrategy.{name} = {value!r} is not supported on {ranks} rank(s)",
                option=name,
                remedy=ALTERNATIVES.get(name, "remove it, to train with plain data parallelism"),
            )


def _is_harmless(name: str, value: Any, ranks: int) -> bool:
    if not value or name in TUNING_FLAGS:
        return True
    if name == "hybrid_configs" and isinstance(value, Mapping):
        degrees = {key: degree for key, degree in value.items() if key.endswith("_degree")}
        return degrees.pop("dp_degree", -1) in (-1, ranks) and {*degrees.values()} <= {1}
    if name == "gradient_scale_configs":
        return bool(value == {"scale_strategy": "avg"})
    # The options of a feature have no effect without its flag.
    return name not in ALTERNATIVES and name.removesuffix("_configs") in ALTERNATIVES


def require_all_reduce(settings: SyncConfig) -> None:
    if settings.chosen is not AllReduce:
        raise ConfigError(
            f"a Paddle model needs the strategy 'allreduce', got {settings.strategy!r}",
            where="fleet.init",
            remedy="use the default strategy, or port the model to mpidl's layers",
            agreed=True,
        )


def _build_all_reduce(
    settings: SyncConfig, parameters: FlatParameters, context: Context, run: RunInfo
) -> AllReduce:
    require_all_reduce(settings)
    with context.fail_together("setting up the strategy"):
        AllReduce.check(settings.options, run)
    strategy = build_strategy(settings, parameters, context, run)
    assert isinstance(strategy, AllReduce)
    return strategy
