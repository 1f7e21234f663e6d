"""Builds the model, loss, optimizer and strategy from a configuration."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

import ml_dtypes
import numpy as np
from msgspec.structs import asdict, replace
from numpy.typing import DTypeLike

from mpidl import checkpoint as ckpt
from mpidl.assembly.custom_loss import load_parameters, parameter_layers
from mpidl.assembly.module_search import (
    InterfaceSearch,
    find_trial_samples,
    pass_request,
    recall_request,
    settle_interface,
)
from mpidl.assembly.python_state import align_construction, load_loss_state, load_python_state
from mpidl.assembly.samples import draw_first_step
from mpidl.backend import Ops
from mpidl.backend.select import backend_name, count_gpus, has_gpus
from mpidl.base.log import logger, muted_warnings, route_messages
from mpidl.base.usercode.code import is_code
from mpidl.base.usercode.construction import construction_options
from mpidl.base.usercode.python_state import PythonState
from mpidl.checkpoint.snapshot.run_arrays import stored_state_layout
from mpidl.collectives import Group, all_gather
from mpidl.collectives.backend import create_ops_together
from mpidl.collectives.group import share_within_run
from mpidl.collectives.schedule import block_range
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.config import Config, LossConfig, ModelConfig, OptimConfig, SyncConfig, TrainConfig
from mpidl.config.features import RunFeatures, describe_layers
from mpidl.config.sync import add_warmup
from mpidl.data.admission import DataAccess
from mpidl.data.schema.field import GIVEN_AS, Arrays, Field
from mpidl.errors import ConfigError, DryRunError, ShapeError
from mpidl.models import Split
from mpidl.nn import LOSSES, Dense, FlatParameters, Layer, Loss, Model
from mpidl.nn.frozen import LOSS, TORCH
from mpidl.nn.layer import Shape
from mpidl.nn.module_interface import ModuleInterface, TrialRequest, TrialSamples
from mpidl.optim import Optimizer, Parameters, RunState
from mpidl.sync import AnyStrategy, AsynchronousStrategy, RunInfo
from mpidl.sync.conflicts import reject_conflicts
from mpidl.sync.strategy import describe_strategy
from mpidl.sync.synchronous.buckets import bucket_bytes
from mpidl.task import AUTO, Task
from mpidl.task.probabilities import ProbabilityLoss
from mpidl.task.regression import Regression

if TYPE_CHECKING:
    from mpidl.adapter.loss import TorchLoss
    from mpidl.adapter.sharded.requests import ShardingProtocol


class Divide(Protocol):
    """Partitions a model for model parallelism; see `mpidl.parallel.ranks.Division.divide`."""

    def __call__(
        self, layers: Sequence[Layer], shape: Shape, rules: Mapping[str, Split], ops: Ops, /
    ) -> tuple[list[Layer], list[range]]:
        """Return this rank's version of all layers, and the layer ranges of its stages."""


@contextmanager
def shard_modules(config: Config, context: Context) -> Iterator[None]:
    """Build PyTorch modules sharded, for ZeRO-3. Collective; use it inside `fail_together`."""
    options: Any = config.sync.options
    is_sharded = config.sync.strategy == "zero" and options.stage == 3 and context.size > 1
    is_sharded = is_sharded and context.is_connected
    if not (is_sharded and is_code(config.model.name)) or config.parallel.divides_model:
        yield
        return
    from mpidl.adapter.sharded.requests import sharding_modules

    construction, may_plan = construction_options(), not config.backend.deterministic
    if construction.requests is None:
        construction.requests = connect_shards(
            context, options.bucket_mib, options.shard_ranks, may_plan=may_plan
        )
    requests = construction.requests
    with requests.failing_together("setting up the model"), sharding_modules(requests):
        yield


