"""Loads and runs the teacher model for knowledge distillation (see `mpidl.task.distill`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import build_for_data
from mpidl.assembly.frozen import as_saved, read_external
from mpidl.assembly.inputs import Inputs, Scale, warn_of_other_grids
from mpidl.assembly.python_state import load_python_state
from mpidl.assembly.samples import offer_samples
from mpidl.backend import Array, Ops
from mpidl.base.log import logger
from mpidl.checkpoint.file.format import compute_digest
from mpidl.checkpoint.settings import read_stored_config, reject_hand_built
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data import Reader
from mpidl.data.admission import DataAccess, manifest_digest
from mpidl.data.schema.axes import channel_shape
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import CheckpointError, ConfigError
from mpidl.nn import Forward, Loss, Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.layers.skip_path import outer_dtype
from mpidl.nn.model import ModelBackward
from mpidl.nn.module_interface import TrialSamples
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.distill import DistillConfig, DistilledLoss
from mpidl.task.transforms import InputTransforms

SETTING = "task.distill"


class Teacher:
    """The teacher for knowledge distillation: a frozen model that gets the student's inputs.

    Args:
        precision: The compute precision, which is the student's.
        model: The student.
        offer: Returns training samples, for a module that fails on made-up ones.

    Attributes:
        config: The configuration that the teacher was trained with.
        digest: Checksum of the teacher's parameters.

    Raises:
        ConfigError: The teacher's inputs or outputs do not match the student's.
        CheckpointError: The checkpoint does not match its own model.
    """

    def __init__(
        self,
        saved: ckpt.Checkpoint,
        precision: str,
        task: Task,
        model: Model,
        offer: Callable[[Task], TrialSamples | None],
    ) -> None:
        where = str(saved.path)
        reject_hand_built(saved.meta, saved.path)
        self.config = read_stored_config(saved.meta, saved.path)
        spec = ckpt.read_input_spec(saved.meta, where)
        _check_transforms(spec.fitted, task.spec.fitted, where)
        _check(spec, task.spec, where)
        warn_of_other_grids(task.spec, spec, "the teacher")
        teacher_task = self.config.task.create(spec)
        self.ops = model.ops
        samples = offer(teacher_task) if spec.needs_samples else None
        with as_saved(saved.meta):
            self.model = build_for_data(
                self.config.model, teacher_task, model.ops, precision, samples=samples
            )
        if self.model.takes_ids != model.takes_ids:
            raise _refused("one model takes integer inputs, the other floats", where)
        self._load(saved)
        self._task = teacher_task
        self._whole = teacher_task.with_skip(self.model)
        self._promised, self._origins = saved.meta.privacy, saved.meta.origins
        layout = spec.layout
        self._fields = task.spec.fields if task.spec.apart else {}
        ours, theirs = task.spec.features, spec.features
        if spec.fitted.table:  # it replaces the normalization, and both models have the same
            theirs = ours
        groups = [((a,), (b,)) for a, b in zip(ours, theirs, strict=True)]
        self._inputs = [
            _rescaled(given, wanted, layout, self.ops)
            for given, wanted in (groups if self._fields else [(ours, theirs)])
        ]
        self._outputs = _rescaled(_list_outputs(spec), _list_outputs(task.spec), layout, self.ops)
        self._output_dtype = outer_dtype(task.with_skip(model))
        self._target_shape = spec.target.shape
        self._space = model.ops.workspace()

    def _load(self, saved: ckpt.Checkpoint) -> None:
        parameters = self.model.parameters
        pairs = [("parameters", parameters.values)]
        pairs += [("state", parameters.state)] if parameters.state.size else []
        digests = []
        for name, array in pairs:
            values = saved.buffers.get(name, np.empty(0))
            if values.shape != array.shape or values.dtype not in (array.dtype, np.float32):
                raise CheckpointError(
                    "the weights in this checkpoint do not match the model settings stored with "
                    "them",
                    file=saved.path,
                    remedy="use the version of mpidl that wrote this file",
                )
            array[...] = self.ops.to_device(values)
            digests.append(compute_digest(values))
        for name, values in read_external(saved).items():
            parameters.assign(name, values)
            digests.append(compute_digest(values))
        load_python_state(self.model, saved.state)
        self.digest = "".join(digests)

    def check_private(self, readers: Sequence[Reader]) -> None:
        """Reject a teacher that was trained on the same data without differential privacy.

        Args:
            readers: The training data of the private run.
        """
        if self._promised is not None and self._promised.epsilon is not None:
            return
        for reader in readers:
            if any(
                manifest_digest(reader.folder) in origin.data.values() for origin in self._origins
            ):
                raise ConfigError(
                    f"the teacher has learned from {reader.place} without differential privacy, "
                    "so distillation could leak information about individual samples",
                    setting=SETTING,
                    remedy="choose a teacher that was trained on other data, or with the section "
                    "[privacy]",
                )

    def teach(
        self, through: Forward, loss: Loss, task: Task, config: DistillConfig
    ) -> tuple[Forward, Loss]:
        """Return the forward wrapper and the loss for training with distillation.

        Args:
            through: The student's forward pass.
            loss: The loss without distillation.
        """
        assert task.soft is not None  # as `open_teacher` has checked
        both = DistilledLoss(loss, task.soft(loss.ops, config.temperature), config.weight)
        return TaughtForward(through, self, both), both

    def outputs(self, x: Array) -> Array:
        """Run the teacher on the student's inputs. The result is valid until the next call.

        Args:
            x: Inputs of shape (n, *input shape), normalized for the student.

        Returns:
            Logits, or regression outputs in the normalization of the student's targets.
        """
        if not self._fields:
            x = self._rescale(0, x)
        elif any(self._inputs):
            batch = x if isinstance(x, FieldBatch) else FieldBatch.of_rows(x, self._fields)
            fields = enumerate(batch.arrays.items())
            x = cast(Array, FieldBatch({n: self._rescale(index, a) for index, (n, a) in fields}))
        if self._whole is self.model and self._output_dtype == outer_dtype(self.model):
            y = self.model.forward(x)[0]
        else:  # with mixed precision, a skip path changes the dtype of inputs and outputs
            y = self._whole.forward(x.astype(outer_dtype(self._whole), copy=False))[0]
            y = y.astype(self._output_dtype, copy=False)
        if self._task.spec.meaning.returns_probabilities:
            y = self._task._select_prediction(y).astype(y.dtype, copy=False)
        if self._outputs is None:
            return y
        values = y.reshape(len(y), *self._target_shape)
        out = self._space.get("y", values.shape, y.dtype)
        self._outputs.apply(values, out)
        return out

    def _rescale(self, index: int, x: Array) -> Array:
        if (scale := self._inputs[index]) is None:
            return x
        scaled = self._space.get(f"x{index}", x.shape, outer_dtype(self._whole))
        scale.apply(cast(Any, self.ops.xp).ascontiguousarray(x), scaled)
        return scaled


class TaughtForward:
    """Run the teacher before the student in each training pass.

    Args:
        through: The student's forward pass.
        loss: Receives the teacher's outputs.
    """

    def __init__(self, through: Forward, teacher: Teacher, loss: DistilledLoss) -> None:
        self.through = through
        self.teacher = teacher
        self.loss = loss
        self.output_shape = through.output_shape

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        if train:
            self.loss.taught = self.teacher.outputs(x)
        return self.through.forward(x, train=train)


def open_teacher(
    config: Config, reader: Reader | Mixture, access: DataAccess, inputs: Inputs, context: Context
) -> Teacher:
    """Load the teacher that `task.distill` names. Collective.

    Args:
        config: The student's settings.
        reader: The student's training data.
        inputs: The student's inputs and model.

    Raises:
        MpidlError: The teacher cannot be loaded or does not match the student; on all ranks.
    """
    run, task, train = config.task.distill.run, inputs.task, config.train
    with context.fail_together("checking the teacher"):
        if task.soft is None:
            raise _refused(f"the task {task.spec.task!r} does not support a teacher", run)
        output = Path(train.output).resolve()
        if output == Path(run).resolve() or output in Path(run).resolve().parents:
            raise ConfigError(
                "the teacher model must not be stored inside this run's output folder",
                setting=SETTING,
                remedy="choose another train.output",
            )

    def read() -> ckpt.Checkpoint:
        file = ckpt.find(Path(run))
        with access.file(file):
            return ckpt.read_checkpoint(file, ema=True, weights_only=True)

    saved = ckpt.load_for(context, read, f"loading the teacher {run}")
    with context.fail_together("building the teacher"):
        offer = partial(offer_samples, reader, config=config)
        teacher = Teacher(saved, train.precision, task, inputs.model, offer)
    logger.status(
        f"teacher: {teacher.config.model.name}, {teacher.model.parameters.count:,} parameters, "
        f"of {saved.path}"
    )
    return teacher


def _check_transforms(teacher: InputTransforms, student: InputTransforms, where: str) -> None:
    """Reject a teacher that cannot take the student's inputs."""
    parts = [(each.log, each.table, each.fills_forward) for each in (teacher, student)]
    if parts[0] != parts[1]:
        names = [name for name in teacher.settings | student.settings if name.startswith("data.")]
        error = _refused(f"the models differ in {', '.join(names)}", where)
        raise error.replace(remedy='set these to "auto", which follows the teacher')


