"""Vector-Jacobian products of a whole model, from its predictions back to its raw inputs.

Each function takes the gradient of one stage's output, and returns the gradient of its input. The
network runs on its device, and the stages around it run on the host in float64.
"""

from __future__ import annotations

import math
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from mpidl import nn
from mpidl.assembly.units import UnitConverter, host_array
from mpidl.backend import Array
from mpidl.data.schema.axes import channel_shape
from mpidl.data.schema.field import Arrays, is_cut
from mpidl.errors import ConfigError
from mpidl.nn import Forward, Model, Unrolled
from mpidl.nn.layers.skip_path import SkipArrays, SkipPath
from mpidl.nn.layers.tiled import Tiled
from mpidl.nn.model import BackwardPass
from mpidl.task import InputSpec, Task
from mpidl.task.classification import ClassTask, Multilabel, Segmentation
from mpidl.task.probabilities import pull_gradient
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout, join_scales
from mpidl.task.transforms import RAMP_HEIGHT, SMOOTH_LIMIT, fill_forward, find_imputed

Floats = NDArray[np.floating]
BLOCK_ELEMENTS = 1 << 20  # in the widest layer of one pass
FEW_SAMPLES = 16  # a block, divided by this, is large enough to hide the overhead of a pass
# The layers whose backward pass only reads its activations, so that it can run several times
REPEATABLE = frozenset(
    {nn.Dense, nn.Conv1D, nn.Conv2D, nn.Conv3D, nn.Activation, nn.ReLU, nn.Dropout, nn.Affine}
    | {nn.Sequential, nn.Residual, nn.Identity, nn.Flatten, nn.Reshape, nn.LayerNorm, nn.Softmax}
)