def connect_shards(
    context: Context, bucket_mib: float = 0.0, shard_ranks: int = 0, *, may_plan: bool = False
) -> ShardingProtocol:
    """Return the protocol with which these ranks shard a PyTorch module. Collective."""
    from mpidl.adapter.sharded.requests import ShardingProtocol, ShardingRanks
    from mpidl.sync.synchronous.zero.mesh import ShardMesh

    group = free_with_run(share_within_run(Group(context.comm, name="sharded module")))
    group.is_in_step = True
    replica, gather_requests = group, None
    if (mesh := ShardMesh.of(context, shard_ranks)).replicas > 1:
        replica = mesh.connect_shards("shards of the module")
        gather_requests = partial(all_gather, comm=group, name="requests of the module")
    gather = partial(all_gather, comm=replica, name="parameters of the module")
    block = partial(block_range, replica.rank, replica.size)
    ranks = ShardingRanks(
        context.size, block, gather, context.raise_on_all, gather_requests, mesh.replica == 0
    )
    return ShardingProtocol(ranks, bucket_bytes(bucket_mib), may_plan=may_plan)


def create_model_ops(
    name: str,
    config: ModelConfig,
    context: Context,
    make_task: Callable[[], Task] | None,
    *,
    tf32: bool = False,
    sharding: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> Ops:
    """Create a run's backend: on GPUs, PyTorch for a module and otherwise CuPy. Collective.

    Args:
        name: A value of `backend.name`.
        make_task: Returns the model's task. None for a module with `training_step`.
        sharding: Returns the context in which the model is built if its kind is not yet known.
    """
    chosen, options, wanted = config.chosen, asdict(config.options), backend_name(name)
    pytorch: bool | None = make_task is None
    if make_task is not None and wanted != "numpy" and hasattr(chosen, "runs_in_pytorch"):
        pytorch = chosen.runs_in_pytorch(options)
    if pytorch is None:
        has_torch_gpus = "torch" in sys.modules and count_gpus(pytorch=True) > 0
        local = wanted != "auto" or has_torch_gpus or count_gpus() > 0 or has_gpus()
        matters = any(context.allgather_object(local, bool))
        if options.get("kernels") == "auto" and has_torch_gpus and not count_gpus():
            pytorch = True  # converted layers would run on the CPU
        if matters:
            with context.fail_together("setting up the model"), sharding():
                pytorch = pytorch or _builds_module(config, make_task)
    return create_ops_together(name, context, tf32=tf32, pytorch=bool(pytorch), will_train=True)


def _builds_module(config: ModelConfig, make_task: Any) -> bool:
    """Build the layers of a model, and return whether they are a PyTorch module."""
    with route_messages(lambda text: None):  # they follow when the model is built again
        task = make_task()
        inputs = task.spec.fields if task.spec.apart else task.input_shape
        with _building(config):
            layers = config.chosen(inputs, task.output_sizes[0], **asdict(config.options))
    return any(layer.kind == TORCH for layer in layers)


def build_for_data(
    config: ModelConfig,
    task: Task,
    ops: Ops,
    precision: str = "float32",
    part: Divide | None = None,
    loss: LossConfig | None = None,
    search: InterfaceSearch | None = None,
    samples: TrialSamples | None = None,
) -> Model:
    """Build the model for a task, with all parameters zero. May update `task.spec`.

    Args:
        precision: The dtype of activations and matmuls.
        part: Partitions the layers for model parallelism, if given.
        loss: A loss whose parameters are trained with the model.
        search: Finds the interface of a module. Without it, `task.spec` has the interface.
        samples: For the test passes of a module whose interface is known.

    Raises:
        ConfigError: The output shape does not match the targets, or a model option is invalid.
    """
    whole, task = task, task.for_model()
    call = construction_options().call
    sizes = [call.outputs] if call and call.shape == task.input_shape else task.output_sizes
    fields, shape = task.spec.fields if task.spec.apart else None, task.input_shape

    def build(request: TrialRequest) -> Model:
        for outputs in sizes:
            layers, chunks = _make_layers(config, fields or shape, shape, outputs, ops, part)
            if len(layers) == 1 and isinstance(layers[0], PythonState):
                layers[0].requested_outputs = outputs
            if pass_request(layers, request) and search:
                search.is_module = True
            if task.spec.fitted.skip and not is_code(config.name):
                cast(Dense, layers[-1]).init = "zeros"  # the model starts as its skip path
            layers = layers if loss is None else [*layers, *parameter_layers(loss, ops)]
            needs_gradient = task.needs_input_gradient
            model = model_of_layers(layers, config, shape, ops, precision, needs_gradient, chunks)
            try:
                interface = settle_interface(model, task, request, search, config.name)
            except ConfigError:
                if outputs == sizes[-1]:
                    raise
            else:
                break
        if task.spec.apart:
            task.spec = task.spec.taken_as(model.field_dtypes)
        if interface != ModuleInterface():
            whole.spec = replace(whole.spec, interface=interface)
        return model

    return search.run(whole, build) if search else build(recall_request(task.spec, samples))


def rebuild_for_data(config: Config, task: Task, ops: Ops, loss: LossConfig | None = None) -> Model:
    """Build a run's model without mixed precision, unless its module needs that.

    Some kernels, such as FlashAttention, accept only 16-bit inputs.
    """
    precision = config.train.precision
    if precision == "float64":
        return build_for_data(config.model, task, ops, precision, loss=loss)
    try:
        return build_for_data(config.model, task, ops, loss=loss)
    except DryRunError:
        if precision == "float32":
            raise
    model = build_for_data(config.model, task, ops, precision, loss=loss)
    logger.info(f"the module fails in float32, so it runs in {precision} (train.precision)")
    return model


def build_model(config: ModelConfig, shape: Shape, outputs: int, ops: Ops) -> Model:
    """Build a float32 model with all parameters zero, without a task or a dataset.

    Args:
        shape: Shape of one input sample.
        outputs: Number of output classes, channels or elements.

    Raises:
        ConfigError: A model option is invalid.
    """
    layers, _ = _make_layers(config, shape, shape, outputs, ops, None)
    return model_of_layers(layers, config, shape, ops, "float32")


def _make_layers(
    config: ModelConfig, inputs: Any, shape: Shape, outputs: int, ops: Ops, part: Divide | None
) -> tuple[list[Layer], list[range] | None]:
    unconverted: AbstractContextManager[None] = nullcontext()
    if getattr(config.options, "kernels", None) == "auto" and ops.name == "torch":
        from mpidl.models.custom import as_stored

        unconverted = as_stored([f"{TORCH}1."])
    with _building(config), unconverted:
        layers = config.chosen(inputs, outputs, **asdict(config.options))
        return (layers, None) if part is None else part(layers, shape, config.chosen.split, ops)


def model_of_layers(
    layers: Sequence[Layer],
    config: ModelConfig,
    shape: Shape,
    ops: Ops,
    precision: str,
    input_gradient: bool = False,
    part: Sequence[range] | None = None,
) -> Model:
    """Assemble layers into a `Model` with the configured precision and frozen parameters."""
    with _building(config):
        casts = any(inner.autocasts for layer in layers for inner in layer.walk())
        for layer in layers:
            getattr(layer, "try_on_device", lambda *_: None)(ops, precision)
        dtype = _parameter_dtype(layers, shape)
        if precision == "float64":
            if casts and np.dtype(dtype) != np.float64:
                what = "a PyTorch module computes in float64 only if its parameters are float64"
                remedy = "call self.double() at the end of its constructor"
                raise ConfigError(what, setting="train.precision", remedy=remedy)
            dtype = np.float64
        compute_dtype = dtype if casts else getattr(ml_dtypes, precision, precision)
        model = Model(
            layers,
            shape,
            ops,
            dtype=dtype,
            compute_dtype=compute_dtype,
            input_gradient=input_gradient,
            frozen=config.frozen,
            part=part,
        )
    model.runtime.precision = precision
    model.parameters._mark_all_set()  # the caller initializes or loads them
    if not model.parameters.whole.slots and config.frozen:
        what, remedy = (
            "all parameters are frozen, so nothing is left to train",
            "unfreeze at least one layer",
        )
        raise ConfigError(what, setting="model.frozen", remedy=remedy)
    return model


@contextmanager
def _building(config: ModelConfig) -> Iterator[None]:
    try:
        yield
    except MemoryError as error:
        raise ConfigError(
            f"cannot build {config.name!r}: out of memory{f' ({error})' if str(error) else ''}",
            setting="model.name",
            remedy="start fewer ranks per node, request more memory, choose a smaller model, or "
            "shard it (docs/reference/large-models.md)",
        ) from error
    except (ValueError, OverflowError) as error:
        what = f"cannot build {config.name!r}: {error}"
        raise ConfigError(what, setting="model.name", remedy="check the options") from error


def _parameter_dtype(layers: Sequence[Layer], shape: Shape) -> DTypeLike:
    """Return the parameter dtype: the module's dtype for a PyTorch module, else float32."""
    is_alone = all(layer.kind == LOSS for layer in layers[1:])
    choose = getattr(layers[0], "parameter_dtype", None) if layers and is_alone else None
    return np.float32 if choose is None else choose(tuple(shape))


def add_patch_shape(model: Model, config: ModelConfig, shape: Shape, fields: int) -> None:
    """Prepare a model for training on patches of its samples.

    Args:
        model: The model, built for whole samples.
        config: The settings that it was built from.
        shape: Shape of a patch, channels last.
        fields: Number of leading spatial axes that a target shares with its sample.

    Raises:
        ConfigError: The model does not support another sample size.
    """
    whole = model.output_shape
    wanted = (*shape[:fields], *whole[fields:])
    try:
        layers = config.chosen(shape, whole[-1], **asdict(config.options))
        if samples := find_trial_samples(model):
            pass_request(layers, TrialRequest(ModuleInterface(needs_samples=True), samples=samples))
        from mpidl.nn import Coordinates

        if any(isinstance(inner, Coordinates) for layer in layers for inner in layer.walk()):
            raise ShapeError(
                "the model's coordinate inputs would refer to the patch, not to the whole sample"
            )
        actual = model.add_input_shape(layers, shape)
    except (ValueError, ShapeError) as error:
        why = error.what if isinstance(error, ShapeError) else str(error)
        raise _parts_refused(config.name, shape, why) from error
    if actual != wanted:
        raise _parts_refused(config.name, shape, f"outputs have the shape {actual}, not {wanted}")


def check_same_parameters(model: Model, other: Model) -> None:
    """Check that a model built for another sample size has the same parameter shapes.

    Raises:
        ShapeError: A parameter has a different shape.
    """
    shapes = {name: slot.spec.shape for name, slot in other.parameters.whole.slots.items()}
    for name, slot in model.parameters.whole.slots.items():
        if shapes.get(name) != slot.spec.shape:
            raise ShapeError(
                f"{name} has the shape {slot.spec.shape}, but samples of shape "
                f"{other.input_shape} would need {shapes.get(name)}",
                remedy=f"use data of the shape {model.input_shape}, or choose a fully "
                "convolutional model",
            )


def _parts_refused(name: str, shape: Shape, why: str) -> ConfigError:
    return ConfigError(
        f"{name!r} cannot be trained on patches of shape {shape}: {why}",
        setting="augment.patch",
        remedy="choose a fully convolutional model (unet, resnet18, fno with "
        "model.coordinates = false), or another size",
    )


def build_loss(config: LossConfig, task: Task, ops: Ops, state: RunState | None = None) -> Loss:
    """Build the loss, adapted to the task. "auto" selects the task's default loss.

    Args:
        state: The state of a checkpoint, with the attributes and parameters of a user's loss.
    """
    loss = build_chosen_loss(config, task, ops)
    if state is not None:
        load_loss_state(loss, state)
    return adapt_loss(loss, task)


def adapt_loss(loss: Loss, task: Task) -> Loss:
    """Adapt the result of `build_chosen_loss` to the task's targets and the model's outputs."""
    adapted = task.loss_of_sample(loss)
    if task.spec.meaning.returns_probabilities and not loss.is_own:
        return ProbabilityLoss(adapted)
    return adapted


def build_chosen_loss(config: LossConfig, task: Task, ops: Ops) -> Loss:
    """Build the loss that `loss.name` selects, without adapting it to the task."""
    if config.name == AUTO:
        return LOSSES[task.losses[0]](ops)
    return follow_series_order(config.chosen(ops, **asdict(config.options)), task)


def follow_series_order(loss: Loss, task: Task) -> Loss:
    """Make a PyTorch loss take outputs, series and targets in the form and the units of the run."""
    if hasattr(loss, "transposes_series") and hasattr(loss, "packed"):
        torch_loss = cast("TorchLoss", loss)
        torch_loss.packed = task.spec.packed
        torch_loss.target_form = task.spec.target_form or None
        torch_loss.is_sum = bool(task.spec.has_summed_loss)
        if task.spec.meaning.target_scaling == "network":
            torch_loss.output_scales = cast(Regression, task).scales
        labels = task.spec.target.fields
        torch_loss.has_column_targets = len(labels) == 1 and GIVEN_AS in (labels[0].reference or {})
    if task.spec.series_channels_first and hasattr(loss, "transposes_series"):
        loss.transposes_series = True
    return loss


def try_loss(
    loss: Loss,
    task: Task,
    output_shape: Shape,
    fields: Mapping[str, Field],
    samples: Arrays | None = None,
    example: np.ndarray | None = None,
) -> None:
    """Call a custom loss on a small batch, so that its errors appear before training.

    Args:
        loss: The result of `build_chosen_loss`. A built-in loss is not tested.
        fields: The fields of the dataset, by name.
        samples: Samples of the dataset. If None, made-up samples are used.
        example: Outputs of the model, which replace random ones if they are finite.

    Raises:
        ConfigError: It fails, returns no number, or has parameters that cannot be trained.
    """
    if not loss.is_own:
        return
    arrays = samples or {name: _make_up_samples(field) for name, field in fields.items()}
    numbers = np.arange(len(next(iter(arrays.values()))))
    targets = task.targets(draw_first_step(task, arrays, numbers))
    outputs = np.random.default_rng(0).random((len(targets), *output_shape)).astype(task.dtype)
    if example is not None and np.isfinite(example).all():
        share = outputs[:, :1]  # mixtures of valid rows differ, and are valid too
        outputs = (share * example[0] + (1 - share) * example[-1]).astype(task.dtype)
    has_gaps = task.leaves_out and any(field.present < 1 for field in task.spec.target.fields)
    if has_gaps:
        targets.flat[0] = np.nan  # the samples may happen to be complete
    pair = loss.ops.to_device(outputs), loss.ops.to_device(targets)

    def call(trial: Loss) -> None:
        result = task.loss_of_sample(trial)(*pair, len(targets))
        is_finite = np.isfinite(trial.ops.to_host(result.gradient)).all()
        if has_gaps and not (is_finite and math.isfinite(result.total)):
            raise ConfigError(
                f"{task.spec.target.names!r} has missing values, which this loss cannot mask out: "
                "its value or its gradient is NaN",
                setting="loss.name",
                remedy="multiply the errors of targets.nan_to_num() by ~targets.isnan(), or choose "
                "mse, mae or huber",
            )

    loss.try_on(call)


def _make_up_samples(field: Field) -> np.ndarray:
    """Return two samples of zeros, of which a class label has its first and its last class."""
    samples = np.zeros((2, *field.shape), field.dtype)
    if field.role == "label" and field.classes and not field.shape:
        samples[1] = field.classes - 1
    return samples


def check_same_model(model: Model, context: Context) -> None:
    """Check that custom code has built the same parameter shapes on all ranks. Collective.

    Raises:
        ConfigError: The shapes differ; on all ranks.
    """
    whole = model.parameters.whole
    slots = whole.slots | whole.state_slots
    shapes = {name: slot.spec.shape for name, slot in slots.items()}
    if len(set(context.allgather_object(sha256(repr(shapes).encode()).hexdigest(), str))) == 1:
        return
    every = context.allgather_object(shapes, dict[str, Shape])
    for rank, other in enumerate(every):
        for name in (*every[0], *other):
            if every[0].get(name) != other.get(name):
                raise ConfigError(
                    f"the parameter {name} has the shape {every[0].get(name)} on rank 0, but "
                    f"{other.get(name)} on rank {rank}",
                    setting="model.name",
                    remedy="let the code make the same model on all ranks: no random sizes, and "
                    "nothing that depends on the machine",
                    agreed=True,
                )


def check_same_activations(model: Model, context: Context) -> None:
    """Check that all model-parallel ranks use the same activation dtype. Collective.

    Raises:
        ConfigError: Mixed precision is used with both GPU and CPU ranks; on all ranks.
    """
    kinds = context.allgather_object(str(model.parameters.compute_dtype), str)
    for rank, kind in enumerate(kinds):
        if kind != kinds[0]:
            raise ConfigError(
                f"activations are {kinds[0]} on rank 0, but {kind} on rank {rank}, because CPU "
                "ranks always store activations in float32",
                setting="train.precision",
                remedy='set train.precision = "float32", or give all ranks GPUs, or none '
                '(backend.name = "numpy")',
                agreed=True,
            )


def note_small_batch_norm(
    train: TrainConfig, model: Model, micro_batches: int, context: Context
) -> None:
    """Log a note if batch norm statistics are computed per micro-batch. Collective.

    Args:
        model: This rank's part of the model.
        micro_batches: Micro-batches per step on this rank.
    """
    normalizes = any(layer.has_batch_statistics for layer in model.walk())
    if any(context.allgather_object(normalizes, bool)) and micro_batches > 1:
        size = train.global_batch // train.micro_batch_count
        logger.info(
            f"batch norm takes its statistics over micro-batches of {size} samples on each "
            "rank, so that the number of ranks changes the result; train.micro_batches = "
            "1 takes the whole batch, or choose group norm"
        )


def check_built_model(config: Config, model: Model, replicas: int, *, host_memory: bool) -> RunInfo:
    """Reject the settings that conflict with a model, and return the run's properties so far."""
    localize_batch_norm(model, config.sync, replicas)
    run = config.run_info(
        ranks=replicas,
        needs_collective=model.needs_collective,
        host_memory=host_memory,
        autocasts=model.autocasts,
    )
    features = describe_layers(model)
    features["collective_layers"] = model.needs_collective and replicas > 1
    RunFeatures(config).check(features, run)
    config.sync.chosen.check(config.sync.options, run)
    return run


def localize_batch_norm(model: Model, sync: SyncConfig, ranks: int) -> None:
    """Make batch norm use each rank's own statistics if the strategy is asynchronous."""
    layers = [each for each in model.walk() if each.needs_collective]
    layers = [each for each in layers if each.has_batch_statistics or each.kind == TORCH]
    if not (layers and ranks > 1 and issubclass(sync.chosen, AsynchronousStrategy)):
        return
    for layer in layers:
        layer.needs_collective = False
        layer.state_differs = layer.kind != TORCH  # `PythonReplicas` averages a module's buffers
    model.needs_collective = any(layer.needs_collective for layer in model.walk())
    logger.info(
        f"batch norm is not synchronized, because the ranks of {sync.strategy} do not wait for "
        "each other: each uses the statistics of its own samples"
    )


def note_synchronized_batch_norm(config: ModelConfig, model: Model, strategy: AnyStrategy) -> None:
    """Log what synchronized batch norm costs on GPUs or with local steps, and the remedy."""
    kinds = {
        each.kind for each in model.walk() if each.has_batch_statistics and each.needs_collective
    }
    if not kinds or strategy.run.ranks <= 1:
        return
    has_setting = TORCH in kinds or not is_code(config.name)
    has_setting = has_setting and hasattr(config.options, "synchronized")
    setting = "model.synchronized = false" if has_setting else "BatchNorm(synchronized=False)"
    if strategy.averages_locally:
        if strategy.context.is_root:
            logger.notice(
                "synchronized batch norm communicates in every step, with 2 all-reduces per layer "
                f"and micro-batch, which local SGD and gossip are meant to avoid; {setting} uses "
                "the statistics of each rank"
            )
    elif model.ops.memory:
        delay = ", and delays the gradients until the backward pass ends" if TORCH in kinds else ""
        logger.info(
            f"synchronized batch norm costs 2 collectives per layer and micro-batch{delay}; "
            f"{setting} uses the statistics of each GPU, as PyTorch's DDP does"
        )


def build_optimizer(config: OptimConfig, parameters: Parameters, ops: Ops) -> Optimizer:
    """Build the optimizer with fresh state."""
    optimizer: Optimizer = config.chosen(parameters, ops, **asdict(config.options))
    return optimizer


def check_compression(config: SyncConfig, parameters: FlatParameters) -> None:
    """Raise ConfigError if the strategy would compress float64 gradients."""
    features = describe_strategy(config.chosen, config.options)
    reject_conflicts(features | {"float64": parameters.dtype == np.float64}, agreed=True)


def build_strategy(
    config: SyncConfig, parameters: FlatParameters, context: Context, run: RunInfo
) -> AnyStrategy:
    """Build the gradient synchronization strategy that `[sync]` selects. Collective."""
    check_compression(config, parameters)
    run = add_warmup(config, run)
    strategy: AnyStrategy = config.chosen(parameters, context, config.options, run)
    is_packed = getattr(strategy, "compressor", None) is not None or config.strategy == "gossip"
    is_on_gpu = parameters.ops.name == "torch" and parameters.ops.memory > 0
    if is_packed and is_on_gpu and context.size > 1 and context.is_root:
        from mpidl.collectives.device import warn_of_host_memory

        warn_of_host_memory("compression, masking and gossip use MPI")
    return strategy


def _tensors(saved: ckpt.Checkpoint, model: Model) -> ckpt.Buffers:
    """Return a checkpoint's parameters by name, and its buffers if their size fits `model`."""
    from mpidl.assembly.frozen import read_external

    values, tensors = saved.buffers["parameters"], {}
    for name, (start, shape) in saved.meta.parameters.items():
        tensors[name] = values[start : start + math.prod(shape)].reshape(shape)
    state, layout = saved.buffers.get("state"), stored_state_layout(model.parameters, saved.meta)
    if state is not None and state.size == layout.statistics:
        slots = [s for s in layout.state_slots.values() if not (s.spec.frozen or s.spec.external)]
        tensors |= {slot.spec.name: np.asarray(slot.view(state)) for slot in slots}
    return tensors | read_external(saved)


def fill_model(model: Model, config: ModelConfig, access: DataAccess, context: Context) -> None:
    """Load pretrained weights, if any, into an initialized model. Collective.

    Args:
        model: The model. If its number of outputs differs from the file's, the output layer keeps
            its initial values.
    """
    weights = config.weights
    # A file of weights does not name the seed of its module's constants.
    align_construction(model, 0 if weights else model.runtime.seed, context)
    if not weights:
        return
    with context.fail_together("loading weights"), access.file(Path(weights)):
        if Path(weights).suffix == ckpt.SUFFIX:
            saved = ckpt.read_checkpoint(Path(weights), ema=True, weights_only=True)
            from mpidl.models.weights import load_tensors

            left = load_tensors(model, _tensors(saved, model), weights, new_outputs=True)
            load_python_state(model, saved.state)
            load_parameters(model, saved.state.shared)
        else:
            from mpidl.models.weights import load_weights

            with nullcontext() if context.is_root else muted_warnings():
                left = load_weights(
                    model, weights, new_outputs=True, allow_pickle=config.allow_pickle
                )
    if left:
        from mpidl.models.weights.module import name_in_module

        names = ", ".join(name_in_module(model, name) for name in left)
        logger.info(f"not loaded from model.weights, because their shapes differ: {names}")
