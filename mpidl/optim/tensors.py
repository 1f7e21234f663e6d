"""The tensors of a model as ranges of the flat buffer, for rules that look at each on its own."""

from __future__ import annotations

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.optim.optimizer import Optimizer, Parameters


class Tensors:
    """Norms and factors of single tensors.

    Args:
        parameters: The flat buffer or a shard.

    Attributes:
        is_matrix: (tensors,) whether each has more than one axis; biases and scales of norms do
            not.
    """

    def __init__(self, parameters: Parameters, ops: Ops) -> None:
        slots = list(parameters.slots.values())
        self.reduces = [one for one in (parameters.reduce, parameters.reduce_parts) if one]
        self.ops = ops
        self.slots = ops.slots([(slot.start, slot.stop) for slot in slots])
        self.is_matrix = ops.to_device(np.array([len(slot.spec.shape) > 1 for slot in slots]))
        self._squares = ops.xp.zeros(len(slots), np.float64)

    def norms(self, flat: Array) -> Array:
        """The Euclidean norm of each tensor.

        Args:
            flat: (n,) like the values.

        Returns:
            (tensors,) float64; over all shards where there are several.
        """
        self.ops.slot_squares(flat, self.slots, self._squares)
        squares = self._squares
        if self.reduces:
            host = np.array(self.ops.to_host(squares))
            for reduce in self.reduces:
                reduce(host)
            squares = self.ops.to_device(host)
        norms: Array = self.ops.xp.sqrt(squares)
        return norms

    def ratios(self, wanted: Array, norms: Array) -> Array:
        """wanted / norms for matrices, where neither is 0; else 1."""
        xp = self.ops.xp
        scaled = xp.logical_and(self.is_matrix, xp.logical_and(wanted > 0, norms > 0))
        ratios: Array = xp.where(scaled, wanted / xp.where(scaled, norms, 1.0), 1.0)
        return ratios

    def scale(self, flat: Array, factors: Array) -> None:
        """Multiply each tensor by its factor.

        Args:
            flat: (n,) like the values, in place.
            factors: (tensors,) float64.
        """
        self.ops.slot_scale(flat, self.slots, factors)


class PerTensorOptimizer(Optimizer):
    """Base of the rules that scale the step of each tensor to the size of that tensor."""

    per_tensor = True

    def bind(self, parameters: Parameters) -> None:
        """Also the ranges of the tensors, and two buffers for the direction of a step."""
        super().bind(parameters)
        self.tensors = Tensors(parameters, self.ops)
        self._direction = self.ops.xp.zeros_like(parameters.values)
        self._decay = self.ops.xp.zeros_like(parameters.values)

    def _add_decay(self, direction: Array) -> None:
        """Add weight decay of matrices to the direction; vectors do not decay."""
        if self.options.weight_decay:
            self._decay[...] = self.parameters.values
            decays = self.tensors.is_matrix * np.float64(self.options.weight_decay)
            self.tensors.scale(self._decay, decays)
            self.ops.add(direction, self._decay, direction, relu=False)
