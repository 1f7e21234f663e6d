"""Autoregressive forecasting of fields, for weather models and time-dependent PDEs.

A sample is a trajectory: several time steps (frames) of some fields on a grid. The model maps the
last frames to the next one, and training can feed that prediction back for several steps. A field
is a "variable" if the model predicts it, a "forcing" if the data give it at each step, and "static"
if it has no time axis. All fields are arranged as (samples, time, *grid, channels).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import UNSET, Meta
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.backend.plain.basic import philox_words
from mpidl.comm.transport import array_module
from mpidl.data.frames import FrameChoice
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan import AxisNames
from mpidl.errors import ConfigError, DataError
from mpidl.nn import Forward, FrameLoss, Loss, Model, Unrolled
from mpidl.nn.layers.skip_path import SkipPath
from mpidl.options import Positive, Section
from mpidl.task.base import Scored, Task, TaskData
from mpidl.task.blocks import map_blocks
from mpidl.task.log_scale import LogScale, join_logs
from mpidl.task.metrics import LOG_PREFIX, Metric, Sums, ratio, to_host
from mpidl.task.spec import FieldSpec, InputSpec, Shape, TargetSpec
from mpidl.task.variables import TargetVariable, VariableErrors

AUTO = -1
Kind = Literal["variable", "static", "forcing"]
Scales = tuple[NDArray[np.float64], NDArray[np.float64]]


@dataclass(frozen=True)
class GridField:
    """One field of a trajectory (a time series of spatial grids), and the meaning of its axes.

    Attributes:
        timed: Whether the first axis of the field is time.
        space: Shape of the spatial grid, or () if the field is uniform in space.
        components: The axes after time and space, which become channels.
        order: The stored axis of each axis of `spec`, which has time first and channels last.
    """

    spec: FieldSpec
    kind: Kind
    timed: bool
    space: Shape
    components: Shape
    order: tuple[int, ...]

    @property
    def channels(self) -> int:
        """Return the number of channels."""
        return math.prod(self.components)

    @property
    def scales(self) -> Scales:
        """Return the mean and the standard deviation of each channel."""
        mean, std = np.array(self.spec.mean), np.array(self.spec.std)
        is_moved = bool(self.order) and self.order[-1] != len(self.order) - 1
        is_by_position = (is_moved or not self.components) and not self.spec.permutation
        if is_by_position and not self.spec.log and max(len(mean), len(std)) > 1:
            # The statistics are by position on the last axis, with equally many values for each.
            mean, std = np.mean(mean)[None], np.sqrt(np.mean(std**2) + np.var(mean))[None]
        return np.resize(mean, self.channels), np.resize(std, self.channels)

    def frames(self, stored: NDArray[Any], grid: Shape) -> NDArray[Any]:
        """Return stored samples as (n, t, *grid, channels); t is 1 if the field has no time."""
        stored = stored.transpose(0, *(axis + 1 for axis in self.order))
        steps = stored.shape[1] if self.timed else 1
        frames = stored.reshape(len(stored), steps, *(self.space or [1] * len(grid)), self.channels)
        return np.broadcast_to(frames, (len(stored), steps, *grid, self.channels))


def frame_order(names: AxisNames, count: int) -> tuple[int, ...]:
    """Return the permutation of `count` axes with these names to (time, *space, channels)."""
    first = names.index("time") if "time" in names else None
    return tuple(sorted(range(count), key=lambda n: (n != first, names[n : n + 1] == ("channel",))))


def trajectory_axes(field: Field, *, is_static: bool = False) -> AxisNames:
    """Return a field's axis names if they can be those of a trajectory; otherwise ()."""
    names = field.axis_names or ()
    if "time" in names:
        return names if set(names) - {"time", "other"} or names[0] != "time" else ()
    return names if is_static or names[:1] == ("other",) else ()


def count_spatial_axes(names: AxisNames) -> int | None:
    """Return the number of spatial axes of a trajectory, if its axis names determine that."""
    frame = [names[axis] for axis in frame_order(names, len(names))[1:]]
    if not frame or frame[-1] == "other":
        return None
    return len(frame) - frame.count("channel")


