"""Calls the `predict_step` of a module that was trained for a built-in task."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.adapter.device import PROCESSORS, device_of
from mpidl.backend import Array
from mpidl.inference.runner import PREDICT, ModuleRunner, OutputColumn, output_error
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.nn import Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.step import StepContext

if TYPE_CHECKING:
    from mpidl.task import InputSpec

JOINED = "features"  # the key of one tensor that has several fields


class ModuleStep:
    """Gives `predict_step` a dict with the tensors that `forward` got in training.

    Args:
        title: Names the module in error messages.
    """

    def __init__(self, model: Model, spec: InputSpec, title: str) -> None:
        self.model = model
        self._source = find_module_source(model)
        self._title = title
        self._key = spec.features[0].name if len(spec.features) == 1 else JOINED
        self._is_converted = self._source is not model.layers[0]  # then the module is on the CPU

    @cached_property
    def _runner(self) -> ModuleRunner:
        device = PROCESSORS if self._is_converted else device_of(self.model.ops)
        with device.working():
            return ModuleRunner(refresh_module(self.model).eval(), device, self._title)

    def run(self, x: Array, position: StepContext) -> dict[str, NDArray[Any]]:
        """Return the step's outputs for the model's inputs `x`, each of shape (n, ...)."""
        runner = self._runner
        with runner.device.working():
            batch = self._make_batch(x)
        outputs = runner.run(PREDICT, batch, position)
        columns = runner.split_rows(outputs, len(x))
        return {name: self._stack(name, column) for name, column in columns.items()}

    def _make_batch(self, x: Array) -> dict[str, torch.Tensor]:
        model = self.model
        arrays: Array | FieldBatch = model._prepare_input(x, takes_ids=model.takes_ids)
        if self._is_converted and isinstance(arrays, FieldBatch):
            arrays = FieldBatch({name: model.ops.to_host(a) for name, a in arrays.arrays.items()})
        elif self._is_converted:
            arrays = model.ops.to_host(cast(Array, arrays))
        arguments = replace(self._source.arguments, packer=None)
        dtype = torch.int64 if model.takes_ids else getattr(torch, model.parameters.dtype.name)
        dtype = getattr(self._source, "input_dtype", dtype)
        inputs = arguments.tensors(arrays, dtype, self._runner.device, copy=True)

        def collect(tensors: Any = None, /, **named: torch.Tensor) -> dict[str, torch.Tensor]:
            if named:
                return dict(zip(arguments.fields, map(named.get, arguments.names), strict=True))
            return tensors if isinstance(tensors, dict) else {self._key: tensors}

        batch: dict[str, torch.Tensor] = arguments.call(collect, inputs, is_trial=True)
        return batch

    def _stack(self, name: str, column: OutputColumn) -> NDArray[Any]:
        if isinstance(column, np.ndarray):
            return column
        if not isinstance(column[0], str) and len({np.shape(item) for item in column}) == 1:
            return np.stack(column)
        raise output_error(
            name,
            "must be numbers of one shape for all samples, since the run has a built-in task",
            self._title,
            "return a padded tensor",
        )
