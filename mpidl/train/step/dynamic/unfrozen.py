"""Optimizer state for parameters that were frozen when the flat buffers were laid out."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from mpidl.backend import Array
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.optim import EMA, Optimizer, RunState


class UnfrozenParameters:
    """Updates parameters in the state buffer, each with its own copy of the run's optimizer.

    A copy is made at the first gradient, so parameters that stay frozen cost no memory. Every rank
    holds the whole optimizer state of these parameters, also with ZeRO.

    Attributes:
        optimizers: The optimizer of each parameter that has been updated, by name.
    """

    def __init__(self, parameters: FlatParameters, optimizer: Optimizer) -> None:
        self._parameters = parameters
        self._optimizer = optimizer
        self.optimizers: dict[str, Optimizer] = {}

    def step(self, gradients: Mapping[str, Array], lr: float) -> None:
        """Update the named parameters from their flat gradients."""
        for name, gradient in gradients.items():
            optimizer = self.optimizers.get(name) or self._add(name)
            optimizer.options = self._optimizer.options  # a schedule may change the momentum
            optimizer.parameters.gradients = gradient
            optimizer.step(lr)

    def _add(self, name: str) -> Optimizer:
        parameters = self._parameters
        slot = parameters.state_slots[name]
        values = parameters.state[slot.start : slot.stop]
        slots = {name: replace(slot, start=0, stop=values.size)}
        gradients = parameters.ops.xp.zeros_like(values)
        optimizer = self.optimizers[name] = copy.copy(self._optimizer)
        optimizer.bind(ParameterShard(parameters.ops, parameters.dtype, values, gradients, slots))
        if EMA in self._optimizer.state:  # the average of a constant
            optimizer.state[EMA] = values.copy()
        return optimizer

    def state(self) -> RunState:
        """Return the step counts and optimizer buffers, under the offsets of their parameters."""
        state, parameters = RunState(), self._parameters
        for name, optimizer in self.optimizers.items():
            key = parameters.state_slots[name].start
            state.shared[f"count:{key}"] = np.array([optimizer.count], np.float64)
            for buffer, array in optimizer.state.items():
                state.shared[f"{buffer}:{key}"] = np.array(parameters.ops.to_host(array))
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""
        self.optimizers.clear()
        for name, slot in self._parameters.state_slots.items():
            if slot.start == slot.stop or not (
                count := state.take_number(f"count:{slot.start}", 0)
            ):
                continue
            optimizer = self._add(name)
            optimizer.count = int(count)
            for buffer, array in optimizer.state.items():
                if (saved := state.take(f"{buffer}:{slot.start}")) is not None:
                    array[...] = self._parameters.ops.to_device(saved)