def arrange_fields(
    specs: Sequence[FieldSpec], kinds: Mapping[str, Kind], dimensions: int
) -> tuple[Shape, list[GridField]]:
    """Return the shape of the spatial grid that the fields share, and each field's axes.

    Args:
        kinds: "static" or "forcing" for each field that is an input but is not predicted.
        dimensions: Number of spatial axes, or `AUTO`.

    Raises:
        DataError: The fields do not share their time axis or grid.
        ConfigError: The number of spatial axes is ambiguous or impossible.
    """
    orders = {s.name: s.permutation or frame_order(s.axes or (), len(s.shape)) for s in specs}
    specs = [replace(s, shape=tuple(s.shape[axis] for axis in orders[s.name])) for s in specs]
    variables = [spec for spec in specs if spec.name not in kinds]
    counts = (count_spatial_axes(spec.axes or ()) for spec in variables)
    if dimensions == AUTO:
        dimensions = next((count for count in counts if count is not None), AUTO)
    steps, grid = variables[0].shape[0], _find_grid(variables, dimensions)
    fields = []
    for spec in specs:
        kind = kinds.get(spec.name, "variable")
        timed = kind != "static" or "frames" in (spec.reference or {})  # of `shard --frames`
        frame = spec.shape[timed:]
        on_grid = frame[: len(grid)] == grid
        uniform = kind != "variable" and len(frame) <= 1
        timeless = kind == "static" and not timed and spec.shape[: 1 + len(grid)] == (steps, *grid)
        if (timed and spec.shape[:1] != (steps,)) or not (on_grid or uniform):
            shape = grid if kind == "static" else (steps, *grid)
            raise DataError(
                f"the shape of the {kind} field {spec.name!r} must begin with {shape}, but is "
                f"{spec.shape}",
                column=spec.name,
                setting="task.forcings" if timeless else "task.static",
                remedy="list fields without time in task.static and known inputs with time in "
                "task.forcings; name the variables to predict in data.feature",
            )
        space = grid if on_grid else ()
        fields.append(GridField(spec, kind, timed, space, frame[len(space) :], orders[spec.name]))
    return grid, fields


def _find_grid(variables: Sequence[FieldSpec], dimensions: int) -> Shape:
    smallest = min(variables, key=lambda spec: len(spec.shape))
    name, frame = smallest.name, smallest.shape[1:]
    frames = {spec.shape[1:] for spec in variables}
    if dimensions == AUTO and len(frames) > 1:  # the axes that they share
        shared = (n for n in range(len(frame) + 1) if all(f[:n] == frame[:n] for f in frames))
        return frame[: max(*shared, len(frame) - 1)]
    if dimensions == AUTO and (len(frame) == 2 or (len(frame) > 2 and len(variables) > 1)):
        raise ConfigError(
            f"the number of spatial axes is ambiguous: each time step of {name!r} has the shape "
            f"{frame}, whose last axis may be channels or space",
            setting="task.dimensions",
            remedy=f"set task.dimensions to {len(frame) - 1} or {len(frame)}",
        )
    axes = dimensions if dimensions != AUTO else max(1, len(frame) - 1)
    if len(frame) - axes not in (0, 1):
        raise ConfigError(
            f"task.dimensions is {axes}, but frames of {name!r} have the shape {frame}",
            setting="task.dimensions",
            remedy=f"set it to {len(frame)} (one channel) or {len(frame) - 1} (channels on the "
            "last axis)",
        )
    return frame[:axes]


STREAM = 0x524F4C4C  # id of the random stream for window starts


