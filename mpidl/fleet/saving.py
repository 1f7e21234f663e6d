"""Checkpoints of loops of one's own: the files that `mpidl train` writes, by the same code."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.python_state import modules_of
from mpidl.checkpoint.file.format import version_for
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.checkpoint.origin import JobOrigin
from mpidl.checkpoint.snapshot.run_arrays import RunArrays, collect_state, keep_usable, say_dropped
from mpidl.comm.context import Context
from mpidl.config import Config, ModelConfig, SyncConfig
from mpidl.config.sections import DataConfig, LossConfig, OptimConfig
from mpidl.data.admission import Admission
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import FORMAT, VERSION, Manifest
from mpidl.distributed import values as plain
from mpidl.errors import CheckpointError, ConfigError, MpidlError
from mpidl.log import logger, route_messages
from mpidl.models.defaults import shorten
from mpidl.nn import LOSSES, Loss, Model
from mpidl.optim import OPTIMIZERS, Optimizer, RunState, Stateful
from mpidl.options import Place
from mpidl.storage import current_operation
from mpidl.sync import AnyStrategy
from mpidl.task import InputSpec
from mpidl.train.step.shared_state import SharedState

INPUTS, TARGETS = "x", "y"  # what fields of a data set are called that the loop has no names for
Tree = dict[str, Any]


def describe_loop(
    model: Model, loss: Loss | None, optimizer: Optimizer, sync: SyncConfig
) -> tuple[Tree, Tree]:
    """Configuration and inputs, as checkpoints of `mpidl train` have them.

    Args:
        loss: What it is trained with, if the loop has said so.

    Returns:
        Both; the inputs are empty where model or loss are not known by name.
    """
    name = next((name for name in OPTIMIZERS if OPTIMIZERS[name] is type(optimizer)), None)
    optim = {"name": name, **msgspec.to_builtins(optimizer.options)} if name else {}
    config = Config(
        data=DataConfig(train=""),
        optim=OptimConfig.read(optim, Place(("optim",))),
        sync=sync,
    )
    known = next((name for name in LOSSES if loss and LOSSES[name] is type(loss)), None)
    if model.description is None or known is None or loss is None:
        return config.to_tree(), {}
    made = {"name": model.description.name, **model.description.options}
    trained = {"name": known, **msgspec.to_builtins(loss.options)}
    config = msgspec.structs.replace(
        config,
        model=ModelConfig.read(made, Place(("model",))),
        loss=LossConfig.read(trained, Place(("loss",))),
    )
    try:
        spec = _spec(model, loss, config)
    except MpidlError:  # outputs or targets of a kind that no task has
        return config.to_tree(), {}
    return config.to_tree(), msgspec.to_builtins(spec)


def _spec(model: Model, loss: Loss, config: Config) -> InputSpec:
    """What `mpidl train` would make of a data set with inputs and targets of these shapes."""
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


VALUES, STEPS = "values", "steps"  # sections of the run state
SUFFIX = ".h5"


@dataclass(frozen=True)
class Resumed:
    """Where a loop goes on.

    Attributes:
        step: The step that `save` was given.
        values: What else was given to it, by name. What differed between ranks has each of them
            back as it had it, and is missing where there are more or fewer ranks now.
    """

    step: int
    values: dict[str, Any]
    path: Path


class LoopCheckpoints:
    """Saves and restores a model, its optimizer and its strategy. Its methods are collective.

    Args:
        loss: What it is trained with, if that is known.
        optimizer: The optimizer on the shard of this rank.
        stateful: Further parts whose state is saved, by section name.
    """

    def __init__(
        self,
        model: Model,
        loss: Loss | None,
        optimizer: Optimizer,
        strategy: AnyStrategy,
        stateful: dict[str, Stateful],
        sync: SyncConfig,
    ) -> None:
        self.context: Context = strategy.context
        self.model = model
        self.loss = loss
        self.strategy = strategy
        self.stateful: dict[str, Stateful] = {"strategy": strategy, **stateful}
        self.sync = sync
        self.arrays = RunArrays(model, optimizer, strategy, self.context)
        self.lock = LoopLock()

    # --- saving ---
    def state(self) -> RunState:
        """All but the buffers over the whole model; asked for before the ranks synchronize."""
        return collect_state(self.stateful)

    def load_state(self, state: RunState) -> None:
        """Go on from what `state` returned."""
        for name, part in self.stateful.items():
            part.load_state(state.take_section(name))

    def write(
        self,
        target: Path,
        step: int,
        state: RunState,
        taken: int,
        values: dict[str, Any],
        keep: int,
    ) -> Path:
        """Write a checkpoint; all ranks hold the same parameters now.

        Args:
            target: A folder, or a file whose name ends in ".h5".
            step: For the name of the file in a folder, and for who resumes.
            state: What `state` has returned, with what differed between the ranks.
            taken: Steps of the optimizer.
            values: What else belongs to this rank.
            keep: How many of the newest ones stay in the folder; 0: all.

        Returns:
            The file.
        """
        state.set_numbers(own=True, **{STEPS: taken})
        state.add(VALUES, self._pack(values))
        for part in self.stateful.values():
            if isinstance(part, SharedState):
                state = part.complete(state)
        selected = self.arrays.select(self._meta(step), state)
        on_host = self.model.ops.name == "numpy"
        held = selected if on_host else selected.copy(self.model.ops.to_host)
        single = target.suffix == SUFFIX
        path = target if single else ckpt.checkpoint_path(_home(target), step)
        if not single:
            self.lock.before_save(path.parent, self.context)
        finish = (lambda: None) if single else partial(_tidy, path, step, keep)
        ckpt.begin_writing(path, held, self.context, finish).finish()
        return path

    def _pack(self, values: dict[str, Any]) -> RunState:
        """Values as arrays of bytes: shared where all ranks have the same."""
        with self.context.fail_together("saving the values of the loop"):
            packed = {name: _encode(name, value) for name, value in values.items()}
        digests = {name: hashlib.sha256(raw).digest() for name, raw in packed.items()}
        everywhere = self.context.allgather_object(digests, dict[str, bytes])
        state = RunState()
        for name, raw in packed.items():
            same = all(one.get(name) == digests[name] for one in everywhere)
            (state.shared if same else state.own)[name] = np.frombuffer(raw, np.uint8)
        return state

    @cached_property
    def _origin(self) -> JobOrigin:
        return JobOrigin.of((), self.model.ops, self.context)

    def _meta(self, step: int) -> ckpt.Meta:
        config, inputs = describe_loop(self.model, self.loss, self.arrays.optimizer, self.sync)
        config["model"] = shorten(config["model"])
        version = ckpt.VERSION if modules_of(self.model) else version_for(config)
        origins = (self._origin,) if self.context.is_root else ()
        return self.arrays.describe(config, step, version=version, inputs=inputs, origins=origins)

    # --- resuming ---
    def read(self, source: Path) -> tuple[Resumed, int] | None:
        """Fill model, optimizer and strategy from a checkpoint.

        Args:
            source: The file; or a folder, whose newest intact one is taken.

        Returns:
            Where the loop goes on, and the steps that the optimizer has taken; None: there is no
            checkpoint yet.
        """
        self.context.on_root(lambda: current_operation().require("train"), "asking the policy")
        place = self.context.on_root(lambda: _find(source), f"looking into {source}", str)
        if Path(place or source).suffix != SUFFIX:
            # A folder with checkpoints may be the common starting point of several jobs.
            self.lock.before_restore(Path(place or source), self.context, will_save=not place)
        if not place:
            return None
        self.context.on_root(lambda: current_operation().require("resume"), "asking the policy")
        gate = Admission.of_site()
        with route_messages(logger.notice if self.context.is_root else None):
            if Path(place).suffix == SUFFIX:
                path, held = Path(place), ckpt.load_snapshot(Path(place), self.context, gate.file)
            else:
                path, held = ckpt.load_newest(Path(place), self.context, gate.file)
            self._check(held.meta, set(held.datasets), str(path))
            for text in _normalized(held.meta, str(path)):
                logger.status(text)
            state = self.arrays.fill([held])
            state = keep_usable(state, held.meta, self.sync, self.arrays)
            taken = int(state.take_number(STEPS, held.meta.step))
            values = state.take_section(VALUES)
            self.arrays.optimizer.count = taken
            self.strategy.start()
            self.load_state(state)
            ours = [name for name in state.names() if name.startswith("strategy.")]
            say_dropped(ours, "the loop has other settings now")
        found = {name: _decode(name, values.take(name), str(path)) for name in [*values.names()]}
        return Resumed(held.meta.step, found, path), taken

    def _check(self, meta: ckpt.Meta, datasets: set[str], file: str) -> None:
        """Refuse a checkpoint of another model or optimizer. All ranks come to the same result."""
        own = self.arrays.layout()
        if meta.parameters != own:
            names = dict.fromkeys((*own, *meta.parameters))
            name = next(name for name in names if own.get(name) != meta.parameters.get(name))
            shapes = [
                f"of shape {tuple(one[name][1])}" if name in one else "missing"
                for one in (own, meta.parameters)
            ]
            raise CheckpointError(
                f"belongs to another model: {name} is {shapes[0]} here, and {shapes[1]} there",
                file=file,
                remedy="make the model that it was saved from, or save to another folder",
                agreed=True,
            )
        buffers = {name for name in datasets if not name.startswith((ckpt.OWN, ckpt.SHARED))}
        if self.arrays.names() != buffers - {"parameters"}:
            raise CheckpointError(
                f"was saved with another optimizer than {type(self.arrays.optimizer).__name__}",
                file=file,
                remedy="resume with the optimizer that it was saved with",
                agreed=True,
            )


def _home(folder: Path) -> Path:
    """Where a folder has its checkpoints: those of `mpidl train` in one of their own."""
    inner = folder / "checkpoints"
    return inner if inner.is_dir() else folder


def _find(source: Path) -> str:
    """A file, or a folder with checkpoints; "": nothing is there yet."""
    if source.is_file():
        return str(source)
    home = _home(source)
    return str(home) if ckpt.list_checkpoints(home) else ""


def _normalized(meta: ckpt.Meta, file: str) -> Iterator[str]:
    """What the loop has to do with its samples, which `mpidl train` did by itself."""
    spec = ckpt.read_input_spec(meta, file) if meta.inputs else None
    for field in (*spec.features, *spec.target.fields) if spec else ():
        if {*field.mean} != {0.0} or {*field.std} != {1.0}:
            mean, std = (", ".join(f"{x:g}" for x in one[:4]) for one in (field.mean, field.std))
            yield (
                f"the model was trained on {field.name!r} as (value - mean) / std, with mean "
                f"{mean} and std {std}: give it such values"
            )


def _tidy(path: Path, step: int, keep: int) -> None:
    """What is newer belongs to another course of the loop; what is older may be too much."""
    with route_messages(logger.notice):
        ckpt.set_aside_later(path.parent, path, step)
    if keep:
        ckpt.retain(path, keep=keep)


def _encode(name: str, value: Any) -> bytes:
    try:
        return plain.encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"{name} cannot be saved: {error}",
            where="save",
            remedy="give numbers, texts, bytes, arrays, and lists and dictionaries of them; of a "
            "random generator its bit_generator.state",
        ) from error


def _decode(name: str, raw: NDArray[Any] | None, file: str) -> Any:
    try:
        return plain.decode(b"" if raw is None else raw.tobytes())
    except Exception as error:
        raise CheckpointError(
            f"{name} cannot be read: {error}", file=file, remedy="use an earlier checkpoint"
        ) from error
