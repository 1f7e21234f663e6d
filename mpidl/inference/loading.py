"""Constructs a PyTorch module for inference without a run: no flat buffers and no gradients."""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import asdict
from torch.nn.parameter import is_lazy

from mpidl.adapter.device import PROCESSORS, TorchDevice, follow_threads
from mpidl.adapter.lightning.adapter import attach_trainer
from mpidl.adapter.lightning.classes import defines, is_lightning
from mpidl.adapter.memory import keep_memory
from mpidl.adapter.sharded.construction import construction_pager
from mpidl.adapter.step.layer import TRAINING, VALIDATION, StepModule
from mpidl.adapter.tensors import find_aliases
from mpidl.adapter.tracking.attributes import Attributes, decode_state
from mpidl.adapter.tracking.factory import move_module
from mpidl.assembly.build import model_of_layers
from mpidl.backend import Ops
from mpidl.base.files.weight_index import list_shards
from mpidl.config import ModelConfig
from mpidl.errors import CheckpointError, ConfigError
from mpidl.inference.source import ModelOptions, ModelSource
from mpidl.models.pretrained.folder import loading
from mpidl.models.pretrained.model import load_pretrained
from mpidl.models.pretrained.processor import find_tokenizer
from mpidl.models.weights.safetensors import PYTHON_STATE, SUFFIX, open_tensors, reject_problems
from mpidl.models.weights.state_dicts import (
    COUNTER,
    PickledWeights,
    match_state_names,
    read_pickled_weights,
    read_state_dict,
)
from mpidl.nn import Model
from mpidl.storage import decrypted_path


def open_module(
    source: ModelSource, options: ModelOptions, config: ModelConfig, device: TorchDevice
) -> Any:
    """Return the result of `load_module` on a device, in evaluation mode."""
    module = load_module(source, options, config)
    with device.working():
        move_module(module, device.kind)
    keep_memory()  # for the activations; the buffers of loading have been released
    return module.eval()


def load_module(source: ModelSource, options: ModelOptions, config: ModelConfig) -> Any:
    """Return the module of `net.py:Net` or of a Hugging Face folder, with its weights."""
    follow_threads()
    if source.folder is None:
        module = _construct(source, options, config)
    else:
        module = load_pretrained(
            source.folder,
            pooling=options.pooling,
            modality=options.modality,
            dtype=options.dtype or "auto",
            truncate=options.truncate,
            tokenizer=options.tokenizer and find_tokenizer(options.tokenizer),
        )
        _shard_mapped_parameters(module)
    return module


def _shard_mapped_parameters(module: Any) -> None:
    if (pager := construction_pager()) is not None:
        pager.adopt(module)


def wrap_for_evaluation(
    module: Any, make: Callable[[], Any], config: ModelConfig, ops: Ops
) -> Model:
    """Return a model that runs the step methods of the modules from `make`, such as `module`."""
    if not (defines(module, VALIDATION) or defines(module, TRAINING)):
        what = f"evaluating a module needs its {VALIDATION} or {TRAINING}, but it defines neither"
        raise ConfigError(what, where=config.name, remedy=f"define {VALIDATION}(self, batch)")
    model = model_of_layers([StepModule(make, config.name)], config, (), ops, "float32")
    model.parameters.initialize(0)  # with the values that `make` has loaded
    return model


def _construct(source: ModelSource, options: ModelOptions, config: ModelConfig) -> Any:
    """Construct a user's module with its weights, and the attributes that were exported."""
    weights, saved = source.weights, None
    if weights is not None and weights.suffix == SUFFIX:
        with open_tensors(weights) as file, loading("the Python state", weights):
            if encoded := (file.metadata() or {}).get(PYTHON_STATE):
                saved = decode_state(base64.b64decode(encoded, validate=True), config.name)
    arguments = asdict(config.options)
    unset = arguments.keys() - {given.partition("=")[0].strip() for given in options.model_arg}
    first = None
    if weights is not None and (path := list_shards(weights)[0]).suffix != SUFFIX:
        first = read_pickled_weights(path)  # `locate_model` has checked the user's consent
        recorded = first.arguments
        arguments |= {name: recorded[name] for name in unset & recorded.keys()}
    with PROCESSORS.seeded(saved.seed if saved else 0, exact=True):
        module = config.chosen.plain_module(arguments)
    if is_lightning(module):
        attach_trainer(module)
    _shard_mapped_parameters(module)
    if saved is not None:
        stored = set(map(id, module.state_dict(keep_vars=True).values()))
        Attributes(module, stored, PROCESSORS.kind).restore(saved.changes, stored)
    if first is not None:
        first.compare(module, unset)
    if weights is not None:
        _load_state(module, weights, first)
    return module


def _load_state(module: Any, weights: Path, first: PickledWeights | None) -> None:
    """Load a `state_dict` one tensor at a time. A tied tensor may be stored under one name."""
    state, aliases = module.state_dict(keep_vars=True), find_aliases(module)
    loaded: set[str] = set()
    others = {}
    for name, tensor in _read_tensors(weights, state.keys(), first):
        target = state[name] if name in aliases and not name.endswith("_extra_state") else None
        if target is not None and not is_lazy(target) and target.shape == tensor.shape:
            target.detach().copy_(tensor)
        else:
            others[name] = tensor
        loaded.update(aliases.get(name, ()))
    try:
        unexpected = module.load_state_dict(others, strict=False).unexpected_keys
    except RuntimeError as error:
        what, remedy = " ".join(str(error).split()), "set the module's sizes with --model-arg"
        raise CheckpointError(what, file=weights, remedy=remedy) from error
    loaded.update(name for name in aliases if name.endswith(COUNTER))
    problems = [f"{name} is missing" for name in aliases if name not in loaded]
    problems += [f"{name} has no place in the module" for name in unexpected]
    reject_problems(problems, weights)


def _read_tensors(
    weights: Path, wanted: Collection[str], first: PickledWeights | None
) -> Iterator[tuple[str, Any]]:
    """Yield the tensors of a file, under the `wanted` names if only a prefix differs.

    Args:
        first: The first shard, if it is pickled and so has been read already.
    """
    for path in list_shards(weights):
        if path.suffix != SUFFIX:  # `locate_model` has checked the user's consent
            state = first.state if first and first.path == path else read_state_dict(path)
            for name, new in match_state_names(state, wanted).items():
                yield new, state.pop(name)
            continue
        with decrypted_path(path) as plain:
            with open_tensors(plain) as file:
                names = file.keys()
            for name, new in match_state_names(names, wanted).items():
                # One mapping for all tensors would keep the whole file resident.
                with open_tensors(plain, "pt") as file:
                    yield new, file.get_tensor(name)
