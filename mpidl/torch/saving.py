"""Save the module of a PyTorch loop as a checkpoint for export, prediction and serving."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, cast

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.adapter.tensors import tensor_to_numpy, to_channels_last
from mpidl.adapter.verify.attributes import sandbox
from mpidl.adapter.verify.compare import Batch, real_probes
from mpidl.assembly.build import build_for_data
from mpidl.assembly.conventions import note_probabilities
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.model_source import name_model
from mpidl.assembly.module_search import InterfaceSearch
from mpidl.assembly.python_state import describe_module_call, python_state_of
from mpidl.backend import Array
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import logger
from mpidl.base.patches import private
from mpidl.base.usercode.allowed import agreed, find_code
from mpidl.base.usercode.code import is_code, read_code
from mpidl.base.usercode.copies import write_copies
from mpidl.comm import context as job
from mpidl.config import Config, build_config
from mpidl.data.schema.field import Field, Statistics
from mpidl.data.schema.manifest import FORMAT, VERSION, Manifest
from mpidl.errors import ConfigError, DataError, MpidlError
from mpidl.models.weights.instance import RebuiltModule, as_input, as_reference
from mpidl.models.weights.module import find_module_source
from mpidl.nn import Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.module_interface import HostBatch, TrialSamples
from mpidl.optim import RunState
from mpidl.storage import current_operation
from mpidl.task import Task

WHERE = "mpidl.torch.save_model"
INPUTS, TARGETS = "x", "y"  # default field names
SERIES = 3  # axes of (n, steps, channels)
HALF = (torch.float16, torch.bfloat16)
Numbers = float | Sequence[float]
NamedNumbers = Numbers | Mapping[str, Numbers]


def save_model(
    folder: str | Path,
    module: Any,
    x: Any,
    y: Any = None,
    *,
    model: Any = None,
    task: str = "auto",
    mean: NamedNumbers = 0.0,
    std: NamedNumbers = 1.0,
) -> Path:
    """Write a trained module for `mpidl export`, `predict`, `evaluate` and `serve`.

    The module is constructed again from the saved code and compared with the original on `x`, at
    several batch sizes. Every rank that calls this function runs that check, without
    communication; only rank 0 writes. An existing model in the folder is replaced.

    Args:
        folder: The output directory, which is then passed to these commands. It may be the
            directory of a `State`.
        module: The module, which may be compiled or wrapped in `DistributedDataParallel`.
        x: Example inputs of shape (n, ...), or a dictionary of them by `forward` argument name.
        y: The targets of `x` as the loss takes them, with integers for classes. None for a language
            model, whose targets are its inputs.
        model: How to construct the module, if that cannot be inferred from its class and
            attributes: a function, "net.py:Net", or a dictionary with such a name and arguments.
        task: The value of `task.name`, such as "multilabel" for several binary labels.
        mean: Normalization: `x` is (raw input - mean) / std. A scalar, or one value per channel.
            A dict has these by name, for the inputs ("x" for a single tensor) and for continuous
            targets ("y", or "target" if an input is called "y"). Other fields are not scaled.
        std: The standard deviation of that normalization, in the same forms.

    Returns:
        The file.

    Raises:
        ConfigError: The module cannot be reconstructed from code, or its outputs do not match the
            targets. Nothing is written in that case.
    """
    context, home = job.init(), Path(folder)
    path = home / ckpt.BEST
    samples = _Samples.of(x)
    if not context.is_root and not samples.size:
        return path
    try:
        if (home / "checkpoints").is_dir():
            what = (
                "already contains a run of mpidl train; later commands would load that run's model "
                "instead of this module"
            )
            raise ConfigError(what, file=folder, remedy="name another folder")
        # The copies are compared on the CPU, also after `torch.set_default_device`.
        with nullcontext() if torch.empty(0).is_cpu else torch.device("cpu"):
            saved = _rebuild(unwrap_module(module), samples, y, model, task, _Scaling(mean, std))
    except MpidlError as error:
        error.agreed = True  # rank 0 prints it; if it has not failed, the other ranks do
        raise
    if context.is_root:
        for warning in filter(None, saved.warnings):
            logger.warning(warning)
        _write(path, saved, context.alone())
    return path


class _Samples(NamedTuple):
    """The example inputs by name. `are_named` is True if the names are arguments of `forward`."""

    arrays: Batch
    are_named: bool

    @classmethod
    def of(cls, x: Any) -> _Samples:
        given = x if isinstance(x, Mapping) else {} if x is None else {INPUTS: x}
        tensors = {name: torch.as_tensor(value) for name, value in given.items()}
        arrays = {
            name: tensor_to_numpy(tensor.float() if tensor.dtype in HALF else tensor)
            for name, tensor in tensors.items()
        }
        return cls(arrays, isinstance(x, Mapping))

    @property
    def size(self) -> int:
        return min((len(array) if array.ndim else 0 for array in self.arrays.values()), default=0)

    def call(self, module: Any, batch: Batch) -> Any:
        inputs = {name: as_input(array, module) for name, array in batch.items()}
        return module(**inputs) if self.are_named else module(inputs[INPUTS])


class _Scaling(NamedTuple):
    """The arguments `mean` and `std`."""

    mean: NamedNumbers
    std: NamedNumbers

    def apply(self, fields: Mapping[str, Field]) -> dict[str, Field]:
        """Return the fields with their statistics."""
        names = [name for name, field in fields.items() if field.dtype == "float32"]
        for option, given in self._asdict().items():
            if isinstance(given, Mapping) and (unknown := given.keys() - names):
                what = f"{option} must name floating-point fields, {names}; got {sorted(unknown)}"
                raise ConfigError(what, where=WHERE, option=option, remedy="correct the names")
        scaled = dict(fields)
        for name in names:
            field = fields[name]
            means = self._select("mean", name, field, 0.0)
            stds = self._select("std", name, field, 1.0)
            means, stds = np.broadcast_arrays(means, stds)
            channels = (tuple(means.tolist()), tuple(stds.tolist())) if len(means) > 1 else ((), ())
            stats = Statistics.with_checksum(float(means.mean()), float(stds.mean()), *channels)
            scaled[name] = msgspec.structs.replace(field, statistics=stats)
        return scaled

    def _select(self, option: str, name: str, field: Field, default: float) -> NDArray[np.float64]:
        given = getattr(self, option)
        if isinstance(given, Mapping):
            given = given.get(name, default)
        elif field.role == "label":
            given = default
        values = np.asarray(given.tolist() if torch.is_tensor(given) else given, np.float64).ravel()
        channels = field.shape[-1] if field.shape else 1
        is_valid = np.isfinite(values).all() and (option == "mean" or (values > 0).all())
        if len(values) not in (1, channels) or not is_valid:
            raise ConfigError(
                f"{option} of {name!r} must be 1 or {channels} finite number(s), and std must be "
                f"positive; got {values.tolist()}",
                where=WHERE,
                option=option,
                remedy=f"give each field its own values: {option}={{{name!r}: ...}}",
            )
        return values


class _Saved(NamedTuple):
    """The contents of a checkpoint, after the rebuilt model has passed verification."""

    config: Config
    meta: ckpt.Meta
    buffers: dict[str, Any]
    state: RunState
    warnings: list[str]


def unwrap_module(module: Any) -> Any:
    """Remove the `DistributedDataParallel` and `torch.compile` wrappers from a module."""
    while True:
        inner = private.uncompiled(module)
        if type(inner).__name__ == "DistributedDataParallel":
            inner = inner.module
        if inner is module:
            return module
        module = inner


def _rebuild(
    module: Any, samples: _Samples, y: Any, model: Any, task_name: str, scaling: _Scaling
) -> _Saved:
    """Build the model as `mpidl predict` will, load the module's state, and compare the two."""
    if not samples.size:
        raise ConfigError("x must have at least one sample", where=WHERE, remedy="pass a batch")
    with as_reference(module) as reference:
        fields = scaling.apply(_describe(reference, samples, y))
        config = _configure(reference if model is None else model, samples, task_name)
        try:
            task = choose_task(Manifest(FORMAT, VERSION, "shards", 0, fields, ()), config)
        except DataError as error:
            if y is not None or error.setting != "data.label":
                raise
            what = "y is required, unless the module is a language model"
            remedy = "pass the targets of x too: save_model(folder, module, x, y)"
            raise DataError(what, where=WHERE, remedy=remedy) from error
        _check_scaling(task, fields)
        arrays = samples.arrays
        if task.gives_tokens:  # the last token is only a target
            arrays = {name: array[:, :-1] for name, array in arrays.items()}
        probes = real_probes(arrays)
        offered = TrialSamples(task.input_shape, lambda _: _to_model_inputs(task, probes[0].batch))
        search = InterfaceSearch(config, offered)
        filled = build_for_data(config.model, task, NumpyOps(), search=search)
        if find_module_source(filled) is None:
            raise ConfigError(
                f"model={config.model.name!r} must construct a PyTorch module",
                where=WHERE,
                remedy="name the class of the module, or a function that returns it",
            )
        rebuilt = RebuiltModule(filled, reference, samples.call, probes, WHERE)
        rebuilt.fill()
        buffers = {"parameters": filled.parameters.values.copy()}
        if filled.parameters.whole.state_length:
            buffers["state"] = filled.parameters.state.copy()
        state = python_state_of(filled)
        warning = rebuilt.verify(partial(_forward, filled, task), training=False)
    task.spec = note_probabilities(task.spec, filled)
    warnings = [warning]
    return _Saved(config, _describe_checkpoint(filled, task), buffers, state, warnings)


