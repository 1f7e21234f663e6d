"""Builds the components of a run (data, model, strategy, optimizer, step) from its settings.

A run has a standard step, with a task and a loss, or a custom step: a PyTorch module's own
`training_step`. The two differ in the model, the feed and the step, and share everything else.

Three groups of ranks appear here. Without model parallelism (`division` is None) they are equal.

* `context`: all ranks of the run.
* `data_ranks`: ranks that read different samples, and so split the global batch.
* `replicas`: ranks that hold the same parameters, and so sum their gradients.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from mpidl.assembly.build import (
    build_for_data,
    build_strategy,
    check_built_model,
    check_same_activations,
    check_same_model,
    create_model_ops,
    note_small_batch_norm,
    shard_modules,
)
from mpidl.assembly.custom_loss import parameter_layers
from mpidl.assembly.inputs import Inputs, choose_task, read_learned_grids
from mpidl.assembly.matching import (
    Levels,
    build_task_and_model,
    fit_run_transforms,
    measure_run_levels,
    settle_run_transforms,
    with_run_limits,
)
from mpidl.assembly.module_search import (
    InterfaceSearch,
    find_trial_samples,
    log_interface,
    note_unpassed_fields,
)
from mpidl.assembly.normalization import keep_pretrained_normalization
from mpidl.assembly.size_notes import note_size_limits
from mpidl.assembly.units import warn_of_unresolved_labels
from mpidl.backend import Ops
from mpidl.backend.select import falling_back_to_cpu
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.base.usercode.code import is_code
from mpidl.base.usercode.construction import constructing, construction_options
from mpidl.comm.context import Context
from mpidl.config import Config, LossConfig, SyncConfig
from mpidl.config.features import RunFeatures, describe_encryption
from mpidl.config.plan import RunPlan
from mpidl.data import Loader, Reader
from mpidl.data.admission import DataAccess, readers_of
from mpidl.data.loading.training import (
    Draw,
    WindowSize,
    build_sampler,
)
from mpidl.data.schema.field import is_cut
from mpidl.data.schema.grid import StoredGrids
from mpidl.data.storage.mixture import Mixture
from mpidl.models.summary import say_remarks
from mpidl.nn import FlatParameters, Loss, Model
from mpidl.sync import AnyStrategy, RunInfo
from mpidl.task import Task
from mpidl.task.rounding import keep_saved_rounding
from mpidl.task.spec import CUSTOM
from mpidl.task.transforms import InputTransforms
from mpidl.train.assemble_step import StepPieces, build_custom_step, build_standard_step
from mpidl.train.conventions import seed_module_generators, settle_conventions
from mpidl.train.evaluator import Evaluator, prepare_model
from mpidl.train.feed.batches import Feed
from mpidl.train.feed.data_sets import DataSets, choose_verification
from mpidl.train.feed.shares import RankSpeeds, choose_shares
from mpidl.train.micro_batches import choose_micro_batches, is_stored_instance, try_large_module
from mpidl.train.observers.events import Observers
from mpidl.train.optimization.build import (
    Rates,
    build_ema,
    build_run_optimizer,
    find_configuring_layer,
)
from mpidl.train.optimization.tables import select_sparse_tables
from mpidl.train.state.kept_choices import NEW_RUN, SavedChoices, kernels_of_run
from mpidl.train.step.engine import StepOptions, TrainingStep
from mpidl.train.torch_flags import prepare_cublas

if TYPE_CHECKING:
    from mpidl.parallel.ranks import Division
    from mpidl.train.feed.teacher import Teacher
    from mpidl.train.optimization.ema import WeightAverage
    from mpidl.train.optimization.module_optimizers import ModuleOptimizers
    from mpidl.train.privacy.steps import PrivateSteps


@dataclass(frozen=True)
class Parts:
    """The components of a run.

    Attributes:
        plan: The length, schedule and batch split, with the configuration in use.
        task: The learning task, which defines inputs, targets and metrics.
        teacher: The teacher model for distillation, if any.
        feed: Yields the training batches on the device.
        step: Runs the training steps; holds the model, strategy and optimizer.
        rate: Provides the learning rate of each step.
        evaluator: Evaluates the model on the validation set; None if no data is held out.
        shares: Detects stragglers and may rebalance the batch; None if speeds are not measured.
        private: The differential privacy mechanism, if any.
        ema: The moving average of the weights; None without `optim.ema`.
        unsplit_reason: Why one micro-batch is chosen for a new run that does not set
            `train.micro_batches`; otherwise empty.
        custom_loss: The user's loss, without the task's adaptations.
    """

    plan: RunPlan
    data: DataSets
    task: Task
    teacher: Teacher | None
    feed: Feed
    step: TrainingStep
    rate: Rates | ModuleOptimizers
    evaluator: Evaluator | None
    shares: RankSpeeds | None
    private: PrivateSteps | None
    ema: WeightAverage | None = None
    unsplit_reason: str = ""
    custom_loss: Loss | None = None

    @property
    def model(self) -> Model:
        return self.step.model

    @property
    def strategy(self) -> AnyStrategy:
        return self.step.strategy

    @property
    def steps(self) -> int:
        """Number of steps per epoch."""
        return self.feed.loader.steps

    @property
    def starts_fitted(self) -> bool:
        """Whether the initial model competes for best.h5: trained weights, or the linear path."""
        config = self.plan.config
        if self.evaluator is None:
            return False
        if weights := config.model.weights:
            return not is_stored_instance(weights)
        return bool(config.task.linear_path) and not is_code(config.model.name)

    @property
    def has_schedule(self) -> bool:
        """Whether the learning rate comes from `[optim]`, and not from the module."""
        return isinstance(self.rate, Rates)

    def evaluation_weights(self) -> AbstractContextManager[None]:
        """Return a context in which the model has the weights to evaluate. Collective.

        These are the EMA, or else the averaged weights of a schedule-free optimizer.
        """
        if self.ema is not None:
            return self.ema.applied()
        if isinstance(self.rate, Rates):
            return nullcontext()
        return self.rate.applied()


def assemble(
    config: Config, context: Context, observers: Observers, saved: SavedChoices = NEW_RUN
) -> Parts:
    """Open the datasets and build all components of a run. Collective.

    Args:
        observers: Notified before and after the forward and backward passes of each step.

    Raises:
        MpidlError: An input is missing, or settings and data do not match; on all ranks.
    """
    with _constructing_for_run(config, context.size):
        return _assemble_all(config, context, observers, saved)


def _constructing_for_run(config: Config, ranks: int) -> AbstractContextManager[None]:
    """Return a context in which a PyTorch module is constructed for training."""
    train = config.train
    external = None  # the module's size decides whether frozen weights stay outside the buffers
    if construction_options().conservative or config.parallel.divides_model:
        external = False
    passes = ranks
    if train.sets_micro_batches:
        passes = max(ranks, train.micro_batch_count)
    is_stage_2 = config.sync.strategy == "zero" and getattr(config.sync.options, "stage", 0) == 2
    return constructing(
        seed=train.seed,
        precision=train.precision,
        trains=True,
        external=external,
        shards_gradients=is_stage_2,
        frozen=config.model.frozen,
        samples=-(-train.global_batch // passes),
    )


def _assemble_all(
    config: Config, context: Context, observers: Observers, saved: SavedChoices
) -> Parts:
    RunFeatures(config).check(describe_encryption(context), agreed=True)
    data, has_step = open_data(config, context, saved)
    division = _divide_ranks(config, context)

    @falling_back_to_cpu
    def build() -> Parts:
        name, tf32 = config.backend.name, bool(config.backend.tf32)
        make_task = None
        if not has_step:
            make_task = partial(choose_task, data.train.manifest, config)
        sharding = partial(shard_modules, config, context)
        ops = create_model_ops(name, config.model, context, make_task, tf32=tf32, sharding=sharding)
        prepare_cublas(config.backend, ops)
        return assemble_on(
            config, data, division, ops, observers, build_strategy, has_step=has_step, saved=saved
        )

    with kernels_of_run(config, context):
        return build()


def assemble_on(
    config: Config,
    data: DataSets,
    division: Division | None,
    ops: Ops,
    observers: Observers,
    connect: Callable[[SyncConfig, FlatParameters, Context, RunInfo], AnyStrategy],
    *,
    has_step: bool,
    saved: SavedChoices = NEW_RUN,
) -> Parts:
    """Build the components of a run on open datasets and a backend. Collective.

    `mpidl submit` runs this function without MPI (see `rehearsal`). Code that it calls must check
    `Context.is_connected` before it uses a communicator directly.

    Args:
        connect: Builds the gradient synchronization strategy.
        has_step: Whether the run has a custom step.
    """
    context = data_ranks = replicas = data.context
    if division is not None:
        data_ranks, replicas = division.data_ranks, division.replicas
    if config.automatic_transforms:
        config = settle_run_transforms(config, data.train.manifest, context, has_step=has_step)
    # Each part needs the one before: the model decides the micro-batches, the feed the number of
    # steps, and the strategy which parameters the optimizer of this rank holds.
    if has_step:
        task, model = _build_custom_model(config, data, ops, saved)
    else:
        task, model = _build_standard_model(config, data, division, ops, saved)
    run = _connect_model(config, model, division, context)
    inputs = _build_inputs(config, data, task, model, division)
    config, reason = choose_micro_batches(
        config, model, data, has_step=has_step, saved=saved.micro_batches
    )
    teacher = private = None
    if config.task.distill.run:
        from mpidl.train.feed.teacher import open_teacher

        teacher = open_teacher(config, data.train, data.access, inputs, context)
    if config.privacy.is_on:
        private = _prepare_privacy(config, data.train, teacher, context)
    plan, feed = _build_feed(config, data, inputs, data_ranks, private, teacher)
    seed_module_generators(task, model, data_ranks.size * feed.local_micro_batches)
    run = _complete_run_info(run, plan, feed, context, division)
    select_sparse_tables(config, model, task, run)
    strategy = connect(config.sync, model.parameters, replicas, run)
    note_small_batch_norm(config.train, model, feed.local_micro_batches, context)
    options = _choose_step_options(config, inputs, feed.local_micro_batches, private)
    shares = None
    if division is None:
        shares = choose_shares(plan, feed, strategy, context)
    if shares is not None:
        options = replace(options, timed=shares.speedometer.time)
        observers = (*observers, shares.speedometer)
    optimizer = build_run_optimizer(config, model, strategy, context)
    pieces = StepPieces(data, task, feed, strategy, optimizer, options, observers)
    if has_step:
        step, evaluator, rate, loss = build_custom_step(config, pieces)
    else:
        step, evaluator, rate, loss = build_standard_step(config, pieces, teacher, division)
    _track_python_state(step, evaluator, private is not None, config.checkpoint.ignore)
    with context.fail_together("building the optimizer"):
        ema = build_ema(config, step, evaluator)
    return Parts(
        plan=plan,
        data=data,
        task=task,
        teacher=teacher,
        feed=feed,
        step=step,
        rate=rate,
        evaluator=evaluator,
        shares=shares,
        private=private,
        ema=ema,
        unsplit_reason=reason,
        custom_loss=loss,
    )


def _choose_step_options(
    config: Config, inputs: Inputs, micro_batches: int, private: PrivateSteps | None
) -> StepOptions:
    return StepOptions(
        micro_batches=micro_batches,
        clip_norm=config.optim.clip_norm,
        scale_loss=config.train.precision == "float16",
        graphs=config.backend.graphs,
        seed=config.train.seed,
        through=inputs.task.through_steps(inputs.model),
        private=private,
        queued=config.fault.mode == "off"
        and config.train.shares != "measured"
        and not config.train.skip_nonfinite
        and not config.optim.changes_momentum,  # a CUDA graph would keep the first momentum
        ahead=not config.checkpoint.memory_steps,
        skip_nonfinite=config.train.skip_nonfinite > 0,
    )


def _divide_ranks(config: Config, context: Context) -> Division | None:
    """Return the model-parallel layout, or None for pure data parallelism. Collective."""
    if not config.parallel.divides_model and config.parallel.data in (-1, context.size):
        return None
    from mpidl.parallel.ranks import divide_ranks

    return divide_ranks(config.parallel, context)


def _track_python_state(
    step: TrainingStep, evaluator: Evaluator | None, is_private: bool, ignored: tuple[str, ...]
) -> None:
    """Keep the Python attributes of the user's modules and loss equal on all ranks.

    Logs a warning for state that may differ from training in a single process.
    """
    replicas = step.shared.python
    replicas.unfrozen = step.dynamic.unfrozen.optimizers
    replicas.is_private = is_private
    replicas.ignored = ignored
    replicas.check_evaluation(is_needed=evaluator is not None)
    replicas.warn_at_start(step.micro_batches)
    if evaluator is not None:
        evaluator.afterwards = replicas.synchronize


def open_data(
    config: Config, context: Context, saved: SavedChoices = NEW_RUN
) -> tuple[DataSets, bool]:
    """Open the datasets of a run. Collective.

    Returns:
        The datasets, and whether the model is a PyTorch module with its own `training_step`.
    """
    with context.fail_together("preparing the keys"):
        config.security.apply()
    with context.fail_together("reading security.trusted"):
        access = DataAccess.of(config.security)
    context.on_root(lambda: access.require("train"), "asking the policy")
    has_step, custom, settings = False, None, config.data
    if is_code(config.model.name) or config.task.name == CUSTOM:
        with context.fail_together("setting up the model"), shard_modules(config, context):
            from mpidl.assembly.custom.build import is_custom

            has_step = is_custom(config)
    if config.data.custom_splits or config.data.source:
        from mpidl.train.feed.custom_data import open_custom_readers

        custom, settings = open_custom_readers(config, context, collates=has_step)
    verification = choose_verification(config)

    def read_learned() -> StoredGrids | None:
        return saved.grids or read_learned_grids(config)

    data = DataSets(settings, config.stage, access, context, custom, verification, read_learned)
    if "patch" in config.augment.entries and not has_step:
        data.prepare_patches()
    if is_code(config.model.name) or has_step:
        data.train.verify_together([0])  # every rank tries the model on the first samples
    return data, has_step


def _build_custom_model(
    config: Config, data: DataSets, ops: Ops, saved: SavedChoices
) -> tuple[Task, Model]:
    """Wrap a module that has its own `training_step`. Collective."""
    reader, context = data.train, data.context
    sharding = shard_modules(config, context)
    with context.fail_together("setting up the model"), sharding:
        from mpidl.assembly.custom.batches import select_fields
        from mpidl.assembly.custom.build import build_step_model
        from mpidl.assembly.custom.settings import check_settings
        from mpidl.task.custom import describe_inputs

        check_settings(config)

        def examine(layer: object) -> None:
            select_fields(config.data, reader, ", ".join(config.data.folders))
            try_large_module(config, data, ops, layer)

        model = build_step_model(config.model, ops, config.train.precision, examine)
        task = config.task.create(describe_inputs(reader.manifest))
    return settle_conventions(config, task, model, data, saved.conventions), model


def _build_standard_model(
    config: Config, data: DataSets, division: Division | None, ops: Ops, saved: SavedChoices
) -> tuple[Task, Model]:
    """Choose the task, and build this rank's part of a model for it. Collective."""
    reader, context = data.train, data.context
    loss = None
    if _has_trained_loss(config, ops, context):
        loss = config.loss
    levels = measure_run_levels(config, reader, context)
    transforms = saved.transforms or fit_run_transforms(config, reader, levels, context)
    # The buckets of a module are gathered on demand only if it is all that the model holds.
    sharding = nullcontext() if loss else shard_modules(config, context)
    with context.fail_together("setting up the model"), sharding:
        task, model = _match_task_and_model(
            config, reader, division, ops, loss, levels, transforms, saved.label_orders
        )
    if is_code(config.model.name) or is_code(config.loss.name) or config.loss.name == "bce":
        task = settle_conventions(config, task, model, data, saved.conventions)
    if saved.statistics is not None:
        fields = reader.manifest.fields
        task = task._copy_with_input_spec(keep_saved_rounding(task.spec, saved.statistics, fields))
    return with_run_limits(config, task, reader, context), model


