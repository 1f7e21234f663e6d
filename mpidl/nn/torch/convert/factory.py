"""Layers for a run of a module of a user's own, whose initial weights are those of the module."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from numpy.typing import NDArray

from mpidl.errors import ConfigError
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.torch.arguments import Arguments
from mpidl.nn.torch.convert.check import check_agreement
from mpidl.nn.torch.convert.conversion import Conversion
from mpidl.nn.torch.convert.static import check_construction
from mpidl.nn.torch.convert.weights import ConvertedWeights, WeightOrigin
from mpidl.nn.torch.device import PROCESSORS
from mpidl.nn.torch.module import TorchModule
from mpidl.nn.torch.sharded.requests import sharding_modules


class OwnCounterpart:
    """Our layers in place of a module.

    Args:
        make: Returns a new module. Its random initial parameters follow from the seed of the run.
        synchronized: Let batch norms take their statistics over the batches of all ranks.
        arguments: How the module takes a batch; None: as one tensor.
        check: Check that the layers compute what the module does.

    Raises:
        ConfigError: An operation has no counterpart, or the layers compute something else.
    """

    def __init__(
        self,
        make: Callable[[], Any],
        shape: Shape,
        title: str,
        *,
        synchronized: bool = True,
        arguments: Arguments | None = None,
        check: bool = True,
    ) -> None:
        with sharding_modules(None):
            self._module = TorchModule(make, title, arguments, synchronized=synchronized)
        module = self._module.module
        if check and self._module.has_optimizers:
            what, remedy = "configure_optimizers requires PyTorch's kernels", "remove model.kernels"
            raise ConfigError(what, where=title, setting="model.kernels", remedy=remedy)
        if check:
            with PROCESSORS.seeded(1, exact=True):
                check_construction(module, make(), title)
        self._conversion = Conversion(
            module, shape, title, synchronized=synchronized, arguments=arguments, check=check
        )
        if check:
            check_agreement(self._conversion, module, shape, title)
        if arguments is not None:  # the module's trial decides which fields are not normalized
            self._module.output_shape(shape)
        origins = self._conversion.make().sources(shape)
        self._weights = ConvertedWeights(module, self._conversion.arguments, origins)
        # Real samples must not change what "auto" chooses, which is decided again without them.
        self._weights.verify = partial(
            check_agreement, self._conversion, module, shape, title, random=False
        )
        self._draws = {spec.name: spec.draw for spec in self._module.declare(shape)}

    def make_layers(self) -> list[Layer]:
        """New layers."""
        converted = self._conversion.make()
        converted.name_by(self._weights)
        converted.draw_by(self._initial)
        converted.layers[0].field_dtypes = self._module.field_dtypes
        return converted.layers

    def _initial(self, origin: WeightOrigin, seed: int) -> NDArray[Any]:
        """What a parameter is at the beginning of a run with this seed."""
        values: Mapping[str, Any] = {
            one.name: draw(seed)
            for one in origin.tensors
            if (draw := self._draws[one.name]) is not None
        }
        return origin.take(values)
