"""Collects the `state_dict` of a trained PyTorch module for a safetensors file."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.log import logger
from mpidl.models.weights.module import find_converted, refresh_module
from mpidl.nn import Model
from mpidl.nn.torch.state_dict import find_aliases, from_numpy, tensor_to_numpy
from mpidl.nn.verify.attributes import find_differences, list_causes, take_snapshot


def collect_state_dict(model: Model) -> dict[str, NDArray[Any]]:
    """Return the tensors of the module's `state_dict`, with a tied tensor under each name.

    Warns about state that the file does not carry.
    """
    module = refresh_module(model)
    state, names = module.state_dict(), find_aliases(module)
    tensors = {name: np.array(tensor_to_numpy(state[name].to_dense()), order="C") for name in names}
    if lost := _find_lost_state(model, state, tensors):
        logger.warning(
            f"a new module that loads these weights differs from the trained one in "
            f"{list_causes(lost)}; mpidl.load(RUN).module has all state. A persistent buffer "
            "would be exported"
        )
    if wide := [name for name, tensor in tensors.items() if tensor.dtype == np.complex128]:
        logger.warning(f"safetensors has no complex128: {list_causes(wide)} stored as complex64")
    return tensors | {name: tensors[name].astype(np.complex64) for name in wide}


def _find_lost_state(model: Model, state: dict[str, Any], tensors: dict[str, Any]) -> list[str]:
    """Load the tensors into a new module, and describe how it differs from the trained one."""
    lost = [f"the entry {name!r}" for name in state if name not in tensors and name != "_metadata"]
    if find_converted(model) is not None:
        return lost
    layer: Any = model.layers[0]
    new = layer.new_module(other_seed=True)
    shapes = {name: tensor.shape for name, tensor in new.named_buffers(remove_duplicate=False)}
    for name, buffer in layer.module.named_buffers(remove_duplicate=False):
        if name in tensors and shapes.get(name) != buffer.shape:
            lost.append(f"the shape of the buffer {name!r}")
    for name in tensors:
        path, _, key = name.rpartition(".")
        if key == "_extra_state":
            new.get_submodule(path).set_extra_state(from_numpy(tensors[name]))
    differences = find_differences(take_snapshot(layer.module), take_snapshot(new))
    return lost + [
        cause for cause in differences if not any(repr(name) in cause for name in layer.harmless)
    ]
