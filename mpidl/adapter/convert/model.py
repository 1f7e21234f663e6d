"""Conversion of a module with its present weights, for `from_torch` and for the C export."""

from __future__ import annotations

import numpy as np
import torch

from mpidl.adapter.convert.check import check_agreement
from mpidl.adapter.convert.conversion import Conversion, make_model
from mpidl.adapter.convert.weights import ConvertedWeights
from mpidl.adapter.tensors import Arguments
from mpidl.backend import Ops
from mpidl.nn.layer import Shape
from mpidl.nn.model import Model


def convert_with_weights(
    module: torch.nn.Module,
    shape: Shape,
    ops: Ops,
    arguments: Arguments | None,
    *,
    synchronized: bool = False,
    samples: np.ndarray | None = None,
) -> Model:
    """Return a verified model with the module's weights and precision; see `from_torch`."""
    title = type(module).__name__
    conversion = Conversion(
        module, shape, title, synchronized=synchronized, arguments=arguments, strict=False
    )
    check_agreement(conversion, module, shape, title, samples)
    origins = conversion.make().sources(shape)
    converted = conversion.make()
    converted.name_by(ConvertedWeights(module, conversion.arguments, origins))
    used = {tensor.name for origin in origins.values() for tensor in origin.tensors}
    parameters = module.named_parameters(remove_duplicate=False)
    frozen = [name for name, tensor in parameters if name in used and not tensor.requires_grad]
    return make_model(converted, module, shape, ops, dtype=conversion.dtype, frozen=frozen)