def _forward(model: Model, task: Task, batch: Batch) -> Any:
    """Run the mpidl model on a batch in PyTorch's layout (channels first)."""
    return model.forward(cast(Array, _to_model_inputs(task, batch)))[0]


def _to_model_inputs(task: Task, batch: Batch) -> HostBatch:
    shapes = task.spec.fields
    arrays = {name: to_channels_last(torch.tensor(batch[name])).numpy() for name in shapes}
    if task.spec.apart:
        return FieldBatch({n: a.reshape(len(a), *shapes[n]) for n, a in arrays.items()})
    (x,) = arrays.values()
    return np.asarray(x).reshape(len(x), *task.input_shape)


def _check_scaling(task: Task, fields: Mapping[str, Field]) -> None:
    """Raise ConfigError unless predictions will be scaled as the statistics of `fields` say."""
    for spec in (*task.spec.features, *task.spec.target.fields):
        if (given := fields[spec.name].statistics) is None or fields[spec.name].extent:
            continue
        means = given.channel_means or given.mean
        stds = given.channel_stds or given.std
        if not (np.allclose(spec.mean, means, atol=0) and np.allclose(spec.std, stds, atol=0)):
            what = f"the task {task.spec.task!r} cannot apply the mean and std of {spec.name!r}"
            raise ConfigError(what, where=WHERE, option="mean", remedy="omit that scaling")


