"""Loads and reads a model's weights under their PyTorch `state_dict` names."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from mpidl.errors import CheckpointError, ConfigError
from mpidl.models.weights.formats import Tensor, Tensors
from mpidl.models.weights.state_dicts import COUNTER, match_state_names
from mpidl.nn import Model
from mpidl.nn.frozen import TORCH, ModuleParameter


def find_converted(model: Model) -> Any:
    """Return the `ConvertedWeights` of a model that was converted from a module, else None."""
    whole = model.parameters.whole
    specs = (slot.spec for slot in (whole.slots | whole.state_slots).values())
    return next((spec.source for spec in specs if isinstance(spec, ModuleParameter)), None)


def find_module_source(model: Model) -> Any:
    """Return the object that holds a model's PyTorch `module` and its `arguments`, or None."""
    if model.layers[0].kind == TORCH and model.output_layer is model.layers[0]:
        return model.layers[0]
    return find_converted(model)


def refresh_module(model: Model) -> Any:
    """Copy the current weights of a model to its PyTorch module, and return the module."""
    source = find_module_source(model)
    if find_converted(model) is None:
        source.refresh()
    else:
        source.module.load_state_dict(source.state_dict(model))
    return source.module


def find_submodule(model: Any, is_wanted: Callable[[Any], bool], kind: str) -> Any:
    """Return the outermost submodule for which `is_wanted` is true, with current weights, or None.

    Args:
        model: A model, or a PyTorch module.

    Raises:
        ConfigError: Several submodules match, and not exactly one of them is trainable.
    """
    if isinstance(model, Model) and find_module_source(model) is None:
        return None
    parts: dict[str, Any] = {}
    module = refresh_module(model) if isinstance(model, Model) else model
    for name, part in module.named_modules():
        if is_wanted(part) and not any(name.startswith(outer) for outer in parts):
            parts[name and f"{name}."] = part
    trained = [part for part in parts.values() if any(p.requires_grad for p in part.parameters())]
    if len(parts) > 1 and len(trained) != 1:
        names = ", ".join(name.rstrip(".") for name in parts)
        raise ConfigError(
            f"the module must have one trained {kind}, but has {len(trained)} among {names} (a "
            "submodule counts as trained if a parameter requires a gradient)",
            setting="model.name",
            remedy="choose one of these submodules in Python, from mpidl.load(RUN).module",
        )
    return next(iter(trained or parts.values()), None)


def complete_state_dict(model: Model, tensors: Tensors) -> Tensors:
    """Return a module's tensors without the prefixes of wrappers, and with all its counters."""
    state = find_module_source(model).module.state_dict(keep_vars=True)
    renamed = {new: tensors[name] for name, new in match_state_names(tensors, state).items()}
    for name in state:
        if name.endswith(COUNTER) and name.removesuffix(COUNTER) + "running_mean" in renamed:
            renamed.setdefault(name, np.zeros((), np.int64))
    return renamed


def replace_heads(model: Model, tensors: Tensors) -> tuple[Tensors, list[str]]:
    """Put placeholders in place of the layers that have another number of outputs in the module.

    A hidden layer of another width also changes the inputs of a later layer. So the layers that
    differ are heads if all of them differ only in their outputs; otherwise nothing is replaced.

    Returns:
        The tensors, and the names of the model's parameters that must not be loaded from them.
    """
    source = find_module_source(model)
    if source is None:
        return tensors, []
    from torch import nn

    is_converted = source is not model.layers[0]
    prefix = "" if is_converted else f"{source.name}."  # of the names in a run's checkpoint
    transposed = nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d
    kinds = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, *transposed
    placeholders = {}
    for name, parameter in source.module.named_parameters(remove_duplicate=False):
        key = name if name in tensors else prefix + name
        if key not in tensors or nn.parameter.is_lazy(parameter):
            continue
        shape = tuple(parameter.shape)
        stored = tensors[key].shape
        if stored == shape or (parameter.is_complex() and stored == (*shape, 2)):
            continue
        layer = source.module.get_submodule(name.rpartition(".")[0])
        axis = int(isinstance(layer, transposed) and len(shape) > 1)
        others = {(len(each), each[:axis], each[axis + 1 :]) for each in (shape, stored)}
        if len(others) > 1 or not isinstance(layer, kinds):
            return tensors, []
        placeholders[key] = np.zeros(shape, tensors[key].dtype)
    if is_converted:
        origins = source.origins.items()
        kept = [n for n, origin in origins if any(t.name in placeholders for t in origin.tensors)]
    else:
        kept = [prefix + key.removeprefix(prefix) for key in placeholders]
    return {**tensors, **placeholders}, kept


def name_in_module(model: Model, parameter: str) -> str:
    """Return the name that a model's parameter has in its module, if it has a module."""
    source = find_module_source(model)
    if source is model.layers[0]:
        return parameter.removeprefix(f"{source.name}.")
    origin = source.origins.get(parameter) if source else None
    return str(origin.tensors[0].name) if origin and origin.tensors else parameter


