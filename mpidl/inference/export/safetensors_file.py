"""Safetensors files: the parameters of a model."""

from __future__ import annotations

import json

from mpidl.errors import ConfigError
from mpidl.inference.export.formats import AUTO, Exporter
from mpidl.inference.predict import Predictor
from mpidl.log import logger
from mpidl.models.defaults import shorten
from mpidl.models.weights import check_weights, save_tensors, save_weights
from mpidl.models.weights.module import find_module_source


class Safetensors(Exporter):
    """Parameters and state under their names in the PyTorch module or in the model."""

    def check(self) -> None:
        check_weights(self.path)
        if self.input_dtype != AUTO or self.samples is not None:
            raise ConfigError(
                "a .safetensors file holds parameters and has no inputs",
                option="--input-dtype" if self.samples is None else "--samples",
                remedy="leave it out, or export to a file .onnx",
            )

    def write(self, predictor: Predictor) -> str:
        settings = predictor.config.model.to_tree()
        settings.pop("weights", None)  # what it began with
        has_module = find_module_source(predictor.model) is not None
        if self.names == "module" and not has_module:
            raise ConfigError(
                f"the model {predictor.config.model.name!r} is not a PyTorch module",
                option="--names",
                remedy="omit the option",
            )
        if self.names == "module":
            from mpidl.inference.export.state_dict import collect_state_dict

            tensors = collect_state_dict(predictor.model)
            about = {"format": "pt", "model": json.dumps(shorten(settings))}
            save_tensors(tensors, self.path, about)
            return f"{len(tensors)} tensors of the module's state_dict"
        if has_module and self.names == AUTO:
            logger.notice("the tensors have mpidl's names; for load_state_dict, add --names module")
        save_weights(predictor.model, self.path, shorten(settings))
        parameters = predictor.model.parameters
        return f"{len(parameters.slots) + len(parameters.state_slots)} tensors"
