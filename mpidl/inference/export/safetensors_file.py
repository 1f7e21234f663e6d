"""Exports a model's parameters, or a PyTorch module's `state_dict`, as a safetensors file."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.errors import ConfigError
from mpidl.inference.custom.refusal import custom_step_error
from mpidl.inference.export.completeness import refuse_incomplete
from mpidl.inference.export.formats import AUTO, Exporter
from mpidl.inference.export.preprocessing import describe_preprocessing, list_outer_parts
from mpidl.inference.export.ranges import read_training_range
from mpidl.inference.predict import Predictor
from mpidl.models.weights import check_weights, save_tensors
from mpidl.models.weights.module import find_converted, find_module_source, refresh_module
from mpidl.models.weights.safetensors import collect_weights
from mpidl.nn import Model


def collect_state_dict(model: Model) -> dict[str, NDArray[Any]]:
    """Return the tensors of the module's `state_dict`. Tied weights appear under all their names.

    Raises:
        ConfigError: The module has state that the safetensors file will not contain.
    """
    from mpidl.adapter.tensors import find_aliases, tensor_to_numpy
    from mpidl.adapter.verify.attributes import list_causes

    module = refresh_module(model)
    state, names = module.state_dict(), find_aliases(module)
    tensors = {
        name: np.asarray(tensor_to_numpy(state[name].to_dense()), order="C") for name in names
    }
    if lost := _find_lost_state(model, state, tensors):
        refuse_incomplete(
            "a new module that loads these weights differs from the trained one in "
            + list_causes(lost),
            "keep that state in a persistent buffer, or use mpidl.load(RUN).module",
        )
    if wide := [name for name, tensor in tensors.items() if tensor.dtype == np.complex128]:
        what = f"safetensors has no complex128, so it rounds {list_causes(wide)} to complex64"
        refuse_incomplete(what, "use mpidl.load(RUN).module")
    return tensors | {name: tensors[name].astype(np.complex64) for name in wide}


def _find_lost_state(model: Model, state: dict[str, Any], tensors: dict[str, Any]) -> list[str]:
    """Describe the module state that loading the exported tensors would not restore."""
    from mpidl.adapter.tensors import from_numpy
    from mpidl.adapter.verify.attributes import find_differences, take_snapshot
    from mpidl.inference.export.unloaded import construct_empty

    lost = [f"the entry {name!r}" for name in state if name not in tensors and name != "_metadata"]
    if find_converted(model) is not None:
        return lost
    layer: Any = model.layers[0]
    construct = partial(layer.new_module, other_seed=True)
    new = construct_empty(construct) if layer.is_constructed_once else construct()
    shapes = {name: tensor.shape for name, tensor in new.named_buffers(remove_duplicate=False)}
    for name, buffer in layer.module.named_buffers(remove_duplicate=False):
        if name in tensors and shapes.get(name) != buffer.shape:
            lost.append(f"the shape of the buffer {name!r}")
    for name in tensors:
        path, _, key = name.rpartition(".")
        if key == "_extra_state":
            new.get_submodule(path).set_extra_state(from_numpy(tensors[name]))
    differences = find_differences(take_snapshot(layer.module), take_snapshot(new))
    harmless = layer.find_harmless() if differences else ()
    return lost + [
        cause for cause in differences if not any(repr(name) in cause for name in harmless)
    ]


def _note_outer_parts(predictor: Predictor, *, has_module: bool) -> None:
    parts = list_outer_parts(predictor)
    if not parts:
        return
    numbers = 'The metadata "preprocessing" has the numbers (docs/reference/export.md)'
    if predictor.config.privacy.is_on:
        numbers = "The metadata omits the statistics of private data"
    whole = "an .onnx file"
    if has_module:
        whole += " or mpidl.load(RUN).to_torch()"
    text = f"these tensors lack {', '.join(parts)}. {numbers}; {whole} is the whole model"
    if predictor.spec.fitted.settings:
        logger.warning(text)
    else:
        logger.notice(text)


class Safetensors(Exporter):
    """Exports parameters and layer state to a safetensors file, with PyTorch or mpidl names."""

    def check(self) -> None:
        check_weights(self.path)
        if self.input_dtype != AUTO or self.samples is not None:
            raise ConfigError(
                "a .safetensors file holds parameters and has no inputs",
                option="--input-dtype" if self.samples is None else "--samples",
                remedy="omit the option, or export to an .onnx file",
            )

    def write(self, predictor: Predictor) -> str:
        if not predictor.has_run:
            raise custom_step_error("export", predictor.loaded, self.path)
        settings = predictor.config.model.to_tree()
        if predictor.meta.is_hand_built:
            settings = {"name": predictor.title}
        settings.pop("weights", None)  # the initial weights are irrelevant now
        has_module = find_module_source(predictor.model) is not None
        if self.names == "module" and not has_module:
            raise ConfigError(
                f"the model {predictor.title!r} is not a PyTorch module",
                option="--names",
                remedy="omit the option",
            )
        _note_outer_parts(predictor, has_module=has_module)
        about = {"model": json.dumps(settings), **describe_preprocessing(predictor)}
        about |= read_training_range(predictor).to_metadata()
        if self.names == "module":
            tensors = collect_state_dict(predictor.model)
            save_tensors(tensors, self.path, {"format": "pt", **about})
            return f"{len(tensors)} tensors of the module's state_dict"
        if has_module and self.names == AUTO:
            logger.notice("the tensors have mpidl's names; for load_state_dict, add --names module")
        save_tensors(collect_weights(predictor.model), self.path, {"format": "mpidl", **about})
        parameters = predictor.model.parameters
        return f"{len(parameters.slots) + len(parameters.state_slots)} tensors"