def _connect_model(
    config: Config, model: Model, division: Division | None, context: Context
) -> RunInfo:
    """Connect the parts of a split model, check it, and return a partial `RunInfo`. Collective."""
    replicas = context
    with context.fail_together("setting up the model"):
        if division is not None:
            replicas = division.replicas
            division.connect(model)
            for note in division.notes():
                logger.info(note)
        on_host = model.ops.name == "numpy"
        return check_built_model(config, model, replicas.size, host_memory=on_host)


def _build_inputs(
    config: Config, data: DataSets, task: Task, model: Model, division: Division | None
) -> Inputs:
    """Return what converts this rank's stored samples into the model's inputs. Collective."""
    reader, context = data.train, data.context
    if config.model.weights or is_code(config.model.name):
        keep_pretrained_normalization(task, reader.fields, config, model, context)
    is_custom_data = config.data.custom_splits or config.data.source
    if division is None or config.augment.entries or is_custom_data:
        return Inputs(task, model)
    from mpidl.assembly.model_parallel import RankSamples, find_local_rows

    rows = find_local_rows(task, RankSamples(model, division))
    if rows is not None:  # with sequence parallelism, each rank reads only its rows
        rows.select(reader)
    return Inputs(task, model, rows)


def _has_trained_loss(config: Config, ops: Ops, context: Context) -> bool:
    """Return whether the loss has trainable parameters, and log their names. Collective."""
    if not is_code(config.loss.name):
        return False
    with context.fail_together("constructing the loss"):
        layers = parameter_layers(config.loss, ops)
        RunFeatures(config).check({"trained_loss": bool(layers)})
    for layer in layers:
        names = list_names([spec.name for spec in layer.declare(())])
        logger.info(f"the parameters of the loss are trained with the model: {names}")
    return bool(layers)


