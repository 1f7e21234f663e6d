"""Fits the skip path of a model: the scales of the changes, and the linear model."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.baselines.fitting import linear_targets
from mpidl.assembly.baselines.linear_limits import find_output_limit, is_on_input_grid
from mpidl.assembly.baselines.logistic import fit_linear_classifier
from mpidl.assembly.baselines.ridge import Matrix, cross_validate_ridge, group_by_mask
from mpidl.data.schema.field import Arrays, is_cut
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import PackedArray
from mpidl.errors import ConfigError
from mpidl.nn.layers.skip_path import SkipArrays
from mpidl.task import Task
from mpidl.task.blocks import map_rows, split_batch
from mpidl.task.classification import Classification, Multilabel
from mpidl.task.columns import names_category
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout
from mpidl.task.transforms import NO_TRANSFORMS, SkipSpec
from mpidl.task.variables import find_past

CHANGE = "task.predict_change"
LINEAR_PATH = "task.linear_path"
MAX_PATH_INPUTS = 4096
MAX_WINDOW_VALUES = 1 << 16  # of a flattened sample
MIN_SPREAD = 1e-3  # in standard deviations; smaller units would magnify float32's rounding errors
ROUNDING = 1e-6  # of normalized float32 inputs
MIN_STEPS = 4  # of a window whose changes describe its state without the level
UNFITTED_DENSE_PATH = SkipSpec({}, is_pointwise=False, spread=(1.0,))  # a row is a whole sample
Positions = NDArray[np.int64]


class _Steps(NamedTuple):
    """The members of `SkipArrays` that follow from the shapes alone."""

    latest: Positions
    origin: Positions


def is_pointwise(task: Task) -> bool:
    """Return whether inputs and targets are channels on one grid, which has no time axis."""
    if task.spec.fitted.fixes_shape:
        return False
    if isinstance(task, Rollout):
        return True
    if not isinstance(task, Regression) or len(task.input_shape) < 2:
        return False
    if any(is_cut(field) and field.order[0] == 0 for field in task.spec.gridded_features):
        return False
    return is_on_input_grid(task)


def count_row_values(task: Task) -> tuple[int, int]:
    """Return the numbers of inputs and of outputs in a row."""
    if is_pointwise(task):
        return task.input_shape[-1], task.output_sizes[0]
    outputs = math.prod(task.shape) if isinstance(task, Regression) else task.output_sizes[0]
    return math.prod(task.input_shape), outputs


def find_change_obstacle(task: Task) -> str:
    """Return what `task.predict_change` requires and the task lacks, or ""."""
    if isinstance(task, Rollout):
        return ""
    labels = task.spec.target.fields
    if not isinstance(task, Regression) or not all(find_past(task.spec, f) for f in labels):
        return "a rollout, or a regression whose inputs hold the past of each target (--ahead)"
    if count_row_values(task)[0] > MAX_WINDOW_VALUES:
        return 'the time steps of such large samples as channels (data.layout = "axes")'
    return ""


def find_linear_obstacle(task: Task, samples: int) -> str:
    """Return what `task.linear_path` requires and the task lacks, or ""."""
    if not isinstance(task, Regression | Classification | Multilabel):
        return "a regression, a classification or a multilabel task"
    inputs, outputs = count_row_values(task)
    if inputs > MAX_PATH_INPUTS:
        return f"at most {MAX_PATH_INPUTS:,} inputs, but there are {inputs:,}"
    return find_output_limit(task, inputs, outputs, samples)


def list_rows(task: Task, arrays: Arrays, stride: int = 1) -> tuple[Matrix, Matrix]:
    """Return the normalized inputs and targets of every `stride`-th sample or point."""
    outputs = count_row_values(task)[1]
    if isinstance(task, Rollout):
        targets = task.targets(arrays)[:, 0]
    elif isinstance(task, Regression):
        targets = task.targets(arrays)
    else:
        targets = linear_targets(task, task._metric_targets(arrays))
    x, mean, std = _list_raw_rows(task, arrays)
    return (x[::stride] - mean) / std, targets.reshape(-1, outputs)[::stride].astype(np.float64)


def _list_raw_rows(task: Task, arrays: Arrays) -> tuple[NDArray[Any], Matrix, Matrix]:
    """Return the rows of inputs in their stored dtype, and the mean and std of each column."""
    inputs = count_row_values(task)[0]
    *space, channels = task.input_shape or (1,)
    parts = task.features(arrays)
    widths = [math.prod(part.shape[1:]) // math.prod(space) for part in parts]

    def by_column(numbers: list[Sequence[float]]) -> Matrix:
        joined = np.concatenate(list(map(np.resize, numbers, widths)), dtype=np.float64)
        return np.resize(joined[:channels], inputs)

    mean = by_column([field.mean for field in task.input_fields])
    std = by_column([field.std for field in task.input_fields])
    return _join(task, parts).reshape(-1, inputs), mean, std


def predict_with_skip(task: Task, arrays: Arrays) -> NDArray[Any]:
    """Return the outputs of the linear path alone, in the units of the targets."""
    assert task.spec.fitted.skip is not None
    path = task.spec.fitted.skip.unpack()
    raw, mean, std = _list_raw_rows(task, arrays)

    def predict(block: NDArray[Any]) -> Matrix:
        x = (block - mean) / std
        rows: Matrix = path.bias + path.subtract_latest(x) @ path.weights.reshape(path.width, -1)
        if path.origin is not None:
            rows += path.gain * x[:, path.origin]
        return rows

    outputs = map_rows(predict, raw).reshape(len(arrays[task.spec.features[0].name]), -1)
    if not isinstance(task, Regression):
        return np.asarray(task._restore_outputs(outputs))
    outputs = outputs.reshape(-1, *task.shape)
    for index in split_batch(outputs):
        outputs[index] = task._restore_block(outputs[index])
    return outputs


def _join(task: Task, parts: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Concatenate input fields as `Inputs` does, without the later forcings of a rollout."""
    *space, channels = task.input_shape or (1,)
    parts = [part.reshape(len(part), *space, -1) for part in parts]
    joined = parts[0] if len(parts) == 1 else np.concatenate(parts, axis=-1)
    return joined[..., :channels]