def adopt_module_names(model: Model, tensors: Tensors) -> tuple[Tensors, list[str]] | None:
    """Rename tensors from PyTorch `state_dict` keys to the model's parameter names.

    Returns:
        The tensors under the model's parameter names, and a list of mismatches. None if the
        model has no module, or the module has none of these names.

    Raises:
        CheckpointError: Conversion turned a module tensor into a constant, and `tensors` has other
            values for it.
    """
    source = find_module_source(model)
    if source is None:
        return None
    from mpidl.adapter.tensors import find_aliases

    is_converted = source is not model.layers[0]
    assigned, unchanged = (set(), {}) if is_converted else _assign_outside_slots(model, tensors)
    tensors = {name: tensor for name, tensor in tensors.items() if name not in assigned}
    aliases = find_aliases(source.module)
    if aliases.keys().isdisjoint(tensors) and not assigned:
        return None
    problems = [f"{name} has no place in the module" for name in tensors if name not in aliases]
    complete: dict[str, Tensor] = {}
    for group in dict.fromkeys(aliases.values()):
        given = [name for name in group if name in tensors]
        if any(tensors[name].tobytes() != tensors[given[0]].tobytes() for name in given[1:]):
            problems.append(f"{' and '.join(given)} differ, but are tied in the module")
        complete |= dict.fromkeys(group, tensors[given[0]]) if given else {}
    if not is_converted:
        return {**source.adopt(complete), **unchanged}, problems
    return _adopt_converted(source, complete, model.output_layer.name, problems), problems


def _assign_outside_slots(model: Model, tensors: Tensors) -> tuple[set[str], dict[str, Tensor]]:
    """Load directly into the module the tensors that the model's flat state buffer cannot hold.

    These are `_extra_state` entries, and buffers that were None or had another size when the module
    was constructed.

    Returns:
        The names of the loaded tensors, and zero arrays for any flat-buffer entries that they
        replace.
    """
    from mpidl.adapter.device import device_of
    from mpidl.adapter.state import stored
    from mpidl.adapter.tensors import from_numpy
    from mpidl.base.patches.private import buffer_table

    layer: Any = model.layers[0]
    owners = dict(layer.module.named_modules(remove_duplicate=False))
    flat_ids = {
        id(buffer)
        for name, buffer in layer.module.named_buffers()
        if f"{layer.name}.{name}" in model.parameters.state_slots
    }
    assigned, unchanged = set(), {}
    for name, array in tensors.items():
        path, _, key = name.rpartition(".")
        owner, slot = owners.get(path), model.parameters.state_slots.get(f"{layer.name}.{name}")
        if owner is not None and key == "_extra_state" and name in layer.module.state_dict():
            owner.set_extra_state(from_numpy(array))
            assigned.add(name)
        elif owner is not None and key in buffer_table(owner):
            current, tensor = buffer_table(owner)[key], from_numpy(array)
            is_open = current is None or not current.numel()
            fits = (
                id(current) in flat_ids if slot is None else stored(tensor).shape == slot.spec.shape
            )
            if not fits and (is_open or slot is None or current.shape == tensor.shape):
                buffer_table(owner)[key] = tensor.to(device_of(model.ops).kind)
                assigned.add(name)
                if slot is not None:
                    unchanged[slot.spec.name] = np.zeros(slot.spec.shape)
    return assigned, unchanged


def _adopt_converted(
    source: Any, tensors: Mapping[str, Tensor], last_layer: str, problems: list[str]
) -> Tensors:
    """Convert `state_dict` tensors for mpidl's layers, and add mismatches to `problems`."""
    from mpidl.adapter.convert.weights import state_of

    current, adopted = state_of(source.module), {}
    used: set[str] = set()
    for name, origin in source.origins.items():
        needed = [tensor.name for tensor in origin.tensors]
        used.update(alias for tensor in needed for alias in source.aliases[tensor])
        # The caller decides about an output layer with another number of outputs.
        first = int(name.startswith(f"{last_layer}.") and last_layer.startswith(("dense", "conv")))
        misfits = [
            f"{tensor} has shape {tensors[tensor].shape}, the module needs {current[tensor].shape}"
            if tensor in tensors
            else f"{tensor} is missing"
            for tensor in needed
            if tensor not in tensors
            or tensors[tensor].shape[first:] != current[tensor].shape[first:]
        ]
        problems += misfits
        if not misfits:
            adopted[name] = origin.from_module(tensors)
    for name in sorted(tensors.keys() - used):
        is_counter = name.endswith("num_batches_tracked")
        if not is_counter and not np.array_equal(tensors[name], current[name]):
            raise CheckpointError(
                f"the buffer {name} in the file differs from its value after __init__, and mpidl's "
                "kernels treat that buffer as a constant",
                setting="model.kernels",
                remedy='set model.kernels = "pytorch"',
            )
    return adopted