def _match_task_and_model(
    config: Config,
    reader: Reader | Mixture,
    division: Division | None,
    ops: Ops,
    loss: LossConfig | None,
    levels: Levels,
    transforms: InputTransforms,
    resumed_orders: Sequence[tuple[int, ...]],
) -> tuple[Task, Model]:
    def build(task: Task) -> Model:
        search = InterfaceSearch(config)
        precision = config.train.precision
        if is_code(config.model.name):
            from mpidl.assembly.samples import offer_samples

            note_unpassed_fields(task, config, reader.manifest)
            search.samples = offer_samples(reader, task, config)
        if division is None:
            return build_for_data(config.model, task, ops, precision, None, loss, search)
        from mpidl.train.step.divided import check_divisible

        check_divisible(config, task)
        return build_for_data(config.model, task, ops, precision, division.divide, loss, search)

    task, model = build_task_and_model(config, reader, levels, build, transforms, resumed_orders)
    if task.spec.tiles and "patch" not in config.augment.entries:
        # Training takes whole samples.
        prepare_model(model, config.model, task, find_trial_samples(model))
    reader.select(task.spec.field_names)
    if is_code(config.model.name) or config.data.collate or config.data.ragged != "pad":
        from mpidl.assembly.custom.settings import check_standard

        check_standard(config, model)
    if "torch" in sys.modules:  # otherwise no layer can come from a module
        from mpidl.assembly.samples import verify_conversion

        verify_conversion(reader, task, model)
    say_remarks(model)
    log_interface(task, config.task.prediction)
    by_channel = config.data.normalize != "field" and config.data.std is None
    note_size_limits(
        task.spec, reader.manifest, by_channel=by_channel, has_held_out=bool(config.data.held_out)
    )
    warn_of_unresolved_labels(task, model, 'set train.precision = "float64"')
    names = [n for n in task.spec.field_names if reader.fields[n].dtype in ("float16", "float32")]
    if names and model.parameters.dtype == "float64":
        logger.info(
            f"the model computes in float64, but {', '.join(names)} are stored in float32; to keep "
            "all digits, shard float64 arrays instead of a table"
        )
    return task, model