def _locate_steps(task: Task) -> _Steps:
    inputs, outputs = count_row_values(task)
    if isinstance(task, Rollout):
        history = task.options.history
        origin = np.arange(outputs) + (history - 1) * outputs
        return _Steps(np.r_[np.tile(origin, history), history * outputs : inputs], origin)
    # Number the elements of one sample, and see where the task's arrangement puts the numbers.
    numbers, latest, count = {}, {}, 0
    for field in task.spec.features:
        sample = count + np.arange(math.prod(field.shape)).reshape(1, *field.shape)
        numbers[field.name] = latest[field.name] = sample
        if is_cut(field):
            latest[field.name] = np.broadcast_to(sample[:, -1:], sample.shape)
        count += sample.size
    pasts = {}
    for label in task.spec.target.fields:
        past = find_past(task.spec, label)
        assert past is not None
        pasts[label.name] = numbers[past[0].name][:, -1][..., past[1]].reshape(1, *label.shape)

    def first_row(arrays: Arrays) -> Positions:
        return _join(task, [f.to_model(arrays[f.name]) for f in task.spec.features]).flat[:inputs]

    position = {number: index for index, number in enumerate(first_row(numbers))}
    plain = task.with_transforms(NO_TRANSFORMS)  # `data.log` would change the numbers
    wanted = first_row(latest), plain._metric_targets(pasts).flat[:outputs]
    return _Steps(*(np.array([position[number] for number in row]) for row in wanted))


def measure_spread(values: Matrix) -> NDArray[np.float64]:
    """Return the root mean square of each column without its NaN; 1 if that is 0."""
    counts = np.maximum((~np.isnan(values)).sum(axis=0), 1)
    spread = np.sqrt(np.nansum(values * values, axis=0) / counts)
    return np.where(spread > 0, np.maximum(spread, MIN_SPREAD), 1.0)


