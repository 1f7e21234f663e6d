"""Conversion of a user's module for a training run, with the module's own initialization."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from numpy.typing import NDArray

from mpidl.adapter.convert.check import check_agreement
from mpidl.adapter.convert.conversion import Conversion
from mpidl.adapter.convert.static import check_construction
from mpidl.adapter.convert.weights import ConvertedWeights, WeightOrigin
from mpidl.adapter.device import PROCESSORS
from mpidl.adapter.module import TorchModule
from mpidl.adapter.sharded.requests import sharding_modules
from mpidl.adapter.tensors import Arguments
from mpidl.base.usercode.construction import constructing
from mpidl.errors import ConfigError
from mpidl.nn.layer import Layer, Shape


class OwnCounterpart:
    """Converts and verifies a user's module once, and builds its layers on demand.

    Args:
        make: Returns a new module. Its random initial parameters follow from the seed of the run.
        synchronized: Use synchronized batch norm, with statistics over all ranks.
        arguments: How the module takes a batch, or None for one tensor.
        check: Verify the layers against the module.

    Raises:
        ConfigError: An operation has no counterpart, or the verification fails.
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
        with sharding_modules(None), constructing(seed=0, external=False, conservative=True):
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
        """Build a new set of layers."""
        converted = self._conversion.make()
        converted.name_by(self._weights)
        converted.draw_by(self._initial)
        converted.layers[0].field_dtypes = self._module.field_dtypes
        return converted.layers

    def _initial(self, origin: WeightOrigin, seed: int) -> NDArray[Any]:
        """Return the initial values of a parameter for this seed."""
        values: Mapping[str, Any] = {
            tensor.name: draw(seed)
            for tensor in origin.tensors
            if (draw := self._draws[tensor.name]) is not None
        }
        return origin.from_module(values)