def _complete_run_info(
    run: RunInfo, plan: RunPlan, feed: Feed, context: Context, division: Division | None
) -> RunInfo:
    """Add the step counts to `run`, and check that all ranks have matching models. Collective."""
    backends = set(context.allgather_object(feed.inputs.model.ops.name, str))
    run = replace(run, epoch_steps=feed.loader.steps, mixed=len(backends) > 1)
    run = replace(run, micro_batches=feed.micro_batches, total_steps=plan.total_steps)
    if find_configuring_layer(feed.inputs.model) is not None:
        run = replace(run, optimizer="")  # [optim] does not describe the module's optimizers
    if division is None:
        check_same_model(feed.inputs.model, context)
    else:
        check_same_activations(feed.inputs.model, context)
    if division is None or division.expert.size == 1:
        return run
    # ranks with other experts have other micro-batches
    return replace(run, micro_batches=feed.local_micro_batches * division.replicas.size)


def _prepare_privacy(
    config: Config, reader: Reader | Mixture, teacher: Teacher | None, context: Context
) -> PrivateSteps | None:
    """Set up differential privacy, and log what its guarantee does not cover. Collective."""
    from mpidl.train.privacy.steps import prepare

    if teacher is not None:
        context.on_root(lambda: teacher.check_private(readers_of(reader)), "checking the teacher")
    pretrained = {"the model of model.weights": config.model.weights, "the teacher": teacher}
    for source in [name for name, is_used in pretrained.items() if is_used]:
        logger.info(f"epsilon does not cover what {source} has learned from its data")
    if any(map(is_cut, reader.fields.values())):
        logger.info("epsilon applies per sample, but a point of the series may be in many samples")
    train, samples = config.train, len(reader)
    steps = RunPlan.for_samples(config, samples).last_step
    return prepare(config.privacy, samples, train.global_batch, steps, context)