def _fit_change(task: Regression | Rollout, x: Matrix) -> SkipArrays:
    """Return the path that repeats the last step, for targets with their usual normalization."""
    latest, origin = _locate_steps(task)
    is_earlier = (latest != np.arange(len(latest))) & ~_find_categories(task, x)
    scale = np.where(is_earlier, 1 / measure_spread(x - x[:, latest]), 1.0)
    is_visible = np.ones(len(latest))
    gain, bias = np.ones(len(origin)), np.zeros(len(origin))
    if isinstance(task, Regression):  # a target and its past may be normalized differently
        mean = _by_input(task, [field.mean for field in task.spec.features])[origin]
        std = _by_input(task, [field.std for field in task.spec.features])[origin]
        target_mean, target_std = (np.resize(each, len(origin)) for each in task.scales)
        gain, bias = std / target_std, (mean - target_mean) / target_std
        if not is_pointwise(task) and np.sum(latest == origin[0]) >= MIN_STEPS:
            is_visible[origin] = 0  # the level of a trend leaves the range of the training data
    return SkipArrays(bias, None, latest, is_earlier, scale, is_visible, origin, gain)


def _by_input(task: Task, by_channel: Sequence[Sequence[float]]) -> NDArray[Any]:
    """Expand a property of the channels of each input field to the inputs of a row."""
    pairs = zip(by_channel, task.spec.features, strict=True)
    parts = [np.broadcast_to(values, (1, *field.model_shape)) for values, field in pairs]
    return np.asarray(_join(task, parts).flat[: count_row_values(task)[0]])


def _find_categories(task: Task, x: Matrix) -> NDArray[np.bool_]:
    """Return a mask of the inputs that are one-hot columns of a table, such as "day=Sunday"."""
    if isinstance(task, Rollout):
        return np.zeros(x.shape[1], bool)
    named = [list(map(names_category, field.columns)) or [False] for field in task.spec.features]
    return np.asarray(_by_input(task, named) & ((x == 0) | (x == 1)).all(axis=0))


def fit_skip(
    task: Task, x: Matrix, y: Matrix, *, change: bool, linear: bool, groups: Indices | None = None
) -> SkipSpec:
    """Fit the skip path to the result of `list_rows`.

    Raises:
        ConfigError: The targets have too many different patterns of missing values.
    """
    path = SkipArrays(np.zeros(y.shape[1]))
    if change:
        assert isinstance(task, Regression | Rollout)
        path = _fit_change(task, x)
        y = y - path.gain * x[:, path.origin] - path.bias
        # Lagged categories are nearly collinear, and fixed offsets for them do not follow a level
        # that drifts. They are left to the network.
        x = path.subtract_latest(x) * ~_find_categories(task, x)
    if linear:
        if len(group_by_mask(y)) * min(x.shape) > MAX_PATH_INPUTS:
            what = "the targets have too many different gaps, each of which needs its own fit"
            raise ConfigError(what, setting=LINEAR_PATH, remedy=f"remove {LINEAR_PATH}")
        x = x * (np.ptp(x, axis=0) > ROUNDING)  # the fit would magnify rounding errors
        if isinstance(task, Regression):
            model, held_out = cross_validate_ridge(x, y, shares_penalty=False, groups=groups)
            y = y - held_out
        else:
            model = fit_linear_classifier(
                x, y, is_multilabel=isinstance(task, Multilabel), groups=groups
            )
        bias = path.bias + model.bias - model.center @ model.weights
        path = path._replace(weights=model.weights, bias=bias)
    spread = np.ones(1)
    if isinstance(task, Rollout) or (isinstance(task, Regression) and task.is_normalized):
        spread = measure_spread(y.reshape(-1, len(task.scales[1])))
        path = _rescale(task, path, np.resize(spread, y.shape[1]))
    dtypes = {"latest": "<i8", "origin": "<i8", "weights": "<f8"}
    arrays = {
        name: PackedArray.of(values.ravel().astype(dtypes.get(name, "<f4")))
        for name, values in path._asdict().items()
        if values is not None
    }
    return SkipSpec(arrays, is_pointwise(task), tuple(spread.tolist()))


def _rescale(task: Task, path: SkipArrays, spread: NDArray[np.float64]) -> SkipArrays:
    """Return the path for targets that are divided by `spread`."""
    if isinstance(task, Rollout):  # predictions become inputs, so the frames are divided too
        frames = np.tile(spread, task.options.history)
        others = np.ones(len(path.scale) - len(frames))
        return path._replace(scale=path.scale * np.r_[frames, others])
    terms = {"bias": path.bias, "weights": path.weights, "gain": path.gain}
    return path._replace(**{name: v / spread for name, v in terms.items() if v is not None})
