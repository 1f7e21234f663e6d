"""Adapters for the deprecated strategy API (see `mpidl.compat`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mpidl.backend import Array, Ops
from mpidl.collectives import all_reduce
from mpidl.comm.context import Context
from mpidl.compression import CompressionChoice, Compressor
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.registry import Registry
from mpidl.sync import (
    STRATEGIES,
    AllReduce,
    AsyncGossip,
    AsynchronousStrategy,
    Gossip,
    Graph,
    LocalSGD,
    ParameterServer,
    RunInfo,
    StepScalars,
    Strategy,
    Zero,
)
from mpidl.sync.synchronous.buckets import bucket_bytes as bytes_of

MEBI = 1 << 20
Make = Callable[..., None]


class _IndexableRegistry(Registry[Any]):
    """The strategy registry, which also accepts integer indices like the old tuple of names."""

    ORIGINAL_ORDER = ("allreduce", "zero", "local_sgd", "gossip", "hogwild", "parameter_server")

    def __getitem__(self, name: str | int | slice) -> Any:
        if isinstance(name, str):
            return STRATEGIES[name]
        return tuple(dict.fromkeys([*self.ORIGINAL_ORDER, *STRATEGIES]))[name]


STRATEGY_NAMES = _IndexableRegistry(STRATEGIES.kind, STRATEGIES.setting, {})
STRATEGY_NAMES.entries = STRATEGIES.entries


def _run(parameters: FlatParameters, context: Context, **more: Any) -> RunInfo:
    on_host = parameters.ops.name == "numpy"
    return RunInfo(ranks=context.size, host_memory=on_host, **more)


# --- constructors ---
def make_all_reduce(
    new: Make,
    strategy: Any,
    parameters: FlatParameters,
    context: Context,
    *,
    exact: bool = False,
    bucket_bytes: int = 0,
    compression: Compressor | None = None,
    **options: Any,
) -> None:
    """Construct `AllReduce` from deprecated keyword options, including a compressor object."""
    # fp16 is a placeholder that the caller's compressor replaces below
    choice = CompressionChoice() if compression is None else CompressionChoice(name="fp16")
    chosen = AllReduce.Options(bucket_mib=bucket_bytes / MEBI, compression=choice, **options)
    run = _run(parameters, context, micro_batches=context.size if exact else 1)
    new(strategy, parameters, context, chosen, run)
    strategy.exchange.exact |= exact
    strategy.compressor = strategy.exchange.compressor = compression


def make_zero(
    new: Make,
    strategy: Any,
    parameters: FlatParameters,
    context: Context,
    *,
    stage: Any = 2,
    bucket_bytes: int = 0,
    micro_batches: int = 1,
) -> None:
    """Construct `Zero` from deprecated keyword options; `micro_batches` is per rank."""
    chosen = Zero.Options(stage=stage, bucket_mib=bucket_bytes / MEBI)
    run = _run(parameters, context, micro_batches=micro_batches * context.size)
    new(strategy, parameters, context, chosen, run)


def make_local_sgd(
    new: Make,
    strategy: Any,
    parameters: FlatParameters,
    context: Context,
    *,
    start: int = 0,
    **options: Any,
) -> None:
    """Construct `LocalSGD` from deprecated keyword options; `start` is in steps."""
    chosen = LocalSGD.Options(start_epoch=start, **options)
    new(strategy, parameters, context, chosen, _run(parameters, context, epoch_steps=1))


def make_gossip(
    new: Make,
    strategy: Any,
    parameters: FlatParameters,
    context: Context,
    graph: Graph,
    *,
    period: int = 1,
    push_sum: bool = False,
) -> None:
    """Construct `Gossip` from the deprecated arguments: a `Graph` and keyword options."""
    kind: Any = graph.kind
    chosen = Gossip.Options(graph=kind, edges=graph.edges, period=period, push_sum=push_sum)
    new(strategy, parameters, context, chosen, _run(parameters, context, seed=graph.seed))
    strategy.graph = graph


def make_async_gossip(
    new: Make,
    strategy: Any,
    parameters: FlatParameters,
    context: Context,
    graph: Graph,
    *,
    period: int = 1,
) -> None:
    """Construct `AsyncGossip` from the deprecated arguments: a `Graph` and a period."""
    kind: Any = graph.kind if graph.kind == "exponential" else "random"
    chosen = AsyncGossip.Options(graph=kind, period=period)
    new(strategy, parameters, context, chosen, _run(parameters, context, seed=graph.seed))
    strategy.graph = graph


def make_hogwild(
    new: Make,
    strategy: Any,
    parameters: FlatParameters,
    context: Context,
    *,
    sparse: bool = False,
    average_every: int = 16,
) -> None:
    chosen = strategy.Options(sparse=sparse, average_every=average_every)
    new(strategy, parameters, context, chosen)


def make_server(
    new: Make,
    strategy: Any,
    parameters: FlatParameters,
    context: Context,
    *,
    servers: int = 1,
    staleness: int | None = None,
    **options: Any,
) -> None:
    """Construct a parameter server from deprecated options; `staleness=None` is unbounded."""
    bound = "unbounded" if staleness is None else staleness
    chosen = strategy.Options(servers=servers, staleness=bound, **options)
    new(strategy, parameters, context, chosen)


def make_averaging(
    new: Make, strategy: Any, parameters: FlatParameters, context: Context, name: str
) -> None:
    """Construct an averaging strategy from the arguments of the deprecated `Replicas`."""
    new(strategy, parameters, context)


def make_asynchronous(
    new: Make, strategy: Any, parameters: FlatParameters, context: Context, workers: int, name: str
) -> None:
    """Construct an asynchronous strategy from the arguments of the deprecated `Independent`."""
    new(strategy, parameters, context)
    strategy.workers = workers


# --- methods ---
def note(strategy: Strategy, scalars: StepScalars) -> None:
    """Write this rank's loss, counts and flags after the gradients in the flat buffer."""
    scalars.write(strategy.parameters)