def choose_block(units: UnitConverter) -> int | None:
    """Return how many samples to differentiate at once; None for the whole batch."""
    model = units.model
    if not model._has_plain_cpu_passes:
        return None
    widest = max(map(math.prod, [units.task.input_shape, *model._shapes_between_layers]))
    elements = max(BLOCK_ELEMENTS, model.parameters.length)  # each pass packs the weights again
    return max(elements // widest, 1)


def _can_repeat_backward(through: Forward) -> bool:
    """Return whether one forward pass can serve several backward passes."""
    model = through.model if isinstance(through, SkipPath) else through
    if not isinstance(model, Model) or not model._has_plain_cpu_passes:
        return False
    return all(type(layer) in REPEATABLE for layer in model.walk())


def choose_repeats(through: Forward, block: int | None, samples: int, outputs: int) -> int:
    """Return for how many outputs of a Jacobian each sample is repeated within one pass."""
    if block is None:
        return 1
    if samples * outputs <= block // FEW_SAMPLES:
        return outputs
    if _can_repeat_backward(through):  # repeated samples would only add to the forward pass
        block //= FEW_SAMPLES
    passes = math.ceil(outputs / max(block // samples, 1))
    return math.ceil(outputs / passes)


class Linearization:
    """The derivatives of a model at some samples. It is valid until the model's next other call.

    Args:
        accumulate: Also add to the parameter gradients.
        is_reused: `pull` will be called several times.
    """

    def __init__(
        self,
        units: UnitConverter,
        through: Forward,
        arrays: Arrays,
        *,
        accumulate: bool = False,
        is_reused: bool = False,
    ) -> None:
        self._units = units
        self._through = through
        self._arrays = arrays
        keeps_pass = is_reused and _can_repeat_backward(through)
        self._network = _Network(units.model, accumulate, keeps_pass)
        self._x = np.array(units.ops.to_host(units.to_inputs(arrays)))
        self._logits: Floats | None = None
        if isinstance(units.task, ClassTask | Multilabel):
            self._outputs = self._network.run(through, self._x).astype(np.float64)
            self._logits = self._outputs
            if units.spec.meaning.returns_probabilities:
                self._logits = units.task._select_prediction(self._outputs)
        self._log_slopes: Floats | None = None  # of the predictions, (points, channels)
        self._unlimited: Floats | None = None  # the predictions before their limits
        scale, limits = units.task._target_log, units.task._target_limits
        if scale or limits:
            assert isinstance(units.task, Regression | Rollout)
            mean, std = units.task.scales
            outputs = units.task._select_prediction(self._network.run(through, self._x))
            values = outputs.reshape(-1, len(std)) * std + mean
            if scale:
                self._log_slopes = scale.inverse_slope(values)
            if limits:
                self._unlimited = scale.invert(scale.keep_signs(values)) if scale else values

    def pull(self, dy: Floats) -> Arrays:
        """Return the gradient of sum(dy * predictions) with respect to each input field."""
        task = self._units.task
        if self._logits is not None:
            doutputs = _of_probabilities(task, self._logits, dy)
            if task.spec.meaning.returns_probabilities:
                are_exclusive = isinstance(task, ClassTask)
                pulled = pull_gradient(doutputs, self._outputs, are_exclusive=are_exclusive)
                doutputs = np.asarray(pulled)
        else:
            doutputs = self._of_values(dy)
        doutputs = doutputs.reshape(len(dy), *self._through.output_shape)
        dx = self._network.pull(self._through, self._x, doutputs)
        if isinstance(task, Rollout):
            gradients = _of_frames(task, self._units.impute(self._arrays), dx)
        elif task.spec.fitted.table:
            gradients = _of_table(task.spec, self._units.impute(self._arrays), dx)
        else:
            gradients = _of_fields(task.spec, self._units.impute(self._arrays), dx)
        for field in task.spec.features:
            if field.missing:
                is_nan = np.isnan(host_array(self._arrays[field.name]))
                gradients[field.name][is_nan & ~np.isnan(field.fill_array)] = 0
        return gradients

    def _of_values(self, dy: Floats) -> Floats:
        task = self._units.task
        assert isinstance(task, Regression | Rollout)
        if isinstance(task, Rollout):
            variable, *others = task.field_groups[0]
            if not others:
                dy = dy.transpose(0, 1, *(np.argsort(np.argsort(variable.order[1:])) + 2))
        elif len(task.spec.target.fields) == 1:
            dy = task.spec.target.fields[0].to_model(dy)
        std = task.scales[1]
        dy = dy.reshape(-1, len(std))
        if self._unlimited is not None and (limits := task._target_limits):
            dy = limits.pull(self._unlimited, dy)
        dy = dy * std
        if self._log_slopes is not None:
            # A prediction that has overflowed has an infinite slope, but its bound has none.
            np.multiply(dy, self._log_slopes, out=dy, where=dy != 0)
        return dy


def _of_probabilities(task: Task, logits: Floats, dy: Floats) -> Floats:
    if isinstance(task, Multilabel):
        return np.asarray(dy * (1 - np.tanh(logits / 2) ** 2) / 4)
    if isinstance(task, Segmentation) and task.stored_order:
        dy = dy.transpose(0, *(np.argsort(task.stored_order) + 1))
    probabilities = np.exp(logits - logits.max(axis=-1, keepdims=True))
    probabilities /= probabilities.sum(axis=-1, keepdims=True)
    return np.asarray(probabilities * (dy - (dy * probabilities).sum(axis=-1, keepdims=True)))


class _Network:
    """Differentiates a model within its wrappers.

    Args:
        keeps_pass: All calls give the model the same input, and may share its forward pass.
    """

    def __init__(self, model: Model, accumulate: bool, keeps_pass: bool) -> None:
        self._keeps_pass = keeps_pass
        self._pass: tuple[Array, BackwardPass] | None = None  # for the next backward pass
        self._ops = model.ops
        self._accumulate = accumulate
        self._has_separate_samples = model._has_plain_cpu_passes

    def _begin_pass(self, model: Model, x: Floats) -> tuple[Array, BackwardPass]:
        if self._pass is None:
            inputs = self._ops.to_device(x)
            self._pass = model._run_chunk_pass(inputs, None, 0, train=False, expects_backward=True)
        return self._pass

    def run(self, stage: Forward, x: Floats) -> Floats:
        """Return the outputs, before a `pull` with the same arguments."""
        if isinstance(stage, Model):
            return np.array(self._ops.to_host(self._begin_pass(stage, x)[0]))
        return np.array(self._ops.to_host(stage.forward(self._ops.to_device(x))[0]))

    def pull(self, stage: Forward, x: Floats, dy: Floats) -> Floats:
        if isinstance(stage, SkipPath):
            return self._pull_skip(stage, x, dy)
        if isinstance(stage, Tiled):
            return self._pull_tiles(stage, x, dy)
        if isinstance(stage, Unrolled):
            return self._pull_steps(stage, x, dy)
        assert isinstance(stage, Model)
        y, backward = self._begin_pass(stage, x)
        if not self._keeps_pass:
            self._pass = None
        rows = dy.reshape(len(dy), -1)
        scale = self._choose_scale(rows)
        scaled = self._ops.to_device(np.ascontiguousarray(rows / scale, y.dtype).reshape(dy.shape))
        weight = stage.runtime.sample_weight
        stage.runtime.sample_weight = 0.0  # an auxiliary loss is no part of the predictions
        try:
            dx = backward(scaled, accumulate=self._accumulate, parameter_gradients=self._accumulate)
        finally:
            stage.runtime.sample_weight = weight
        if dx is None:
            what = "a layer of the model returns no input gradient"
            raise ConfigError(what, remedy="return it from the backward pass of each layer")
        rows = self._ops.to_host(dx).astype(np.float64).reshape(len(x), -1)
        rows *= scale
        return rows.reshape(x.shape)

    def _choose_scale(self, dy: Floats) -> Floats | float:
        """Return powers of two that bring the rows of dy from the data's units into float32."""
        if self._accumulate:
            return 1.0
        # The rows of a Jacobian belong to different outputs, which may differ by any factor.
        # NumPy reduces many short rows much faster if they are stored by column.
        sizes = np.abs(dy, order="F" if dy.shape[1] < 32 else "C")
        largest = sizes.max(axis=1 if self._has_separate_samples else None, keepdims=True)
        return np.asarray(np.ldexp(1.0, np.frexp(largest)[1]))

    def _pull_skip(self, path: SkipPath, x: Floats, dy: Floats) -> Floats:
        ops = self._ops
        arrays = SkipArrays(*(None if part is None else ops.to_host(part) for part in path._arrays))
        inputs = ops.to_host(path.split(ops.to_device(x))[0])
        dx = self.pull(path.model, inputs, dy).reshape(-1, arrays.width)
        rows = dy.reshape(len(dx), -1)
        dz = np.zeros_like(dx)
        if arrays.origin is not None:  # the network has received z instead of x
            dz = dx * arrays.is_visible
            dx = np.zeros_like(dx)
            np.add.at(dx.T, arrays.origin, (rows * arrays.gain).T)
        if arrays.weights is not None:
            dz += self._multiply(rows, arrays.weights.reshape(arrays.width, -1).T)
        if arrays.latest is not None:
            dz *= arrays.scale
            np.subtract.at(dx.T, arrays.latest, (dz * arrays.is_earlier).T)
        return (dx + dz).reshape(x.shape)

    def _multiply(self, a: Floats, b: Floats) -> Floats:
        """Return a @ b. Unlike BLAS, the C kernel gives a row the same bits in any batch."""
        if not self._has_separate_samples:
            return a @ b
        product = np.empty((len(a), b.shape[1]))
        self._ops.matmul(a, b, product)
        return product

    def _pull_tiles(self, tiled: Tiled, x: Floats, dy: Floats) -> Floats:
        dx = np.zeros(x.shape)
        for taken, inner, outer in tiled.list_tiles():
            dtile = np.zeros((*x[taken].shape[:-1], dy.shape[-1]))
            dtile[inner] = dy[outer]
            dx[taken] += self.pull(tiled.model, np.ascontiguousarray(x[taken]), dtile)
        return dx

    def _pull_steps(self, unrolled: Unrolled, x: Floats, dy: Floats) -> Floats:
        # With all frames side by side as channels, each step reads a sliding window of them.
        channels = dy.shape[-1]
        past = unrolled.history * channels
        forced = x.shape[-1] - unrolled.steps * unrolled.forcings
        frames = np.concatenate([x[..., :past], *self.run(unrolled, x).swapaxes(0, 1)], -1)
        dframes = np.concatenate([np.zeros_like(x[..., :past]), *dy.swapaxes(0, 1)], -1)
        dx = np.zeros(x.shape)
        for step in reversed(range(unrolled.steps)):
            window = slice(step * channels, step * channels + past)
            forcing = forced + step * unrolled.forcings
            known = np.r_[past:forced, forcing : forcing + unrolled.forcings]
            inputs = np.concatenate([frames[..., window], x[..., known]], -1)
            dframe = dframes[..., window.stop : window.stop + channels]
            dinputs = self.pull(unrolled.model, inputs, dframe)
            dframes[..., window] += dinputs[..., :past]
            dx[..., known] += dinputs[..., past:]
        dx[..., :past] = dframes[..., :past]
        return dx


def _split(dx: Floats, widths: list[int]) -> list[Floats]:
    return [dx[..., start:stop] for start, stop in pairwise([0, *accumulate(widths[:-1]), None])]


def _number_elements(shape: tuple[int, ...]) -> NDArray[np.int64]:
    return np.arange(math.prod(shape)).reshape(shape)


def _scatter(gradient: Floats, sources: NDArray[np.int64], shape: tuple[int, ...]) -> Floats:
    """Return the input gradient of a gather, given the flat index that each output has read."""
    total = np.bincount(sources.ravel(), gradient.ravel(), math.prod(shape))
    return np.asarray(total, np.float64).reshape(shape)


def _of_fields(spec: InputSpec, arrays: Arrays, dx: Floats) -> Arrays:
    shapes = [channel_shape(field.model_shape, spec.layout) for field in spec.features]
    widths = [math.prod(shape) if spec.apart else shape[-1] for shape in shapes]
    gradients = {}
    for field, shape, part in zip(spec.features, shapes, _split(dx, widths), strict=True):
        raw = arrays[field.name]
        gradient = part.reshape(len(dx), *shape) / field.std
        if field.log:
            values = field.to_model(spec.fill_gaps(field, arrays))
            gradient *= field.log.slope(values).reshape(gradient.shape)
        if field.repeated_over:
            gradient = gradient.reshape(len(dx), -1, shape[-1]).sum(axis=1)
        gradient = field.from_model(gradient).reshape(raw.shape)
        if spec.fitted.fills_forward and is_cut(field):
            sources = fill_forward(_number_elements(raw.shape), find_imputed(raw, field.input_fill))
            gradient = _scatter(gradient, sources, raw.shape)
        gradients[field.name] = gradient
    return gradients


def _of_table(spec: InputSpec, arrays: Arrays, dx: Floats) -> Arrays:
    table = spec.fitted.table
    assert table is not None
    center, scale, _ = table.column_arrays
    centered = spec.join_columns(arrays)[0] - center
    drows = dx[:, : len(center)] * scale
    if table.is_limited:
        drows *= (1 + np.square(centered * scale / SMOOTH_LIMIT)) ** -1.5
    if table.ramps:
        columns, middles, slopes = table.ramp_arrays
        # Each quantile is the end of one ramp and the start of the next, and is often a value of
        # the data. Only the ramp to its right counts, whatever the rounding.
        heights = (centered[:, columns] - middles) * slopes
        rises = abs(heights + 1e-9) < RAMP_HEIGHT / 2
        np.add.at(drows.T, columns, (dx[:, -len(columns) :] * slopes * rises).T)
    parts = _split(drows, [math.prod(field.shape) for field in spec.features])
    gradients = {}
    for field, part in zip(spec.features, parts, strict=True):
        gradients[field.name] = part.reshape(len(dx), *field.shape)
        if field.log:
            gradients[field.name] *= field.log.slope(arrays[field.name])
    return gradients


def _of_frames(task: Rollout, arrays: Arrays, dx: Floats) -> Arrays:
    history = task.options.history
    shapes = {field.name: (len(dx), *field.shape) for field in task.spec.features}
    times = range(history), range(1), range(history, history + task.ahead)
    gradients = {}
    for fields, steps in zip(task.field_groups, times, strict=True):
        if not fields:
            continue
        _, std = task.scales if fields[0].kind == "variable" else join_scales(fields)
        group, dx = np.split(dx, [len(steps) * len(std)], axis=-1)
        group = np.moveaxis(group.reshape(*group.shape[:-1], len(steps), len(std)) / std, -2, 1)
        parts = _split(group, [field.channels for field in fields])
        for field, part in zip(fields, parts, strict=True):
            shape = shapes[field.spec.name]
            sources = field.frames(_number_elements(shape), task.grid)[:, steps.start : steps.stop]
            scale = field.spec.log
            slopes = scale.slope(arrays[field.spec.name].take(sources)) if scale else 1.0
            gradients[field.spec.name] = _scatter(part * slopes, sources, shape)
    return gradients