def _list_outputs(spec: InputSpec) -> Sequence[FieldSpec]:
    """Return the normalization of a model's outputs, which a skip path narrows."""
    if spec.fitted.skip is None or spec.task != "regression":
        return spec.target.fields
    mean, std = _normalization(spec.target.fields, spec.layout)
    return [FieldSpec("", mean.shape, tuple(mean), tuple(std * spec.fitted.target_spread))]


def _check(teacher: InputSpec, student: InputSpec, where: str) -> None:
    """Reject a teacher with a different task, different inputs or different targets."""
    mine, theirs = teacher.target, student.target
    pairs = (
        ("task", teacher.task, student.task),
        ("inputs", [(f.name, f.shape) for f in teacher.features],
         [(f.name, f.shape) for f in student.features]),
        ("input shape", teacher.shape, student.shape),
        ("targets", [(f.name, f.shape) for f in mine.fields],
         [(f.name, f.shape) for f in theirs.fields]),
        ("number of classes", mine.classes, theirs.classes),
    )  # fmt: skip
    for what, had, wanted in pairs:
        if had != wanted:
            raise _refused(f"it has the {what} {had!r}, but this run has {wanted!r}", where)
    if mine.class_names and theirs.class_names and mine.class_names != theirs.class_names:
        raise _refused("the class names or their order differ", where)
    for trained, current in zip(teacher.features, student.features, strict=True):
        if trained.is_integer and (trained.mean, trained.std) != (current.mean, current.std):
            raise _refused(
                f"the teacher expects integers for {current.name!r}, but this run normalizes them",
                where,
            )
        if trained.columns and current.columns and trained.columns != current.columns:
            what = f"the columns of {current.name!r} differ in name or order"
            raise _refused(what, where)


def _refused(why: str, where: str) -> ConfigError:
    return ConfigError(
        f"this model cannot be used as the distillation teacher: {why}",
        where=where,
        setting=SETTING,
        file=where,
        remedy=f"set {SETTING} to a run with the same task and fields, or remove {SETTING}",
    )


def _rescaled(
    given: Iterable[FieldSpec], wanted: Iterable[FieldSpec], layout: str, ops: Ops
) -> Scale | None:
    """Return the conversion between two normalizations, or None if they are equal."""
    (mean, std), (to_mean, to_std) = (_normalization(fields, layout) for fields in (given, wanted))
    if np.array_equal(mean, to_mean) and np.array_equal(std, to_std):
        return None
    return Scale((to_mean - mean) / std, to_std / std, ops)


def _normalization(
    fields: Iterable[FieldSpec], layout: str
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the float64 mean and standard deviation of all channels of the fields."""
    means, stds = [np.empty(0)], [np.empty(0)]
    for field in fields:
        width = channel_shape(field.model_shape, layout)[-1]
        means.append(np.resize(field.mean, width))
        stds.append(np.resize(field.std, width))
    return np.concatenate(means), np.concatenate(stds)