class RolloutErrors(Metric):
    """Relative L2 error and RMSE of the predicted frames, overall and by lead time.

    The relative error is a mean over samples and frames of |predicted - true| / |true|.

    With several variables it is also a mean over them, so that their units do not matter.

    Args:
        frames: Number of predicted frames per sample.
        variables: The channels of each variable.
        pooled: The variables that count in the RMSE over all of them. By default all do.
    """

    _takes_log_scale = True

    def __init__(
        self, frames: int, variables: Mapping[str, slice] | None = None, pooled: Sequence[int] = ()
    ) -> None:
        self.frames = frames
        self._pooled = list(pooled) or slice(None)
        self.variables = variables or {"": slice(None)}
        # For each variable: squared and relative errors of each frame; elements, samples
        self.size = len(self.variables) * (2 * frames + 2)

    def add(self, sums: Sums, scored: Scored) -> None:
        rows = sums.reshape(len(self.variables), -1)
        totals = np.zeros((len(rows), 2, scored.count, self.frames))
        for block in scored._blocks(first_axis=2):
            outputs, targets = block.outputs, block.targets
            if self.weights is not None:
                roots = block.select_weights(np.sqrt(self.weights))
                outputs, targets = outputs * roots, targets * roots
            for row, total, channels in zip(rows, totals, self.variables.values(), strict=True):
                true = targets[..., channels].reshape(scored.count, self.frames, -1)
                error = outputs[..., channels].reshape(true.shape) - true
                total += [to_host((each * each).sum(axis=2)) for each in (error, true)]
                row[-2] += scored.count * true.shape[2]
        for row, (squares, norms) in zip(rows, totals, strict=True):
            row[: self.frames] += squares.sum(axis=0)
            row[self.frames : -2] += ratio(np.sqrt(squares), np.sqrt(norms)).sum(axis=0)
            row[-1] += scored.count

    def values(self, sums: Sums) -> dict[str, float]:
        values = {}
        for suffix, (rmse, relative) in self._by_frame(sums).items():
            values[f"relative_l2{suffix}"] = float(relative.mean())
            values[f"rmse{suffix}"] = float(np.sqrt((rmse * rmse).mean()))
            powers = [1 << bit for bit in range(self.frames.bit_length())]
            for ahead in () if suffix else dict.fromkeys((*powers, self.frames)):
                values[f"relative_l2[{ahead}]"] = float(relative[ahead - 1])
        return values

    def details(self, sums: Sums) -> dict[str, Any]:
        details = {}
        for suffix, (rmse, relative) in self._by_frame(sums).items():
            details[f"relative_l2_by_frame{suffix}"] = relative.tolist()
            details[f"rmse_by_frame{suffix}"] = rmse.tolist()
        return details

    def _by_frame(self, sums: Sums) -> dict[str, tuple[Sums, Sums]]:
        """Return the RMSE and the relative error at each lead time.

        The key "" has the errors over all variables. If there are several variables, the key
        "[name]" has the errors of one variable.
        """
        rows = sums.reshape(len(self.variables), -1)
        whole = rows.sum(axis=0)
        for column in (slice(self.frames), -2):  # the squared errors, and their number
            whole[column] = rows[self._pooled, column].sum(axis=0)
        parts = {"": whole}
        if len(rows) > 1:
            parts |= {f"[{name}]": row for name, row in zip(self.variables, rows, strict=True)}
        return {
            suffix: (np.sqrt(row[: self.frames] / row[-2]), row[self.frames : -2] / row[-1])
            for suffix, row in parts.items()
        }


