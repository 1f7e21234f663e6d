"""Converts the PyTorch module of a run to mpidl's layers, for the C export."""

from __future__ import annotations

from copy import deepcopy

from mpidl.errors import ConfigError, ShapeError
from mpidl.inference.chain.steps import NotAChainError
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.nn import Model, Pick, Reshape
from mpidl.nn.torch.convert.check import check_agreement
from mpidl.nn.torch.convert.conversion import Conversion, Converted, make_model


class _ChainConversion(Conversion):
    """Also accepts `y[:, 0]` of a single output, which `Pick` cannot take from a vector.

    `Conversion` itself must keep its limits, because they decide `model.kernels = "auto"`.
    """

    def make(self) -> Converted:
        converted = super().make()
        converted.layers = [Reshape() if type(each) is Pick else each for each in converted.layers]
        return converted


def convert_for_c(model: Model) -> Model:
    """Return the module of a model as mpidl's layers, in its own dtype."""
    if (source := find_module_source(model)) is None:
        raise NotAChainError("it mixes a PyTorch module with other layers")
    module = refresh_module(model)
    title = type(module).__name__
    shape = model.input_shape
    # Tracing needs trainable float32 parameters. The weights come from the module itself.
    traced = deepcopy(module).float().requires_grad_()
    try:
        conversion = _ChainConversion(
            traced, shape, title, synchronized=False, arguments=source.arguments
        )
        check_agreement(conversion, traced, shape, title)
        return make_model(conversion.make(), module, shape, model.ops, dtype=model.parameters.dtype)
    except (ConfigError, ShapeError) as error:
        raise NotAChainError(f"its module does not convert: {error.what}") from None