def _build_feed(
    config: Config,
    datasets: DataSets,
    inputs: Inputs,
    data_ranks: Context,
    private: PrivateSteps | None,
    teacher: Teacher | None,
) -> tuple[RunPlan, Feed]:
    """Plan the run, and build the sampler, loader and augmentation of its data. Collective."""
    data, sync, train = config.data, config.sync, config.train
    reader, context = datasets.train, datasets.context
    labels = [name for name, field in reader.fields.items() if field.role == "label"]
    label = next(iter([field.name for field in inputs.spec.target.fields] or labels), None)
    if not label and isinstance(data.label, str):
        label = data.label
    draw = Draw(data.weights, data.balance, data.epoch_samples, label)
    strata = draw.strata(reader, data_ranks)
    ranks = sync.chosen.training_ranks(sync.options, data_ranks.size)
    with context.fail_together("setting up the inputs"):
        sampler = build_sampler(
            reader,
            strata,
            global_batch=train.global_batch,
            ranks=(min(data_ranks.rank, ranks - 1), ranks),
            seed=train.seed,
            shuffle=data.shuffle,
            window_bytes=WindowSize(*data.window_size),
            pairs=config.augment.pairs,
        )
        sampler = replace(sampler, order=data.sample_order, drop_last=bool(data.drop_last))
        if private:
            sampler = private.sampler(sampler)
        augmented = None
        if config.augment.entries:
            from mpidl.train.feed.augmentation import augment

            augmented = augment(config.augment, config.model, train.seed, inputs, teacher)
    sampler.fetch_members()
    plan = RunPlan(config, sampler.steps, data_ranks.size)
    loader = datasets.open_loader(sampler, data_ranks, plan.micro_batches)
    if inputs.spec.transforms or any(f.permutation and f.missing for f in inputs.spec.features):
        loader.missing = inputs.task.missing_in(reader.fields)
    feed = Feed(loader, sampler, inputs, plan.micro_batches, augmented=augmented)
    if inputs.spec.task == CUSTOM:
        with context.fail_together("setting up the batches"):
            from mpidl.train.feed.custom_step import CustomStepFeed

            feed = CustomStepFeed(loader, inputs, config, plan.micro_batches)
    # Without this, a failed read would leave the other ranks blocked in a synchronized layer.
    is_custom_data = type(loader) is not Loader
    if data_ranks is context and (is_custom_data or inputs.model.needs_collective):
        feed.ranks = context
    return plan, feed
