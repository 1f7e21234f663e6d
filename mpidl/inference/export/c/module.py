"""Converts the PyTorch module of a run to mpidl's layers, for the C export."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import torch

from mpidl.errors import ConfigError, ShapeError
from mpidl.inference.chain.steps import NotAChainError
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.nn import Model
from mpidl.nn.module_interface import PackedOutputs
from mpidl.nn.torch.convert.model import convert_with_weights


def convert_for_c(model: Model, packed: PackedOutputs | None) -> Model:
    """Return the module of a model as mpidl's layers, in the model's dtype."""
    if (source := find_module_source(model)) is None:
        raise NotAChainError("it mixes a PyTorch module with other layers")
    # A run may keep frozen weights in bfloat16.
    module = deepcopy(refresh_module(model)).to(getattr(torch, model.parameters.dtype.name))
    arguments = source.arguments
    if packed:
        structure = packed.structure
        is_whole = structure.container == "tensor" and not packed.columns
        if not is_whole or len(structure.shapes[0]) > 1:
            raise NotAChainError(f"its module returns {structure}")
        arguments = replace(arguments, packer=None)
    try:
        return convert_with_weights(module, model.input_shape, model.ops, arguments)
    except (ConfigError, ShapeError) as error:
        raise NotAChainError(f"its module does not convert: {error.what}") from None
