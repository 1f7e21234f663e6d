"""Supports `fit(model=net)`: verifies that a module can be rebuilt, and stores its state."""

from __future__ import annotations

import hashlib
import secrets
import shutil
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.adapter.verify.compare import Batch, Probe, real_probes
from mpidl.api.settings import WHERE
from mpidl.assembly.build import build_for_data
from mpidl.assembly.custom.batches import BatchSource
from mpidl.assembly.custom.build import build_step_model, is_custom
from mpidl.assembly.datasets import open_reader, open_split
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.module_search import InterfaceSearch
from mpidl.assembly.samples import offer_samples, read_first_inputs
from mpidl.assembly.unpaired import build_or_unpair
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import logger, route_messages
from mpidl.comm.context import single_rank
from mpidl.config import Config
from mpidl.data import Reader
from mpidl.data.admission import open_signed
from mpidl.data.custom.dataset import user_code_error
from mpidl.data.custom.names import find_object
from mpidl.errors import ConfigError
from mpidl.models.weights.formats import Tensors
from mpidl.models.weights.module import find_module_source
from mpidl.models.weights.safetensors import save_module_tensors
from mpidl.nn import Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.storage import choose_protection, current_operation
from mpidl.task import Task

PROBE_SAMPLES = 4


def store_instance(module: Any, config: Config, folder: Path) -> Path:
    """Save the weights and attributes of a module instance in `folder`. Runs on one rank.

    Args:
        config: The run's settings, from which the module is rebuilt.

    Raises:
        ConfigError: The rebuilt module gives different outputs on the training data, or would lack
            a gradient hook.
    """
    from mpidl.adapter.tracking.effects import find_eval_parts
    from mpidl.adapter.verify.attributes import find_gradient_hooks
    from mpidl.models.weights import instance

    if hooked := find_gradient_hooks(module):
        what = f"the gradient hook of {hooked[0]} would be lost when the module is rebuilt"
        raise ConfigError(what, where=WHERE, remedy=instance.CONSTRUCT)
    eval_parts = find_eval_parts(module)
    rebuild = _rebuild_step if is_custom(config) else _rebuild_model
    tensors, python_state, warning = rebuild(module, config)
    if warning:
        logger.warning(warning)
    digest = hashlib.sha256(python_state + " ".join(eval_parts).encode())
    for tensor in tensors.values():
        digest.update(np.asarray(tensor).tobytes())
    # An encrypted file is never reused: it may have other recipients, and a digest would leak.
    name = secrets.token_hex(6) if choose_protection() else digest.hexdigest()[:12]
    path = folder / f"{type(module).__name__}-{name}.safetensors"
    if not path.is_file():
        save_module_tensors(tensors, python_state, path, eval_parts)
    current_operation().sign(path)
    return path.absolute()


def _open_training(config: Config, *, collates: bool) -> Reader:
    if "train" not in config.data.custom_splits:
        folder, context = config.data.folders[0], single_rank()
        verify = config.security.require_signatures
        return open_signed(folder, context, config.security, driver="posix", verify=verify)
    reader = open_reader(config, open_split(config, "train"), collates=collates)
    if not collates:
        reader.describe(find_object("data.train").fields)
    return reader


def _rebuild_model(module: Any, config: Config) -> tuple[Tensors, bytes, str]:
    """Rebuild a module from source and compare outputs; return tensors, attributes, warning."""
    from mpidl.models.weights import instance

    with _open_training(config, collates=False) as reader:

        def choose(is_unpaired: bool) -> Task:
            with route_messages(None):
                return choose_task(reader.manifest, config, is_unpaired=is_unpaired)

        def build(task: Task) -> Model:
            search = InterfaceSearch(config, offer_samples(reader, task, config))
            return build_for_data(config.model, task, NumpyOps(), search=search)

        task, model = build_or_unpair(config, choose, build)
        reader.select(task.spec.field_names)
        first = read_first_inputs(reader, task, model)
    has_fields = isinstance(first, FieldBatch)
    probes = real_probes(first.arrays if has_fields else {"x": first})
    arguments = find_module_source(model).arguments

    def join(batch: Batch) -> Any:
        return FieldBatch(dict(batch)) if has_fields else batch["x"]

    def call(module: Any, batch: Batch) -> Any:
        empty = instance.as_input(np.zeros(0, np.int64 if model.takes_ids else task.dtype), module)
        return arguments.call(module, arguments.tensors(join(batch), empty.dtype, copy=True))

    with instance.as_reference(module) as reference:
        rebuilt = instance.RebuiltModule(model, reference, call, probes, WHERE)
        tensors, python_state = rebuilt.fill()
        warning = rebuilt.verify(lambda batch: model.forward(join(batch))[0], training=True)
    return tensors, python_state, warning


def _rebuild_step(module: Any, config: Config) -> tuple[Tensors, bytes, str]:
    """Rebuild a module from source, and check that its `training_step` gives the same result."""
    from mpidl.adapter.step.layer import TRAINING, call_step
    from mpidl.models.weights import instance

    with _open_training(config, collates=True) as reader:
        batch = BatchSource(config, reader).batch(0, min(len(reader), PROBE_SAMPLES))
    model = build_step_model(config.model, NumpyOps())

    def call(module: Any, _: Batch) -> Any:
        try:
            return _flatten(call_step(module, TRAINING, deepcopy(batch)))
        except Exception as error:
            raise user_code_error("training_step fails", error, "model.name") from error

    with instance.as_reference(module) as reference:
        probes = [Probe("the first samples", {})]
        rebuilt = instance.RebuiltModule(model, reference, call, probes, WHERE)
        return *rebuilt.fill(), rebuilt.verify(None, training=True)


def _flatten(terms: Any) -> Any:
    """Concatenate the values that `training_step` returned into one tensor."""
    import torch

    if isinstance(terms, Mapping | list | tuple):
        parts = terms.values() if isinstance(terms, Mapping) else terms
        return torch.cat([torch.zeros(1, dtype=torch.float64), *map(_flatten, parts)])
    is_number = isinstance(terms, torch.Tensor | int | float)
    return torch.as_tensor(terms if is_number else 0).detach().double().flatten()


class NewFiles:
    """Tracks the code and data files that a call of `fit` creates, to remove them if it fails."""

    def __init__(self, folder: Path) -> None:
        self._parents = [(folder / name).resolve() for name in ("code", "data")]
        self._known = {entry for parent in self._parents for entry in parent.glob("*")}
        folders = (*self._parents, *self._parents[0].parents)
        self._missing = [path for path in folders if not path.exists()]

    def remove(self, used: Iterable[Path]) -> None:
        """Delete the newly created files and folders that contain a path in `used`."""
        for path in used:
            for entry in (path.resolve(), *path.resolve().parents):
                if entry.parent in self._parents and entry not in self._known:
                    with suppress(OSError):
                        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        for folder in self._missing:
            with suppress(OSError):
                folder.rmdir()
