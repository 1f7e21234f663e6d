"""The model of a loop as a checkpoint that says what it is: for export, predictions and serving."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import build_for_data
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.own_model import name_instance, name_model
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.comm import context as job
from mpidl.config import Config, build_config
from mpidl.data.schema.field import Field, Statistics
from mpidl.data.schema.manifest import FORMAT, VERSION, Manifest
from mpidl.errors import ConfigError
from mpidl.models.added import shorten
from mpidl.models.weights import load_tensors
from mpidl.nn import Model
from mpidl.nn.torch.instance import weights_of
from mpidl.nn.torch.tensors import to_channels_last
from mpidl.security.section import site_security
from mpidl.task import Task
from mpidl.torch.parallel import SyncBatchNorm, replace_norms

WHERE = "mpidl.torch.save_model"
INPUTS, TARGETS = "x", "y"  # what fields are called that the loop has no names for
SERIES = 3  # axes of (n, steps, channels)
Numbers = float | Sequence[float]


def save_model(
    folder: str | Path,
    module: Any,
    x: Any,
    y: Any = None,
    *,
    model: Any = None,
    task: str = "auto",
    mean: Numbers = 0.0,
    std: Numbers = 1.0,
) -> Path:
    """Write a trained module for `mpidl export`, `predict`, `evaluate` and `serve`.

    Rank 0 writes; other ranks may call it, and do nothing. A former model there is replaced.

    Args:
        folder: What these commands are given; that of a `State` may be used.
        module: The module, also within `DistributedDataParallel` or compiled.
        x: (n, ...) some samples as the module takes them; or a dictionary of them, whose names are
            the arguments of `forward`.
        y: (n, ...) their targets as the loss takes them: classes are whole numbers. None: a
            language model, whose targets are its inputs.
        model: What makes such a module, where its class and attributes do not say it: a function,
            "net.py:Net", or a dictionary of such a name and arguments.
        task: As `task.name` in the settings; "multilabel" for several labels of 0 or 1.
        mean: Subtracted from what the commands read, which gives `x`; a number for each channel, or
            one.
        std: Divided by afterwards.

    Returns:
        The file.

    Raises:
        ConfigError: No file can make such a module, or its outputs do not fit the targets; on rank
            0.
    """
    context, home = job.init(), Path(folder)
    path = home / ckpt.BEST
    if not context.is_root:
        return path
    if (home / "checkpoints").is_dir():
        what = "has a run of mpidl train, whose model would be taken"
        raise ConfigError(what, file=folder, remedy="name another folder")
    plain = _unwrap(module)
    fields = _describe(plain, x, y, _statistics(mean, std))
    config = _configure(plain, x, home / "code", model, task)
    found = choose_task(Manifest(FORMAT, VERSION, "shards", 0, fields, ()), config)
    filled = build_for_data(config.model, found, NumpyOps())
    load_tensors(filled, weights_of(plain), WHERE)
    _write(path, filled, config, found, context.alone())
    return path


def _unwrap(module: Any) -> Any:
    """A copy on the CPU that predicts, without what trains or compiles it."""
    while True:
        inner = getattr(module, "_orig_mod", module)
        if type(inner).__name__ == "DistributedDataParallel":
            inner = inner.module
        if inner is module:
            found = deepcopy(module)
            replace_norms(found, SyncBatchNorm, torch.nn.SyncBatchNorm)
            return found.cpu().float().eval()
        module = inner


def _statistics(mean: Numbers, std: Numbers) -> Statistics:
    means, stds = np.broadcast_arrays(np.atleast_1d(mean), np.atleast_1d(std))
    channels = (tuple(means.tolist()), tuple(stds.tolist())) if len(means) > 1 else ((), ())
    return Statistics.with_checksum(float(means.mean()), float(stds.mean()), *channels)


def _describe(module: Any, x: Any, y: Any, statistics: Statistics) -> dict[str, Field]:
    """The fields of a data set that has such samples, and targets."""
    inputs = x if isinstance(x, Mapping) else {INPUTS: x}
    given = {name: torch.as_tensor(one).detach().cpu() for name, one in inputs.items()}
    with torch.no_grad():
        outputs = module(**given) if isinstance(x, Mapping) else module(*given.values())
    classes = to_channels_last(outputs).shape[-1]
    fields = {}
    for name, one in given.items():
        if one.is_floating_point():
            fields[name] = Field("float32", _shape(one), "feature", statistics=statistics)
        else:
            known = classes if y is None else None
            fields[name] = Field("int64", tuple(one.shape[1:]), "feature", known)
    if y is not None:
        targets = torch.as_tensor(y)
        if targets.is_floating_point():
            fields[TARGETS] = Field("float32", _shape(targets), "label")
        else:
            fields[TARGETS] = Field("int64", tuple(targets.shape[1:]), "label", classes)
    return fields


def _shape(tensor: Any) -> tuple[int, ...]:
    """The shape of a sample in a data set: channels last, gray images (height, width)."""
    shape = tuple(to_channels_last(tensor).shape[1:])
    return shape[:-1] if len(shape) == 3 and shape[-1] == 1 else shape


def _configure(module: Any, x: Any, folder: Path, model: Any, task: str) -> Config:
    """Settings that name the model and what it was trained for."""
    try:
        named = name_instance(module, folder) if model is None else name_model(model, folder)
    except ConfigError as error:
        raise error.replace(where=WHERE) from error
    inputs = x.values() if isinstance(x, Mapping) else [x]
    series = any(len(one.shape) == SERIES for one in inputs)
    tree = {
        "data": {
            "train": "",
            "normalize": "channel",
            "layout": "series" if series else "image",
        },
        "model": dict(named) if isinstance(named, Mapping) else {"name": named},
        "task": {"name": task},
    }
    return build_config(tree, WHERE)


def _write(path: Path, model: Model, config: Config, task: Task, context: job.Context) -> None:
    tree, whole = config.to_tree(), model.parameters.whole
    tree["model"] = shorten(tree["model"])
    meta = ckpt.Meta(
        version=ckpt.VERSION,
        step=0,
        epoch=0,
        epoch_step=0,
        config=tree,
        inputs=msgspec.to_builtins(task.spec),
        parameters={n: (one.start, list(one.spec.shape)) for n, one in whole.slots.items()},
        metrics={},
        best_score=None,
    )
    buffers = {"parameters": model.parameters.values}
    if whole.state_length:
        buffers["state"] = model.parameters.state
    path.parent.mkdir(parents=True, exist_ok=True)
    ckpt.save_file(path, meta, buffers, context, seal_for=site_security().seal_for)
