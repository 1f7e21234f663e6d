"""Deprecated names and arguments, and the adapters that keep their behavior.

`NAMES` has the deprecated names of modules ("mpidl.nn") and classes ("mpidl.nn:Layer"). `CALLS` has
the functions, classes and methods whose arguments have changed. docs/reference/api/deprecated.md
lists both.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from mpidl.compat.rows import (
    FIFTH,
    FOURTH,
    THIRD,
    Call,
    Name,
    Names,
    Value,
    Variable,
    renamed_in_fifth,
    renamed_in_third,
)

_BACKEND = "mpidl.backend.former"
_HERE = "mpidl.compat.tables"
_INFERENCE = "mpidl.inference.former"
_JOBS = "mpidl.inference.jobs"
_NN = "mpidl.nn.former"
_SYNC = "mpidl.sync.former"


def _has_no_count(result: Any, gradient: Any, count: Any = None, *more: Any, **named: Any) -> bool:
    """Return whether `LossResult` is called as in 0.1.0, with losses as the third argument."""
    return hasattr(count, "shape") and "losses" not in named


def _options(*names: str) -> Names:
    """Return deprecation table rows for optimizer attributes that moved to `options`."""
    return {name: f"options.{name}" for name in names}


def _moved(module: str, names: str) -> dict[str, Name]:
    path = f"mpidl.storage.{module}"
    return {name: Name(f"{path}.{name}", f"{path}:{name}", FOURTH) for name in names.split()}


def _has_graph(*args: Any, **named: Any) -> bool:
    """Return whether a `Graph` is passed in place of the options."""
    return any(hasattr(value, "spectral_gap") for value in (*args, *named.values()))


def _has_name(*args: Any, **named: Any) -> bool:
    """Return whether the last positional argument is a name, as it was in 0.1.0."""
    return isinstance(args[-1], str)


def _make(kind: str, adapter: str, when: Callable[..., bool] | None = None) -> Call:
    """Return the deprecation table row of a strategy whose options were keyword arguments."""
    new = f"{kind}(parameters, context, {kind}.Options(...))"
    return Call(new, by=f"{_SYNC}:{adapter}", when=when)


def _lacks_model(optimizer: Any = None, model: Any = None, **others: Any) -> bool:
    """Return whether an mpidl optimizer is passed alone. A Paddle optimizer needs no model."""
    return model is None and not others and hasattr(optimizer, "per_tensor")


GIVEN: list[Any] = []  # the last model of `fleet.distributed_model`
_WINDOW = Call(names={"k": "kernel"})
_MOMENTS = _options("beta1", "beta2", "eps", "weight_decay")
_MOMENTUM = _options("momentum", "nesterov", "weight_decay")
_GRAPH = {"period": "options.period"}
_SCALARS = {"own": "scalars", "apply": "update"}

NAMES: dict[str, Names] = {
    "mpidl.api.fitting": {"fit": Name("mpidl.fit", by="mpidl:fit", since=FOURTH)},
    "mpidl.checkpoint": {
        "PartnerCopies": Name("PartnerStore", since=THIRD),
        "Part": Name("PartChecksum", since=THIRD),
        "Quantized": Name("QuantizedStorage", since=THIRD),
        "begin": Name("begin_writing", since=THIRD),
        "read": Name("read_checkpoint", since=THIRD),
    },
    "mpidl.checkpoint:PartnerStore": {
        "exchange": Name("save", since=THIRD),
        "recover": Name("load", by=f"{_HERE}:recover", since=THIRD),
    },
    "mpidl.collectives": {"group_of": "get_group"},
    "mpidl.comm:Context": {
        "agree": "raise_on_all",
        "broadcast": Name("bcast_object(value, kind)", by=f"{_HERE}:broadcast"),
        "gather": Name("allgather_object(value, kind)", by=f"{_HERE}:gather"),
        "together": "fail_together",
    },
    "mpidl.compression": {
        "ErrorFeedback": Name(
            "create(name, error_feedback=True)",
            by="mpidl.compression.error_feedback:add_error_feedback",
        )
    },
    "mpidl.data.storage.locations": renamed_in_third(
        Source="FileSource", open_source="open_file_source"
    ),
    "mpidl.data:Field": {"meaning": "role"},
    "mpidl.data:Manifest": {"only": "field_with_role"},
    "mpidl.data:LaneSampler": {"owned": "owned_range"},
    "mpidl.fleet": {
        "STRATEGIES": Name("mpidl.sync.STRATEGIES", by="mpidl.sync.former:STRATEGY_NAMES"),
    },
    "mpidl.fleet:DistributedStrategy": {"others": "options"},
    "mpidl.fleet:DistributedOptimizer": {
        "claims": "iterate_steps",
        "count_of": "loss_divisor",
        "ready": "on_gradients_ready",
        "settle": "synchronize",
    },
    "mpidl.inference.samples": renamed_in_third(
        Samples="SampleSource", identify="identify_samples"
    ),
    "mpidl.inference.sharded": {
        "Result": Name("PredictionResult", f"{_JOBS}.job:PredictionResult", THIRD),
        "predict": Name("PredictionJob", f"{_INFERENCE}:predict_chunks", THIRD),
    },
    "mpidl.inference.jobs.sharded": {
        "Prediction": Name("PredictionJob", f"{_INFERENCE}:Prediction", FIFTH),
        "PredictionResult": Name("job.PredictionResult", f"{_JOBS}.job:PredictionResult", FIFTH),
        "batch_size": Name("arrays.batch_size", f"{_JOBS}.arrays:batch_size", FIFTH),
        "layout_of": Name("PredictionJob", f"{_INFERENCE}:layout_of", FIFTH),
        "predict_chunks": Name("PredictionJob", f"{_INFERENCE}:predict_chunks", FIFTH),
    },
    "mpidl.models.weights.formats": renamed_in_third(
        Source="WeightSource",
        channels_last="kernel_channels_last",
        detect_format="detect_weight_format",
    ),
    "mpidl.models": {
        "layers_of": Name("build_layers", by="mpidl.models.former:layers_of"),
        "SIZES": Name("MODELS[name].sizes", by="mpidl.models.former:SIZES"),
    },
    "mpidl.nn": {
        "FlatPart": "ParameterShard",
        "GlobalAveragePool": "GlobalAvgPool",
        "PairLoss": Name("a loss of its own, as MSELoss or HuberLoss", by=f"{_NN}:PairLoss"),
        "Positions": "PositionalEmbedding",
        "SoftmaxCrossEntropy": Name(
            "CrossEntropy, which counts samples, not positions", by=f"{_NN}:SoftmaxCrossEntropy"
        ),
    },
    "mpidl.nn:Layer": {
        "_gradient": "gradient",
        "_refuse": "shape_error",
        "_value": "value",
        "space": "workspace",
        "stored": "activation_elements",
        "synchronises": Variable("needs_collective"),
    },
    "mpidl.nn:Composite": {"joins": "is_parallel"},
    "mpidl.nn:Conv1D": {"relu_is_masked": "relu_gradient_is_fused"},
    "mpidl.nn:Conv2D": {"relu_is_masked": "relu_gradient_is_fused"},
    "mpidl.nn:Conv3D": {"relu_is_masked": "relu_gradient_is_fused"},
    "mpidl.nn:AvgPool2D": {"k": "kernel"},
    "mpidl.nn:MaxPool2D": {"k": "kernel", "masks_relu": "applies_relu_gradient"},
    "mpidl.nn:FlatParameters": {
        "initialise": "initialize",
        "rounded": "copies",
        **renamed_in_fifth(lent="tied_copies"),
    },
    "mpidl.storage:Operation": renamed_in_fifth(
        admit_data="authorize_data", admit_model="authorize_model"
    ),
    "mpidl.nn:LossResult": {"hits": "correct_mask", "width": "elements_per_sample"},
    "mpidl.nn:Model": {
        "synchronises": "needs_collective",
        **renamed_in_fifth(admit="add_input_shape"),
    },
    "mpidl.nn:ParameterSpec": {"rounded": "has_copy"},
    "mpidl.nn:Runtime": {"drawn": "rng_key", "part": Variable("micro_batch")},
    "mpidl.parallel:Division": renamed_in_fifth(lend="copy_tied_parameters", lending="tied_copies"),
    "mpidl.train:DividedStep": renamed_in_fifth(lending="tied_copies"),
    "mpidl.train:Trainer": renamed_in_fifth(at="position"),
    "mpidl.optim.algorithms": renamed_in_third(Moments="MomentOptions"),
    "mpidl.optim:Optimizer": {"rebind": "bind"},
    "mpidl.optim:Adam": _MOMENTS,
    "mpidl.optim:LAMB": {**_MOMENTS, "slots": "tensors"},
    "mpidl.optim:LARS": {**_MOMENTUM, **_options("trust"), "slots": "tensors"},
    "mpidl.optim:SGD": _MOMENTUM,
    "mpidl.performance.split": renamed_in_third(
        Job="DividedTraining", Way="MeshPlan", compare_ways="compare_meshes", plan_way="plan_mesh"
    ),
    "mpidl.security.channel": _moved("settings", "OFF ChannelConfig check_open open_channel"),
    "mpidl.security.sealing.files": _moved("contents", "write_sealed write_stream"),
    "mpidl.security.sealing.reader": _moved("sealed", "is_sealed refuse_plain require requiring")
    | _moved("reading", "content_sha256 content_size read_bytes unseal_bytes"),
    "mpidl.security.signing.statement": _moved("sealed", "SIGNATURE SUFFIX signature_path"),
    "mpidl.security.trusted": renamed_in_third(Trusted="TrustedSigners"),
    "mpidl.sync.strategy": {"Apply": Name("Update", by="mpidl.sync.synchronous.strategy:Update")},
    "mpidl.sync.synchronous.buckets": renamed_in_third(cut="cut_buckets"),
    "mpidl.sync:ParameterAveraging": {"_apart": Variable("_diverged")},
    "mpidl.sync": {
        "Independent": "AsynchronousStrategy",
        "RemoteServer": "OneSidedParameterServer",
        "Replicas": "ParameterAveraging",
        "check_graph": Name("GraphOptions.check_ranks", by="mpidl.sync.topology:check_graph"),
        "check_host_memory": Name("Strategy.check", by=f"{_SYNC}:check_host_memory"),
        "check_servers": Name("ParameterServer.check", by=f"{_SYNC}:check_servers"),
    },
    "mpidl.sync:Strategy": {
        "accumulates": "reduces_micro_batches",
        "begin": "start",
        "fatal_errors": "parameters.gathers_in_passes",
        "gradient_range": "parameters.storage.gradient_range",
        "independent": Value("AsynchronousStrategy, a class", by=f"{_SYNC}:is_asynchronous"),
        "initialise": "initialize",
        "local_mean": "averages_locally",
        "note": Name("step(scalars, update)", by=f"{_SYNC}:note"),
        "part": "shard",
        "ready": "on_gradients_ready",
        "settle": "synchronize",
        "take": "load_shard",
        "whole": "gather_full",
    },
    "mpidl.sync:SynchronousStrategy": {
        "end_epoch": Name("nothing in its place", by=f"{_SYNC}:end_epoch"),
    },
    "mpidl.sync:AllReduce": {
        "algorithm": "options.algorithm",
        "bucket_bytes": Value("options.bucket_mib", by=f"{_SYNC}:size_of_buckets"),
        "compression": "compressor",
        "exact": "exchange.exact",
        "finish": Name("step(scalars, update)", by=f"{_SYNC}:finish"),
        "noise": Value("meter.scale", by=f"{_SYNC}:noise_scale"),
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
        "serves": Value("workers, which train", by=f"{_SYNC}:serves"),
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
    "mpidl.task": renamed_in_third(Source="TaskData"),
    "mpidl.task.base": renamed_in_third(Source="TaskData"),
    "mpidl.task.metrics": renamed_in_third(TopK="TopKAccuracy"),
    "mpidl.train.trainer": renamed_in_third(usual_observers="default_observers"),
    "mpidl.train.usual": renamed_in_third(usual_observers="default_observers"),
}
CALLS: dict[str, Call] = {
    "mpidl.backend:OptimOps.slot_squares": Call(
        "slot_squares(x, ops.slots(edges), out)", by=f"{_BACKEND}:slot_squares", since=THIRD
    ),
    "mpidl.backend:OptimOps.slot_scale": Call(
        "slot_scale(x, ops.slots(edges), factors)", by=f"{_BACKEND}:slot_scale", since=THIRD
    ),
    "mpidl.backend:OptimOps.adam_direction": Call(
        "adam_direction(..., lr=lr)", by=f"{_BACKEND}:adam_direction", since=THIRD
    ),
    "mpidl.collectives:send": Call(names={"to": "dest"}),
    "mpidl.data:Batch.__init__": Call(
        "Batch(..., pieces=..., rows=...), which say where the samples are from",
        by="mpidl.compat.tables:make_batch",
    ),
    "mpidl.data:Manifest.field_with_role": Call(names={"meaning": "role"}),
    "mpidl.distributed:send": Call(names={"to": "dest"}),
    "mpidl.fleet:DistributedStrategy.__init__": Call(
        "DistributedStrategy(name, options), with all options of [sync] in one",
        by=f"{_HERE}:join_options",
    ),
    "mpidl.fleet:DistributedOptimizer.step": Call(
        "step(lr, count=samples)", by=f"{_HERE}:step_uncounted"
    ),
    "mpidl.fleet:distributed_optimizer": Call(
        "distributed_optimizer(optimizer, model)",
        by=f"{_HERE}:with_latest_model",
        when=_lacks_model,
    ),
    "mpidl.models:resnet": Call(names={"synchronised": "synchronized"}),
    "mpidl.nn:AvgPool2D.__init__": _WINDOW,
    "mpidl.nn:MaxPool2D.__init__": _WINDOW,
    "mpidl.nn:BatchNorm.__init__": Call(names={"synchronised": "synchronized"}),
    "mpidl.nn:LossResult.__init__": Call(
        "LossResult(gradient, count, losses, elements_per_sample, correct_mask)",
        by=f"{_NN}:make_result",
        when=_has_no_count,
    ),
    "mpidl.optim:Adam.__init__": Call(
        "AdamW(parameters, ops, ...)",
        by="mpidl.optim.former:make_adam",
        when=lambda *args, **options: "decoupled" in options,
    ),
    "mpidl.optim:LossScaler.accept": Call(names={"part": "shard"}),
    "mpidl.optim:Optimizer.__init__": Call(
        'Optimizer(parameters, ops), and name the state in the class: buffers = ("momentum",)',
        by="mpidl.optim.former:make_optimizer",
    ),
    "mpidl.sync:AllReduce.__init__": _make("AllReduce", "make_all_reduce"),
    "mpidl.sync:Zero.__init__": _make("Zero", "make_zero"),
    "mpidl.sync:LocalSGD.__init__": _make("LocalSGD", "make_local_sgd"),
    "mpidl.sync:Gossip.__init__": _make("Gossip", "make_gossip", _has_graph),
    "mpidl.sync:AsyncGossip.__init__": _make("AsyncGossip", "make_async_gossip", _has_graph),
    "mpidl.sync:Hogwild.__init__": _make("Hogwild", "make_hogwild"),
    "mpidl.sync:ParameterServer.__init__": _make("ParameterServer", "make_server"),
    "mpidl.sync:OneSidedParameterServer.__init__": _make("OneSidedParameterServer", "make_server"),
    "mpidl.sync:ParameterAveraging.__init__": Call(
        "ParameterAveraging(parameters, context)", by=f"{_SYNC}:make_averaging", when=_has_name
    ),
    "mpidl.sync:AsynchronousStrategy.__init__": Call(
        "AsynchronousStrategy(parameters, context)", by=f"{_SYNC}:make_asynchronous", when=_has_name
    ),
    "mpidl.sync:AsynchronousStrategy.apply_gradients": Call(names={"apply": "update"}),
    "mpidl.sync:Hogwild.add": Call(names={"places": "indices"}),
    "mpidl.sync:ParameterAveraging.meet": Call(
        "meet(StepScalars())", names={"own": "scalars"}, by=f"{_SYNC}:meet"
    ),
    "mpidl.sync:ParameterAveraging.remember": Call(names={"own": "scalars"}),
    "mpidl.sync:StepScalars.read": Call("read(parameters)", by=f"{_SYNC}:read_scalars"),
    "mpidl.sync:StepScalars.write": Call("write(parameters)", by=f"{_SYNC}:write_scalars"),
    "mpidl.sync:Strategy.average_optimizers": Call(
        "average_optimizers()", by=f"{_SYNC}:average_optimizers"
    ),
    "mpidl.sync:Strategy.step": Call(names=_SCALARS),
    "mpidl.testing:check_gradients": Call(
        "check_gradients(..., inputs=...), for other random numbers",
        by="mpidl.compat.tables:check_with_seed",
    ),
}


def recover(store: Any, survivors: Any, lost: Sequence[int]) -> Any:
    """Support the deprecated `PartnerStore.recover`, which now ignores `lost`."""
    return store.load(survivors)


def _kind(value: Any) -> Any:
    """Return the type to decode a message as, so that a tuple does not arrive as a list."""
    return tuple if isinstance(value, tuple) else Any


def broadcast(context: Any, value: Any, root: int = 0) -> Any:
    """Broadcast a value without a declared type."""
    return context.bcast_object(value, _kind(value), root)


def gather(context: Any, value: Any) -> Any:
    """All-gather a value without a declared type."""
    return context.allgather_object(value, _kind(value))


def make_batch(
    new: Callable[..., None],
    batch: Any,
    arrays: Any,
    epoch: int,
    step: int,
    count: int,
    global_count: int,
) -> None:
    """Construct a batch without sample indices, assuming the first `count` samples."""
    import numpy as np

    new(batch, arrays, epoch, step, count, global_count, ((0, count),), np.arange(count))


def with_latest_model(new: Callable[..., Any], optimizer: Any, model: Any = None) -> Any:
    """Support `distributed_optimizer` without a model: use that of `distributed_model`."""
    return new(optimizer, *([model] if model is not None else GIVEN))


def join_options(
    new: Callable[..., Any],
    strategy: Any,
    name: str = "allreduce",
    options: Mapping[str, Any] | None = None,
    others: Mapping[str, Any] | None = None,
) -> None:
    """Merge the strategy options and the [sync] options, which used to be separate."""
    new(strategy, name, {**(others or {}), **(options or {})})


def step_uncounted(
    new: Callable[..., Any],
    optimizer: Any,
    lr: float,
    *,
    loss: float = 0.0,
    correct: float = 0.0,
    count: int = 0,
) -> Any:
    """Support the deprecated `optimizer.step` without `count`: use the loss's batch size or 1."""
    known = optimizer._loop_network.passes.samples
    return new(optimizer, lr, count=1 if known is None else known, loss=loss, correct=correct)


def check_with_seed(
    new: Callable[..., None],
    layers: Any,
    shape: tuple[int, ...],
    *,
    seed: int = 0,
    batch: int = 3,
    inputs: Any = None,
    **options: Any,
) -> None:
    """Support the deprecated argument `seed` of `check_gradients`, which generates the inputs."""
    import numpy as np

    if inputs is None:
        inputs = np.random.default_rng(seed).standard_normal((batch, *shape))
    new(layers, shape, inputs=inputs, **options)


@cache
def names_of(place: str) -> dict[str, Name]:
    """Return the deprecated names of a module ("mpidl.nn") or class ("mpidl.nn:Layer")."""
    rows = NAMES.get(place, {})
    return {old: Name(row) if isinstance(row, str) else row for old, row in rows.items()}


@cache
def calls_of(place: str) -> dict[str, Call]:
    """Return the deprecated arguments of a package's functions or a class's methods, by name."""
    prefix = f"{place}." if ":" in place else f"{place}:"
    rows = {key.removeprefix(prefix): row for key, row in CALLS.items() if key.startswith(prefix)}
    return {name: row for name, row in rows.items() if "." not in name}