def _describe(module: Any, samples: _Samples, y: Any) -> dict[str, Field]:
    """Return the dataset schema that matches the example inputs and targets."""
    batch = real_probes(samples.arrays)[0].batch
    given = {name: torch.tensor(array) for name, array in batch.items()}
    with sandbox(module) as copy, torch.enable_grad():
        outputs = samples.call(copy, batch)
    if not isinstance(outputs, torch.Tensor):
        raise ConfigError(
            f"the module must return one tensor, got {type(outputs).__name__}",
            where=WHERE,
            remedy="wrap it in a module whose forward returns that tensor, such as the logits",
        )
    classes = to_channels_last(outputs).shape[-1]
    fields = {}
    for name, tensor in given.items():
        if tensor.is_floating_point():
            fields[name] = Field("float32", _shape(tensor), "feature")
        elif tensor.dtype == torch.bool and len(given) > 1:
            mask = Statistics.with_checksum(0.0, 1.0, (), ())
            fields[name] = Field("uint8", _shape(tensor), "feature", statistics=mask, extent=(0, 1))
        else:
            known = classes if y is None else None
            shape = _shape(tensor) if len(given) > 1 else tuple(tensor.shape[1:])
            fields[name] = Field("int64", shape, "feature", known)
    if y is not None:
        targets = torch.as_tensor(y)
        name = "target" if TARGETS in fields else TARGETS
        while name in fields:
            name += "_"
        if targets.is_floating_point():
            fields[name] = Field("float32", _shape(targets), "label")
        else:
            fields[name] = Field("int64", tuple(targets.shape[1:]), "label", classes)
    return fields


def _shape(tensor: Any) -> tuple[int, ...]:
    """Return the shape of one sample with channels last; (height, width) for grayscale images."""
    shape = tuple(to_channels_last(tensor).shape[1:])
    return shape[:-1] if len(shape) == 3 and shape[-1] == 1 else shape


@cache
def _staging_folder() -> TemporaryDirectory[str]:
    """Return the folder that holds generated code until it has been verified."""
    return TemporaryDirectory(prefix="mpidl-code-")


def _configure(model: Any, samples: _Samples, task: str) -> Config:
    """Return the model's configuration. Its temporary code file is not marked as trusted."""
    try:
        named = name_model(model, Path(_staging_folder().name))
    except ConfigError as error:
        raise error.replace(where=WHERE) from error
    section = dict(named) if isinstance(named, Mapping) else {"name": named}
    if is_code(section["name"]):
        code = read_code(
            section["name"], "model.name", lambda _: nullcontext(), import_packages=True
        )
        section["code"] = code.with_current_imports().sha256
    series = any(array.ndim == SERIES for array in samples.arrays.values())
    data = {"train": "", "normalize": "channel", "layout": "series" if series else "image"}
    with agreed():
        return build_config({"data": data, "model": section, "task": {"name": task}}, WHERE)


def _describe_checkpoint(model: Model, task: Task) -> ckpt.Meta:
    slots = model.parameters.whole.slots
    layout = {name: (slot.start, list(slot.spec.shape)) for name, slot in slots.items()}
    return ckpt.Meta.of(
        {},
        inputs=msgspec.to_builtins(task.spec),
        parameters=layout,
        module_call=describe_module_call(model),
    )


def _write(path: Path, saved: _Saved, context: job.Context) -> None:
    """Write the model's code and the checkpoint, and record that the user trusts this code."""
    tree, code, folder = saved.config.to_tree(), saved.config.model.found(), path.parent / "code"
    path.parent.mkdir(parents=True, exist_ok=True)
    if code is not None:
        write_copies(code, folder)
        current_operation().sign(folder / code.path.name)
        name = code.name
        if code.path.resolve().is_relative_to(Path(_staging_folder().name).resolve()):
            name = f"{os.path.relpath(folder / code.path.name)}:{code.attribute}"
        tree["model"] |= {"name": name, "code": find_code(name, "", "model.name").sha256}
    meta = msgspec.structs.replace(saved.meta, config=tree)
    ckpt.save_file(path, meta, saved.buffers, context, state=saved.state)
