"""Former names in mpidl.sync."""

from collections.abc import Callable
from typing import Any

from mpidl.former.rows import Call, Name, Names, Value, Variable, renamed_in_third

_BY = "mpidl.sync.former"


def _has_graph(*args: Any, **named: Any) -> bool:
    """Whether a graph is given where options are now."""
    return any(hasattr(value, "spectral_gap") for value in (*args, *named.values()))


def _has_name(*args: Any, **named: Any) -> bool:
    """Return whether the last positional argument is a name, as it was in 0.1.0."""
    return isinstance(args[-1], str)


def _make(kind: str, adapter: str, when: Callable[..., bool] | None = None) -> Call:
    """Options of a strategy were arguments of its own."""
    new = f"{kind}(parameters, context, {kind}.Options(...))"
    return Call(new, by=f"{_BY}:{adapter}", when=when)


_GRAPH = {"period": "options.period"}
NAMES: dict[str, Names] = {
    "mpidl.sync.strategy": {"Apply": Name("Update", by="mpidl.sync.synchronous.strategy:Update")},
    "mpidl.sync.synchronous.buckets": renamed_in_third(cut="cut_buckets"),
    "mpidl.sync:ParameterAveraging": {"_apart": Variable("_diverged")},
    "mpidl.sync": {
        "Independent": "AsynchronousStrategy",
        "RemoteServer": "OneSidedParameterServer",
        "Replicas": "ParameterAveraging",
        "check_graph": Name("GraphOptions.check_ranks", by="mpidl.sync.topology:check_graph"),
        "check_host_memory": Name("Strategy.check", by=f"{_BY}:check_host_memory"),
        "check_servers": Name("ParameterServer.check", by=f"{_BY}:check_servers"),
    },
    "mpidl.sync:Strategy": {
        "accumulates": "reduces_micro_batches",
        "begin": "start",
        "fatal_errors": "parameters.gathers_in_passes",
        "gradient_range": "parameters.storage.gradient_range",
        "independent": Value("AsynchronousStrategy, a class", by=f"{_BY}:is_asynchronous"),
        "initialise": "initialize",
        "local_mean": "averages_locally",
        "note": Name("step(scalars, update)", by=f"{_BY}:note"),
        "part": "shard",
        "ready": "on_gradients_ready",
        "settle": "synchronize",
        "take": "load_shard",
        "whole": "gather_full",
    },
    "mpidl.sync:SynchronousStrategy": {
        "end_epoch": Name("nothing in its place", by=f"{_BY}:end_epoch"),
    },
    "mpidl.sync:AllReduce": {
        "algorithm": "options.algorithm",
        "bucket_bytes": Value("options.bucket_mib", by=f"{_BY}:size_of_buckets"),
        "compression": "compressor",
        "exact": "exchange.exact",
        "finish": Name("step(scalars, update)", by=f"{_BY}:finish"),
        "noise": Value("meter.scale", by=f"{_BY}:noise_scale"),
    },
    "mpidl.sync:Zero": {
        "largest": "storage.largest",
        "pieces": "layout",
        "stage": "options.stage",
    },
    "mpidl.sync:LocalSGD": {
        "slow_momentum": "options.slow_momentum",
        "slow_rate": "options.slow_rate",
        "steps": "options.steps",
    },
    "mpidl.sync:Gossip": {**_GRAPH, "push_sum": "options.push_sum"},
    "mpidl.sync:AsynchronousStrategy": {
        "claim": "next_step",
        "close_epoch": "end_epoch",
        "open_epoch": "begin_epoch",
        "push": "apply_gradients",
        "serves": Value("workers, which train", by=f"{_BY}:serves"),
    },
    "mpidl.sync:AsyncGossip": _GRAPH,
    "mpidl.sync:OneSidedParameterServer": {"staleness_bound": "options.bound"},
    "mpidl.sync:Hogwild": {
        "average_every": "options.average_every",
        "sparse": "options.sparse",
    },
    "mpidl.sync:ParameterServer": {
        "clocks": "server.clocks",
        "delay_compensation": "options.delay_compensation",
    },
}
_SCALARS = {"own": "scalars", "apply": "update"}
CALLS = {
    "mpidl.sync:AllReduce.__init__": _make("AllReduce", "make_all_reduce"),
    "mpidl.sync:Zero.__init__": _make("Zero", "make_zero"),
    "mpidl.sync:LocalSGD.__init__": _make("LocalSGD", "make_local_sgd"),
    "mpidl.sync:Gossip.__init__": _make("Gossip", "make_gossip", _has_graph),
    "mpidl.sync:AsyncGossip.__init__": _make("AsyncGossip", "make_async_gossip", _has_graph),
    "mpidl.sync:Hogwild.__init__": _make("Hogwild", "make_hogwild"),
    "mpidl.sync:ParameterServer.__init__": _make("ParameterServer", "make_server"),
    "mpidl.sync:OneSidedParameterServer.__init__": _make("OneSidedParameterServer", "make_server"),
    "mpidl.sync:ParameterAveraging.__init__": Call(
        "ParameterAveraging(parameters, context)", by=f"{_BY}:make_averaging", when=_has_name
    ),
    "mpidl.sync:AsynchronousStrategy.__init__": Call(
        "AsynchronousStrategy(parameters, context)", by=f"{_BY}:make_asynchronous", when=_has_name
    ),
    "mpidl.sync:AsynchronousStrategy.apply_gradients": Call(names={"apply": "update"}),
    "mpidl.sync:Hogwild.add": Call(names={"places": "indices"}),
    "mpidl.sync:ParameterAveraging.meet": Call(
        "meet(StepScalars())", names={"own": "scalars"}, by=f"{_BY}:meet"
    ),
    "mpidl.sync:ParameterAveraging.remember": Call(names={"own": "scalars"}),
    "mpidl.sync:StepScalars.read": Call("read(parameters)", by=f"{_BY}:read_scalars"),
    "mpidl.sync:StepScalars.write": Call("write(parameters)", by=f"{_BY}:write_scalars"),
    "mpidl.sync:Strategy.average_optimizers": Call(
        "average_optimizers()", by=f"{_BY}:average_optimizers"
    ),
    "mpidl.sync:Strategy.step": Call(names=_SCALARS),
}