class Rollout(Task):
    """Autoregressive forecasting: predicts the next frame, and feeds predictions back as inputs.

    A sample is one trajectory of one or more variables (t, *space, channels), or (t, *space) with
    one channel. The model input concatenates along channels: `history` frames (newest last), the
    static fields, and the forcings at the next frame. The model returns the variables of that
    frame.

    Training uses a random window of each trajectory. Evaluation and prediction start from the first
    frames and roll out to the end of the trajectory. Inputs and targets use the same normalization
    ([data]). Metrics and predictions are in the units of the data.
    """

    class Options(Section, frozen=True):
        """Options of rollout.

        Attributes:
            history: Number of past frames in the model's input.
            steps: Number of autoregressive steps in training. Gradients flow through all steps.
            dimensions: Number of spatial axes of a frame; one further axis may hold channels. -1
                infers it: (t, x) has no channel axis, and fields with four or more axes have one.
                Required for fields with three axes, and for several variables of the same shape.
            static: Fields that the model gets at every step, such as orography, a mask or a
                parameter of the equation. They are not predicted.
            forcings: Fields with a time axis that are known in advance, such as insolation. The
                model gets their values at the frame that it predicts.
        """

        history: Positive = 1
        steps: Positive = 1
        dimensions: Annotated[int, Meta(ge=AUTO, le=3)] = AUTO
        static: tuple[str, ...] = ()
        forcings: tuple[str, ...] = ()

    divisible = False
    losses = ("mse", "mae", "huber", "relative_l2", "h1")
    best = "relative_l2"
    needs_label = False
    draws = True

    @classmethod
    def choose_features(
        cls, options: Any, manifest: Manifest, wanted: str | tuple[str, ...] | None
    ) -> str | tuple[str, ...] | None:
        for setting in ("static", "forcings"):
            for name in getattr(options, setting):
                if name not in manifest.fields or (name in options.static and setting != "static"):
                    raise ConfigError(
                        f"{name!r} must be a field of the dataset, and must not be listed in both "
                        "task.static and task.forcings",
                        setting=f"task.{setting}",
                        remedy=f"choose from {', '.join(manifest.fields)}; 'mpidl shard' stores a "
                        "variable without time if --feature names it",
                    )
        features = [name for name, field in manifest.fields.items() if field.role == "feature"]
        names = [wanted] if isinstance(wanted, str) else wanted or features
        return tuple(dict.fromkeys((*names, *options.static, *options.forcings))) or None

    @classmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        kinds = _kinds(options)
        variables = {name: field for name, field in data.features.items() if name not in kinds}
        unfit = [n for n, field in variables.items() if field.classes or len(field.shape) < 2]
        if unfit or not variables:
            what = f"{unfit[0]!r} is {variables[unfit[0]].type_name}" if unfit else "there is none"
            raise DataError(
                f"rollout variables must be real numbers (t, *space, channels), but {what}",
                file=data.where,
                remedy="name the trajectories in data.feature, and other inputs in task.static "
                "or task.forcings",
            )
        name, field = next(iter(variables.items()))
        needed = options.history + options.steps
        frames = field.shape[frame_order(trajectory_axes(field), len(field.shape))[0]]
        if frames < needed:
            raise ConfigError(
                f"task.history + task.steps is {needed}, but trajectories of {name!r} have "
                f"{frames} frames",
                setting="task.steps",
                remedy=f"reduce their sum to at most {frames}",
            )
        if not any(map(trajectory_axes, variables.values())):  # otherwise see `with_axes`
            specs = [FieldSpec.of(name, field) for name, field in data.features.items()]
            arrange_fields(specs, kinds, options.dimensions)
        return TargetSpec()

    @staticmethod
    def with_axes(
        options: Any,
        spec: InputSpec,
        fields: Mapping[str, Field],
        *,
        moves_channels: bool,
        trusts_names: bool = False,
    ) -> InputSpec:
        """Return `spec` with the stored axis names, if the shapes alone would be misread.

        Args:
            moves_channels: False for a user's module, which keeps the channels where they are.
            trusts_names: Whether the names decide even if the shapes alone could be read.
        """
        named = tuple(
            replace(
                f, axes=trajectory_axes(fields[f.name], is_static=f.name in options.static) or UNSET
            )
            for f in spec.features
        )
        if trusts_names or any(field.permutation for field in named):
            return replace(spec, features=named)
        try:
            arrange_fields(spec.features, _kinds(options), options.dimensions)
        except (ConfigError, DataError):
            return replace(spec, features=named)
        orders = [frame_order(field.axes or (), len(field.shape)) for field in named]
        is_late = any(
            "time" in (f.axes or ()) and order[0] for f, order in zip(named, orders, strict=True)
        )
        is_moved = any(list(order) != sorted(order) for order in orders)
        return replace(spec, features=named) if is_late or (is_moved and moves_channels) else spec

    def __init__(self, options: Any, spec: InputSpec) -> None:
        if spec.apart:
            raise ConfigError(
                "a rollout passes one tensor with all fields as channels, but the model takes "
                "several inputs",
                setting="model.name",
                remedy="make forward take one tensor, or give the module a training_step",
            )
        self.grid, self._fields = arrange_fields(spec.features, _kinds(options), options.dimensions)
        by_name = {field.spec.name: field for field in self._fields}
        self._variables = [field for field in self._fields if field.kind == "variable"]
        self._static = [by_name[name] for name in options.static]
        self._forcings = [by_name[name] for name in options.forcings]
        super().__init__(options, spec)
        if self._target_log:
            self.best = LOG_PREFIX + self.best

    def check_targets(self, manifest: Manifest, where: str) -> None:
        for name in (variable.spec.name for variable in self._variables):
            if manifest.fields[name].classes:
                raise DataError(
                    f"the model was trained for real numbers, but {name!r} holds classes",
                    file=where,
                    column=name,
                    remedy="shard the dataset again with a floating-point dtype",
                )

    @property
    def needs_input_gradient(self) -> bool:
        return bool(self.options.steps > 1)

    @property
    def frame(self) -> Shape:
        """Return the shape of the predicted variables at one time step: (*space, channels)."""
        return (*self.grid, _count_channels(self._variables))

    @property
    def ahead(self) -> int:
        """The number of frames that an evaluation predicts."""
        return int(self._variables[0].spec.shape[0] - self.options.history)

    @property
    def input_shape(self) -> Shape:
        known = _count_channels([*self._static, *self._forcings])
        return (*self.grid, self.frame[-1] * self.options.history + known)

    @property
    def output_sizes(self) -> Sequence[int]:
        return [self.frame[-1]]

    def fits(self, output_shape: Shape) -> bool:
        return output_shape == self.frame

    def _expected_outputs(self) -> tuple[str, str]:
        remedy = "choose a model whose outputs are fields (fno or unet); mlp for vectors"
        return f"a rollout expects the next frame, of shape {self.frame}", remedy

    def with_skip(self, model: Model) -> Model | SkipPath:
        skip = self.spec.fitted.skip
        return model if skip is None else SkipPath(model, skip.unpack(), self.options.history)

    def through_steps(self, model: Model) -> Forward:
        return Unrolled(
            self.with_skip(model),
            self.options.steps,
            self.options.history,
            _count_channels(self._forcings),
        )

    def through_samples(self, model: Model) -> Forward:
        return Unrolled(
            self.with_skip(model), self.ahead, self.options.history, _count_channels(self._forcings)
        )

    def loss_of_sample(self, loss: Loss) -> Loss:
        return FrameLoss(self._weigh_loss(loss, self.frame))

    # --- batches ---
    @property
    def field_groups(self) -> tuple[list[GridField], ...]:
        """The variables, the static fields and the forcings, in the order of the input channels."""
        return self._variables, self._static, self._forcings

    def order_of(self, name: str) -> tuple[int, ...]:
        """Return the stored axes of a field in the order (time, *space, channels)."""
        return next(field.order for field in self._fields if field.spec.name == name)

    @property
    def time_axes(self) -> dict[str, int]:
        """Return the stored time axis of each field that has one."""
        return {field.spec.name: field.order[0] for field in self._fields if field.timed}

    def choose_frames(self) -> FrameChoice:
        """Return the windows of `draw`, for a loader that reads only these."""
        length = self.options.history + self.options.steps
        places = np.uint64(self._variables[0].spec.shape[0] - length + 1)

        def starts(
            samples: NDArray[np.int64], place: tuple[int, int], seed: int
        ) -> NDArray[np.int64]:
            numbers = samples.astype(np.uint64)
            epoch, step = place
            # A counter-based generator keyed by sample, epoch and step makes the window independent
            # of the rank that processes the sample.
            words = philox_words(numbers, numbers >> np.uint64(32), epoch, STREAM + step, seed)
            return np.asarray((words[:, :1] * places) >> np.uint64(32), np.int64)

        axes = {name: (axis,) for name, axis in self.time_axes.items()}
        return FrameChoice(axes, (length,), starts)

    def draw(
        self, arrays: Arrays, samples: NDArray[np.int64], place: tuple[int, int], seed: int
    ) -> Arrays:
        choice = self.choose_frames()
        steps = choice.starts(samples, place, seed) + np.arange(choice.lengths[0])
        drawn = {field.spec.name: arrays[field.spec.name] for field in self._fields}
        for name, axis in self.time_axes.items():
            frames = np.moveaxis(drawn[name], axis + 1, 1)
            if frames.shape[1] > choice.lengths[0]:  # otherwise the loader has cut the window
                drawn[name] = np.moveaxis(
                    frames[np.arange(len(samples))[:, None], steps], 1, axis + 1
                )
        return drawn

    def _frames(self, fields: Sequence[GridField], arrays: Arrays, times: slice) -> NDArray[Any]:
        """Return the time steps `times` of the fields as one array (n, t, *space, channels)."""
        parts = [f.spec.to_log(f.frames(arrays[f.spec.name], self.grid)[:, times]) for f in fields]
        return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=-1)

    def features(self, arrays: Arrays) -> list[NDArray[Any]]:
        """Return the model's input for the first forecast step, with later forcings appended.

        Forcings are inputs that are known in advance for every step. They are appended as channels.
        """
        history, parts = self.options.history, []
        for fields, times in zip(
            self.field_groups, (slice(history), slice(1), slice(history, None)), strict=True
        ):
            if fields:
                frames = self._frames(fields, arrays, times)
                if len(self._fields) > 1:  # here, because the number of channels varies
                    mean, std = self.scales if fields is self._variables else join_scales(fields)
                    frames = ((frames - mean) / std).astype(self.dtype)
                shape = (len(frames), *self.grid, frames.shape[1] * frames.shape[-1])
                parts.append(np.moveaxis(frames, 1, -2).reshape(shape))
        return [np.ascontiguousarray(parts[0] if len(parts) == 1 else np.concatenate(parts, -1))]

    def batch_shape(self, features: Sequence[NDArray[Any]]) -> Shape:
        return features[0].shape

    @property
    def input_fields(self) -> Sequence[FieldSpec]:
        name = self.spec.features[0].name
        if len(self._fields) > 1:
            return [FieldSpec(name, self.input_shape)]  # `features` normalizes them
        mean, std = self.scales
        if len(mean) > 1:
            mean, std = (np.tile(numbers, self.options.history) for numbers in (mean, std))
        return [FieldSpec(name, self.input_shape, tuple(mean.tolist()), tuple(std.tolist()))]

    @cached_property  # read for every batch
    def scales(self) -> Scales:
        """Return the mean and the standard deviation of each predicted channel."""
        mean, std = join_scales(self._variables)
        return mean, std * self.spec.fitted.target_spread

    @cached_property
    def _target_log(self) -> LogScale | None:
        variables = self._variables
        return join_logs([v.spec.log for v in variables], [v.channels for v in variables])

    @cached_property
    def _channels(self) -> dict[str, slice]:
        """Return the slice of the channel axis that holds each predicted variable."""
        ends = accumulate(variable.channels for variable in self._variables)
        pairs = zip(self._variables, ends, strict=True)
        return {variable.spec.name: slice(end - variable.channels, end) for variable, end in pairs}

    def _stored_targets(self, arrays: Arrays) -> NDArray[Any]:
        return self._frames(self._variables, arrays, slice(self.options.history, None))

    def targets(self, arrays: Arrays) -> NDArray[Any]:
        mean, std = self.scales
        return map_blocks(
            lambda block: (block - mean) / std, self._stored_targets(arrays), self.dtype
        )

    # --- results ---
    def make_metrics(self) -> list[Metric]:
        logarithmic = [n for n, variable in enumerate(self._variables) if variable.spec.log]
        metrics: list[Metric] = [RolloutErrors(self.ahead, self._channels, logarithmic)]
        by_name = VariableErrors(self.locate_variables(), self._channels)
        return [*metrics, by_name] if by_name.size else metrics

    def locate_variables(self) -> list[TargetVariable]:
        return [
            TargetVariable(
                v.spec, self._channels[v.spec.name], (self.ahead, *v.spec.shape[1:]), v.order
            )
            for v in self._variables
        ]

    def repeat_last_frame(self, arrays: Arrays) -> NDArray[Any]:
        """Return the last input frame as (n, 1, *frame), which is the persistence forecast."""
        history = self.options.history
        return self._frames(self._variables, arrays, slice(history - 1, history))

    def _restore_outputs(self, outputs: Any) -> Any:
        mean, std = map(array_module(outputs).asarray, self.scales)
        restored = outputs.astype(np.float64) * std + mean
        return self._target_log.keep_signs(restored) if self._target_log else restored

    def _metric_targets(self, arrays: Arrays) -> NDArray[Any]:
        return self._stored_targets(arrays).astype(np.float64)

    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        frames, arrays = map_blocks(self._to_data_units, outputs, self.dtype), {}
        for variable in self._variables:
            spec = variable.spec
            key = "value" if len(self._variables) == 1 else f"value_{spec.name}"
            values = frames[..., self._channels[spec.name]]
            values = values.reshape(*frames.shape[:2], *spec.shape[1:])
            arrays[key] = values.transpose(0, 1, *(np.argsort(variable.order[1:]) + 2))
        return arrays


def _kinds(options: Any) -> dict[str, Kind]:
    kinds: dict[str, Kind] = dict.fromkeys(options.static, "static")
    return kinds | dict.fromkeys(options.forcings, "forcing")


def _count_channels(fields: Sequence[GridField]) -> int:
    return sum(field.channels for field in fields)


def join_scales(fields: Sequence[GridField]) -> Scales:
    """Return the mean and the standard deviation of each channel of the fields."""
    means, stds = zip(*(field.scales for field in fields), strict=True)
    return np.concatenate(means), np.concatenate(stds)