def finish(strategy: AllReduce) -> StepScalars:
    """Complete the gradient all-reduce without an update, and return the summed scalars."""
    return strategy.step(StepScalars.read(strategy.parameters), lambda: None)


def end_epoch(strategy: Strategy) -> None:
    """Do nothing; synchronous strategies no longer have this hook."""


def meet(new: Callable[..., StepScalars], strategy: Any, own: Any = None) -> StepScalars:
    """Support the deprecated call `strategy.meet()`, by passing an all-zero `StepScalars`."""
    return new(strategy, own or StepScalars())


def average_optimizers(new: Make, strategy: Any, group: Any) -> None:
    """Support the deprecated call `average_optimizers(group)`, which averages over `group`."""
    for name, array in (strategy.optimizer.state if strategy.optimizer else {}).items():
        all_reduce(array, comm=group, op="mean", name=name)


def write_scalars(
    new: Make, scalars: StepScalars, spare: Array, parameters: FlatParameters
) -> None:
    """Support the deprecated `StepScalars.write(spare, parameters)`, which writes to `spare`."""
    row = scalars.row(spare.dtype)
    spare[: row.size] = parameters.ops.to_device(row)


def read_scalars(
    new: Callable[..., StepScalars], kind: Any, spare: Array, parameters: FlatParameters
) -> StepScalars:
    """Support the deprecated `StepScalars.read(spare, parameters)`, which reads from `spare`."""
    return StepScalars(*parameters.ops.to_host(spare[: StepScalars.NUMBER]).tolist())


# --- attributes and checks ---
def is_asynchronous(strategy: Any) -> bool:
    kind = strategy if isinstance(strategy, type) else type(strategy)
    return issubclass(kind, AsynchronousStrategy)


def serves(strategy: Any) -> bool:
    """Return whether this rank is a server, which does not train."""
    return not isinstance(strategy, type) and strategy.context.rank >= strategy.workers


def size_of_buckets(strategy: AllReduce) -> int:
    """Return the current bucket size in bytes."""
    tuner = strategy.tuner
    return bytes_of(strategy.options.bucket_mib) if tuner is None else tuner.current


def noise_scale(strategy: AllReduce) -> Any:
    """Return the measured gradient noise scale, or None."""
    return strategy.meter.scale if strategy.meter is not None else None


def check_host_memory(ops: Ops, name: str) -> None:
    """Reject a shared-memory strategy on a GPU backend."""
    if ops.name != "numpy":
        raise ConfigError(
            f"{name} shares host memory among ranks, but the backend computes on GPUs",
            setting="sync.strategy",
            remedy='set backend.name = "numpy", or a strategy that sends messages',
        )


def check_servers(servers: int, size: int) -> None:
    """Check that at least one rank is left as a worker."""
    ParameterServer.check(ParameterServer.Options(servers=servers), RunInfo(ranks=size))
