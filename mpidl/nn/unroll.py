"""Autoregressive rollout of a model over several time steps, with backpropagation through time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend import Array
from mpidl.errors import ShapeError
from mpidl.nn.layer import require_opt_in
from mpidl.nn.layers.skip_path import SkipPath, outer_dtype
from mpidl.nn.losses import Loss, LossResult
from mpidl.nn.model import GradientsReady, Model, ModelBackward
from mpidl.nn.ownership import borrowing
from mpidl.nn.specs import Shape


class Unrolled:
    """A next-frame model that is applied autoregressively, with outputs (n, steps, *frame).

    Backpropagation goes through all steps: the input gradient of each step is added to the output
    gradients of the earlier steps that produced the input. Layers overwrite parameter gradients, so
    these are accumulated in an extra buffer of the size of the model and become final in the last
    backward pass. If the key of random masks is assigned, all steps have the same masks.

    Args:
        model: Maps the latest frames (n, ..., history * channels), newest last, to the next frame
            (n, ..., channels). Static channels and then forcings may follow the frames. Training
            over several steps requires `input_gradient=True`.
        steps: Number of frames to predict.
        history: Number of frames in one input.
        forcings: Number of trailing input channels that are known in advance for each step.

    Attributes:
        output_shape: Shape of an output sample, (steps, ..., channels).
        capturable: Whether a CUDA graph can capture the rollout, if it can capture the model.
        recordable: Whether a CPU can replay the rollout, if it can replay the model.
    """

    capturable = True
    recordable = True

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        require_opt_in(cls, "capturable", "recordable")

    def __init__(
        self, model: Model | SkipPath, steps: int, history: int = 1, forcings: int = 0
    ) -> None:
        self.model = model
        self.steps = steps
        self.history = history
        self.forcings = forcings
        self.output_shape = (steps, *model.output_shape)
        self._space = model.ops.workspace()
        self._sum: Array | None = None  # parameter gradients of the passes so far

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        """Predict the next `steps` frames.

        Args:
            x: Inputs of the first step, (n, *model.input_shape), with the forcings of each later
                step appended as channels.
            train: Keep the activations for the backward pass.

        Returns:
            The outputs (n, *output_shape) as a new array, and the backward pass, which computes
            only parameter gradients.
        """
        ops = self.model.ops
        x = ops._accept(x)
        passes: list[ModelBackward] = []
        shape = (len(x), *self.output_shape)
        outputs = self._space.get("outputs", shape, outer_dtype(self.model))
        given, width = x, x.shape[-1] - (self.steps - 1) * self.forcings
        if width < x.shape[-1]:
            x = self._space.get("first", (*x.shape[:-1], width), x.dtype)
            ops.assign(x, given[..., :width])
        for step in range(self.steps):
            frame, backward = self.model.forward(x, train=train)
            passes.append(backward)
            ops.assign(outputs[:, step], frame)
            if step + 1 < self.steps:
                # layers keep their inputs until the backward pass
                x = self._shift(x, frame, step if train else step % 2)
                if self.forcings:
                    start = width + step * self.forcings
                    ops.assign(x[..., -self.forcings :], given[..., start : start + self.forcings])

        def backward_all(dy: Array, ready: GradientsReady | None = None) -> None:
            self._propagate(passes, ops._accept(dy, outputs.dtype), ready)

        return outputs if borrowing.depth else outputs.copy(), backward_all

    def _shift(self, x: Array, frame: Array, number: int) -> Array:
        """Return the next input: drop the oldest frame and append `frame`."""
        following = self._space.get(f"x{number}", x.shape, frame.dtype)
        channels = frame.shape[-1]
        end = self.history * channels
        assign = self.model.ops.assign
        if channels < end:
            assign(following[..., : end - channels], x[..., channels:end])
        assign(following[..., end - channels : end], frame)
        if end < x.shape[-1]:
            assign(following[..., end:], x[..., end:])
        return following

    def _propagate(
        self, passes: Sequence[ModelBackward], dy: Array, ready: GradientsReady | None
    ) -> None:
        if self.steps == 1:
            passes[0](dy.reshape(len(dy), *self.model.output_shape), ready)
            return
        gradient = self._space.get("gradient", dy.shape, dy.dtype)
        self.model.ops.assign(gradient, dy)
        dframe = self._space.get("own", (len(dy), *self.model.output_shape), dy.dtype)
        for step in reversed(range(self.steps)):
            self.model.ops.assign(dframe, gradient[:, step])
            dx = passes[step](dframe, self._collector(step, ready))
            if step:
                self._add_input_gradient(dx, gradient, step)

    def _add_input_gradient(self, dx: Array | None, gradient: Array, step: int) -> None:
        """Add a rollout step's input gradient to the gradients of the frames that it read."""
        if dx is None:
            raise ShapeError(
                "the model does not compute the gradient of its input",
                where="model",
                remedy="build it with input_gradient=True; token models cannot be unrolled",
            )
        channels = self.model.output_shape[-1]
        for index in range(self.history):
            source = step + index - self.history
            if source >= 0:
                total = gradient[:, source]
                part = dx[..., index * channels : (index + 1) * channels]
                self.model.ops.add(total, part, total, relu=False)

    def _collector(self, step: int, ready: GradientsReady | None) -> GradientsReady:
        """Return a callback that accumulates a step's parameter gradients layer by layer."""
        parameters = self.model.parameters
        ops = parameters.ops
        if self._sum is None:
            self._sum = ops.xp.zeros(parameters.length, parameters.dtype)
        total = self._sum

        def collect(start: int, stop: int) -> None:
            low = start
            for part in parameters.storage.gradient_range(start, stop):
                kept = total[low : low + part.size]
                low += part.size
                if step == 0:
                    ops.add(part, kept, part, relu=False)
                elif step == self.steps - 1:
                    ops.assign(kept, part)
                else:
                    ops.add(kept, part, kept, relu=False)
            if step == 0 and ready is not None:
                ready(start, stop)

        return collect


class FrameLoss(Loss):
    """A loss that averages a per-frame loss over the frames of samples (n, frames, ...)."""

    targets = "values"

    def __init__(self, frame: Loss) -> None:
        super().__init__(frame.ops)
        self.frame = frame
        self.has_weights = frame.has_weights

    @property
    def capturable(self) -> bool:  # type: ignore[override]
        """Whether a CUDA graph can capture the loss of a frame."""
        return self.frame.capturable

    @property
    def recordable(self) -> bool:  # type: ignore[override]
        """Whether `Ops.record` can replay the loss of a frame."""
        return self.frame.recordable

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        if output_shape[:1] != target_shape[:1]:
            raise ShapeError(
                f"expected {output_shape[0]} target frames, got {target_shape[0]}",
                where="loss",
                remedy="pass one target frame per unrolled step",
            )
        self.frame.check(output_shape[1:], target_shape[1:])

    def check_outputs(self, output_shape: Shape) -> None:
        self.frame.check_outputs(output_shape[1:])

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        return self.frame.target_dtype(dtype)

    def _accept_outputs(self, outputs: Array) -> Array:
        return self.frame._accept_outputs(outputs)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        frames = outputs.shape[1]
        rows = outputs.reshape(-1, *outputs.shape[2:])
        self.frame.gradient_scale = self.gradient_scale
        result = self.frame.compute(
            rows, targets.reshape(len(rows), *targets.shape[2:]), scale / frames
        )
        return LossResult(
            result.gradient.reshape(outputs.shape),
            len(outputs),
            result.losses,
            result.elements_per_sample * frames,
            weight=result.weight,
        )
