"""Samples that several ranks divide among them: what each takes of inputs, targets and outputs."""

from __future__ import annotations

from mpidl.backend import Array
from mpidl.errors import ConfigError
from mpidl.nn import Loss, Model, RelativeL2Loss
from mpidl.nn.layer import Shape
from mpidl.parallel.losses.relative_l2 import DividedRelativeL2
from mpidl.parallel.ranks import Division


class RankSamples:
    """This rank's part of samples, where several ranks divide them.

    Args:
        model: The part of this rank.

    Attributes:
        input_shapes: What each chunk of this rank gets of a sample.
        output_shapes: Per-sample shape of this rank's outputs of each chunk.
    """

    def __init__(self, model: Model, division: Division) -> None:
        self.ops = model.ops
        self.divided = division.samples
        self.input_shapes = [chunk.input_shape for chunk in model.chunks]
        self.output_shapes = [chunk.output_shape for chunk in model.chunks]
        self._rows = self.own_outputs(model.ends.output_shape)[:1]
        if self.divided is not None:
            places = {id(layer): place for place, layer in enumerate(self.divided.layers)}
            for index, chunk in enumerate(model.chunks):
                place = places[id(model.layers[chunk.layers[0]])]
                self.input_shapes[index] = self.divided.own_shape(place, chunk.input_shape)
                end = place + chunk.layers[1] - chunk.layers[0]
                self.output_shapes[index] = self.divided.own_shape(end, chunk.output_shape)
                model.accept(self.input_shapes[index])

    @property
    def outputs_apart(self) -> bool:
        """Whether each rank has the outputs of its positions only."""
        return self.divided is not None and self.divided.together == len(self.divided.layers)

    def own_outputs(self, shape: Shape) -> Shape:
        """What this rank has of outputs, or of targets, of a shape."""
        if self.divided is None or not self.outputs_apart:
            return shape
        return (shape[0] // self.divided.parts.group.size, *shape[1:])

    def take_inputs(self, x: Array) -> Array:
        """This rank's part of inputs (n, ...), which are whole unless the reader has cut them."""
        if self.divided is None or tuple(x.shape[1:]) == self.input_shapes[0]:
            return x
        own: Array = self.divided.parts.take(x, self.ops)
        return own

    def take_targets(self, targets: Array) -> Array:
        """The targets for the outputs of this rank; see `take_inputs`."""
        if self.divided is None or not self.outputs_apart or targets.shape[1:2] == self._rows:
            return targets
        own: Array = self.divided.parts.take(targets, self.ops)
        return own

    def divide_loss(self, loss: Loss) -> Loss:
        """The loss of this rank's outputs, where that of a sample is no mean over them."""
        if self.divided is None or not self.outputs_apart:
            return loss
        if getattr(loss, "whole_samples", False):
            raise ConfigError(
                f"{type(loss).__name__} compares whole samples, which ranks divide here",
                setting="parallel.sequence",
                remedy="set parallel.sequence = 1, or choose the loss relative_l2",
                agreed=True,
            )
        if type(loss) is not RelativeL2Loss:
            return loss
        return DividedRelativeL2(loss, self.divided.parts.group)

    def gather(self, outputs: Array, whole: Array) -> None:
        """Fill whole outputs (n, ...) with those of all ranks. Collective."""
        if self.divided is None or not self.outputs_apart:
            whole[...] = outputs
        else:
            self.divided.parts.gather(outputs, whole, self.ops, "outputs")
