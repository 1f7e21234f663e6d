"""Save and restore the checkpoints of custom loops, in the format of `mpidl train`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import msgspec

from mpidl import checkpoint as ckpt
from mpidl.assembly.handbuilt.metadata import ModelDescriber, name_loss
from mpidl.assembly.inputs import choose_task
from mpidl.base.log import logger, route_messages
from mpidl.checkpoint import loops
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.checkpoint.origin import JobOrigin
from mpidl.checkpoint.snapshot.run_arrays import RunArrays, collect_state, keep_usable, log_dropped
from mpidl.comm.context import Context
from mpidl.config import Config, ModelConfig, SyncConfig
from mpidl.config.sections import DataConfig, LossConfig, OptimConfig
from mpidl.data.loading.sampler import automatic_windows
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import FORMAT, VERSION, Manifest
from mpidl.errors import CheckpointError, MpidlError
from mpidl.nn import Loss, Model
from mpidl.optim import OPTIMIZERS, SGD, Optimizer, RunState, Stateful
from mpidl.options import Place
from mpidl.sync import AnyStrategy
from mpidl.task import InputSpec

INPUTS, TARGETS = "x", "y"  # default field names
Tree = dict[str, Any]


def name_optimizer(optimizer: Optimizer) -> str:
    """Return the name of a built-in optimizer in [optim], or ""."""
    return next((name for name in OPTIMIZERS if OPTIMIZERS[name] is type(optimizer)), "")


def configure_loop(optimizer: Optimizer, sync: SyncConfig) -> Config:
    """Return the settings of a run that gets the same recommended values as this loop."""
    is_sgd = isinstance(optimizer, SGD)  # the recipes treat all other optimizers as Adam
    optim = OptimConfig.read({"name": "sgd" if is_sgd else "adam"}, Place(("optim",)))
    return Config(data=DataConfig(train=""), optim=optim, sync=sync)


def describe_loop(
    model: Model, loss: Loss | None, optimizer: Optimizer, sync: SyncConfig
) -> tuple[Tree, Tree]:
    """Return the configuration and input specification to store in a checkpoint.

    The input specification is empty unless the model and the loss are both built in.
    `ModelDescriber` describes all other models.
    """
    name = name_optimizer(optimizer)
    optim = {"name": name, **msgspec.to_builtins(optimizer.options)} if name else {}
    config = Config(
        data=DataConfig(train=""),
        optim=OptimConfig.read(optim, Place(("optim",))),
        sync=sync,
    )
    loss_section = name_loss(loss)
    if model.description is None or not loss_section or loss is None:
        return config.to_tree(), {}
    model_section = {"name": model.description.name, **model.description.options}
    config = msgspec.structs.replace(
        config,
        model=ModelConfig.read(model_section, Place(("model",))),
        loss=LossConfig.read(loss_section, Place(("loss",))),
    )
    try:
        spec = _spec(model, loss, config)
    except MpidlError:  # no task supports these outputs or targets
        return config.to_tree(), {}
    return config.to_tree(), msgspec.to_builtins(spec)


def _spec(model: Model, loss: Loss, config: Config) -> InputSpec:
    """Return the input specification that `mpidl train` would infer for this model and loss."""
    shape, classes = model.output_shape, model.output_shape[-1]
    tokens = classes if model.takes_ids else None
    fields = {
        INPUTS: Field(
            "int64" if tokens else "float32", model.input_shape, "feature", classes=tokens
        )
    }
    if loss.targets == "values":
        fields[TARGETS] = Field("float32", shape, "label")
    elif not tokens or len(shape) == 1:
        fields[TARGETS] = Field("int64", shape[:-1], "label", classes=classes)
    return choose_task(Manifest(FORMAT, VERSION, "shards", 0, fields, ()), config).spec


# Entries and sections of the run state
VALUES, STEPS, LOOP, LOOP_VALUES = "values", "steps", "loop", "loop_values"
PASSES = "training_passes"  # since the last update; they select the next dropout masks
SUFFIX = ".h5"


@dataclass(frozen=True)
class Resumed:
    """The result of `DistributedOptimizer.resume`.

    Attributes:
        step: The step that was given to `save`.
        values: The additional values given to `save`, by name. Each rank gets its own values back.
            Values that differed between ranks are missing if the number of ranks has changed.
        path: The file that was loaded.
    """

    step: int
    values: dict[str, Any]
    path: Path


class LoopCheckpoints:
    """Saves and restores a model, its optimizer and its strategy. Its methods are collective.

    Args:
        describer: The model, with its loss and normalization if they are known.
        optimizer: The optimizer on the shard of this rank.
        stateful: Further parts whose state is saved, by section name.
    """

    def __init__(
        self,
        describer: ModelDescriber,
        optimizer: Optimizer,
        strategy: AnyStrategy,
        stateful: dict[str, Stateful],
        sync: SyncConfig,
    ) -> None:
        self.context: Context = strategy.context
        self.model = model = describer.model
        self.describer = describer
        self.strategy = strategy
        self.stateful: dict[str, Stateful] = {"strategy": strategy, **stateful}
        self.sync = sync
        self.arrays = RunArrays(model, optimizer, strategy, self.context)
        self.lock = LoopLock()

    # --- saving ---
    def state(self) -> RunState:
        """Return the state of all `stateful` objects. Call it before synchronizing the ranks."""
        return collect_state(self.stateful)

    def load_state(self, state: RunState) -> None:
        """Restore the result of `state`."""
        for name, part in self.stateful.items():
            part.load_state(state.take_section(name))

    def prepare(self, target: Path, step: int, *, accepts: bool) -> Path:
        """Return the file for a save to a directory, which is locked, or to a file "NAME.h5"."""
        if target.suffix == SUFFIX:
            return target
        path = ckpt.checkpoint_path(_checkpoint_folder(target), step)
        self.lock.before_save(path.parent, step, self.context, accepts)
        return path

    def write(
        self,
        path: Path,
        step: int,
        state: RunState,
        finish: Callable[[], None],
    ) -> None:
        """Write a checkpoint. The parameters must be identical on all ranks.

        Args:
            finish: Called on rank 0 when the file is complete.
        """
        meta = self._meta(step, path)
        selected = self.arrays.select(meta, state)
        on_host = self.model.ops.name == "numpy"
        snapshot = selected if on_host else selected.copy(self.model.ops.to_host)
        ckpt.begin_writing(path, snapshot, self.context, finish).finish()

    @cached_property
    def _origin(self) -> JobOrigin:
        return JobOrigin.of((), self.model.ops, self.context)

    def _meta(self, step: int, path: Path) -> ckpt.Meta:
        # The fields of a normalization replace those that a loss implies.
        loss = None if self.describer.normalization else self.describer.loss
        config, inputs = describe_loop(self.model, loss, self.arrays.optimizer, self.sync)
        origins = (self._origin,) if self.context.is_root else ()
        meta = self.arrays.describe(config, step, inputs=inputs, origins=origins)
        meta = msgspec.structs.replace(meta, has_automatic_windows=automatic_windows.is_enabled)
        if self.context.is_root:  # only its metadata is written
            try:
                described = self.describer.complete(meta, path)
                msgspec.json.encode(described)
                return described
            except Exception as error:  # a job must not be lost for its description
                logger.warning(f"{path} can be resumed, but has no model description: {error}")
        return meta

    # --- resuming ---
    def load(
        self, source: Path, complete: Callable[[Path, ckpt.Snapshot], None]
    ) -> tuple[Path, ckpt.Snapshot] | None:
        """Read a file, or a directory's newest intact one; see `load_for_loop`. None if absent."""
        loops.require_permission("train", self.context)
        place = self.context.on_root(lambda: _find(source), f"looking into {source}", str)
        is_file = Path(place or source).suffix == SUFFIX
        if not is_file:
            # A folder with checkpoints may be the common starting point of several jobs.
            self.lock.before_restore(Path(place or source), self.context, will_save=not place)
        if not place:
            return None
        return loops.load_for_loop(Path(place), self.context, is_file=is_file, complete=complete)

    def restore(self, path: Path, snapshot: ckpt.Snapshot) -> tuple[RunState, int]:
        """Restore the model, optimizer and strategy. Return the other state and the step count."""
        # `LoopState` decides which of the per-rank values are lost.
        prefixes = f"{VALUES}.", f"{LOOP_VALUES}."
        local = {n: arrays for n, arrays in snapshot.meta.own.items() if not n.startswith(prefixes)}
        without_values = msgspec.structs.replace(snapshot.meta, own=local)
        with route_messages(logger.notice if self.context.is_root else None):
            self._check(snapshot.meta, set(snapshot.datasets), str(path))
            note = partial(_log_normalization, snapshot.meta, str(path))
            self.context.on_root(note, f"reading the normalization of {path}")
            state = self.arrays.fill([snapshot])
            state = keep_usable(state, without_values, self.sync, self.arrays)
            optimizer_steps = int(state.take_number(STEPS, snapshot.meta.step))
            self.arrays.optimizer.count = optimizer_steps
            self.strategy.start()
            self.load_state(state)
            unused = [name for name in state.names() if name.startswith("strategy.")]
            log_dropped(unused, "the loop has other settings now")
        automatic_windows.restore(snapshot.meta.has_automatic_windows)
        return state, optimizer_steps

    def _check(self, meta: ckpt.Meta, datasets: set[str], file: str) -> None:
        """Reject a checkpoint of another model or optimizer, on all ranks."""
        expected = self.arrays.layout()
        if meta.parameters != expected:
            names = dict.fromkeys((*expected, *meta.parameters))
            name = next(name for name in names if expected.get(name) != meta.parameters.get(name))
            shapes = [
                f"of shape {tuple(layout[name][1])}" if name in layout else "missing"
                for layout in (expected, meta.parameters)
            ]
            raise CheckpointError(
                f"belongs to another model: {name} is {shapes[0]} in the model, but "
                f"{shapes[1]} in the file",
                file=file,
                remedy="build the model that was saved, or save to another directory",
                agreed=True,
            )
        buffers = {name for name in datasets if not name.startswith((ckpt.OWN, ckpt.SHARED))}
        if self.arrays.names() != buffers - {"parameters"}:
            raise CheckpointError(
                f"was saved with an optimizer other than {type(self.arrays.optimizer).__name__}",
                file=file,
                remedy="resume with the optimizer that it was saved with; to start a new "
                "optimizer, take the model from mpidl.load_model(FILE).model",
                agreed=True,
            )


def _checkpoint_folder(folder: Path) -> Path:
    """Return the checkpoint directory; runs of `mpidl train` use a subdirectory."""
    inner = folder / "checkpoints"
    return inner if inner.is_dir() else folder


def _find(source: Path) -> str:
    """Return the checkpoint file or directory, or "" if there is no checkpoint yet."""
    if source.is_file():
        return str(source)
    home = _checkpoint_folder(source)
    return str(home) if ckpt.list_checkpoints(home) else ""


def _log_normalization(meta: ckpt.Meta, file: str) -> None:
    """Log each field that `mpidl train` normalized, with its mean and std."""
    spec = ckpt.read_input_spec(meta, file) if meta.inputs and meta.network is None else None
    for field in (*spec.features, *spec.target.fields) if spec else ():
        if {*field.mean} != {0.0} or {*field.std} != {1.0}:
            mean, std = (
                ", ".join(f"{x:g}" for x in values[:4]) for values in (field.mean, field.std)
            )
            logger.status(
                f"the model was trained on {field.name!r} as (value - mean) / std, with mean "
                f"{mean} and std {std}: normalize it in the same way"
            )
