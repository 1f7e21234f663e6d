"""Measures whether a regression of vectors needs the usual recipe or the recipe for exact data.

Both recipes train briefly on a bounded sample of the training set, in one process and with a fixed
seed. The result therefore depends on neither the ranks nor a validation set.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.config import Config
from mpidl.config.suggest.exact import RecipeTrial
from mpidl.config.transforms import settle_transforms
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import list_indices
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import SecurityError
from mpidl.log import route_messages
from mpidl.modeling.baselines.fitting import read_training_sample
from mpidl.modeling.baselines.groups import read_sample_groups
from mpidl.modeling.baselines.ridge import Matrix
from mpidl.modeling.build import build_for_data, build_optimizer
from mpidl.modeling.inputs import choose_task
from mpidl.modeling.transforms.automatic import choose_transforms
from mpidl.modeling.transforms.fit import fit_transforms
from mpidl.modeling.transforms.skip import fit_skip, list_rows
from mpidl.nn import Model
from mpidl.nn.losses import LOSSES
from mpidl.optim.schedules import LearningRate
from mpidl.storage import current_operation
from mpidl.task import AUTO, Task
from mpidl.train.step.passes import MicroBatchRunner

MIN_ROWS, MAX_ROWS = 50, 5_000
LINEAR_VALUES = 1 << 20  # of the inputs to which a linear path is fitted
RUNS = 100  # of consecutive rows, which are held out together
HELD_OUT = 5  # one in so many runs or groups
BATCH = 128
MIN_STEPS, MAX_STEPS = 200, 1_500
WORK = 15_000_000  # parameters times steps
CLEAR_WIN = 0.85  # ratio of the errors
SMALL_ERROR = 0.01  # shows that there is little noise
LARGE_ERROR = 0.5  # from which a win shows nothing, as when an outlier has spoiled both fits


@dataclass(frozen=True)
class _Sample:
    """Stored samples, and a mask of those that are held out."""

    arrays: Arrays
    is_held_out: NDArray[np.bool_]


def try_recipes(usual: Config, exact: Config, training: Mixture) -> RecipeTrial | None:
    """Return the trial's result if it favors the recipe for exact data, else None. Not collective.

    There is no trial with few samples, or without the permission to train.
    """
    if len(training) < MIN_ROWS or not _may_train():
        return None
    # The number of ranks sets the number of threads, which would change the rounding.
    with route_messages(None), threadpool_limits(1), np.errstate(all="ignore"):
        sample = _read_sample(choose_task(training.manifest, exact), training)
        if len(sample.is_held_out) < MIN_ROWS:
            return None
        exact_rows = _measure_errors(exact, training, sample)
        if not exact_rows.size:  # all targets are constant
            return None
        has_linear_path = bool(exact.task.linear_path)
        if exact.task.linear_path == AUTO:
            # With nearly collinear inputs, it adds a steep function that the network cannot undo.
            plain_rows = _measure_errors(_drop_linear_path(exact), training, sample)
            if plain_rows.mean() < exact_rows.mean():
                exact_rows, has_linear_path = plain_rows, False
        usual_rows = _measure_errors(usual, training, sample)
    result = RecipeTrial(
        math.sqrt(exact_rows.mean()), math.sqrt(usual_rows.mean()), has_linear_path
    )
    # A few outliers can decide the mean, so the wins by row must pass a sign test too.
    lead = np.sign(usual_rows - exact_rows).sum()
    has_won = result.exact < CLEAR_WIN * result.usual and lead > 2 * math.sqrt(len(exact_rows))
    if result.exact < (LARGE_ERROR if has_won else SMALL_ERROR):
        return result
    return None


def _drop_linear_path(config: Config) -> Config:
    return replace(config, task=replace(config.task, linear_path=False))


def _may_train() -> bool:
    try:
        current_operation().access.require("train")
    except SecurityError:
        return False
    return True


def _read_sample(task: Task, training: Mixture) -> _Sample:
    """Read evenly spread rows, and hold out whole groups, or else runs of consecutive rows."""
    ranges, batches = zip(*read_training_sample(task, training, task.spec.field_names), strict=True)
    numbers = np.concatenate([list_indices(pieces) for pieces in ranges])
    random = np.random.default_rng(0)
    rows = random.permutation(len(numbers))[:MAX_ROWS]
    arrays = {name: np.concatenate([each[name] for each in batches])[rows] for name in batches[0]}
    groups = read_sample_groups(training, numbers[rows])
    if groups is None or groups.max() == 0:
        groups = rows * min(RUNS, len(numbers)) // len(numbers)  # neighbors may share their noise
    return _Sample(arrays, random.permutation(groups.max() + 1)[groups] % HELD_OUT == 0)


def _measure_errors(config: Config, training: Mixture, sample: _Sample) -> Matrix:
    """Train a recipe, and return each held-out row's mean squared error over the variance."""
    config = settle_transforms(config, choose_transforms(config, training.manifest, has_step=False))
    has_linear_path = config.task.linear_path
    config = _drop_linear_path(config)  # it is fitted below, without the held-out rows
    task = choose_task(training.manifest, config)
    task = task.with_transforms(fit_transforms(config, task, training))
    x, y = list_rows(task, sample.arrays)
    held_out, fitted = np.flatnonzero(sample.is_held_out), np.flatnonzero(~sample.is_held_out)
    variance = np.ma.masked_invalid(y[held_out]).var(axis=0)
    if has_linear_path:
        rows = fitted[: LINEAR_VALUES // x.shape[1]]
        skip = fit_skip(task, x[rows], y[rows], change=False, linear=True)
        path, spread = skip.unpack(), np.resize(skip.spread, y.shape[1])
        y = y / spread - path.bias - x @ path.weights.reshape(x.shape[1], -1)
        variance = variance / spread**2
        task = task.with_transforms(replace(task.spec.fitted, skip=skip))
    x = x.astype(np.float32)
    steps = config.train.epochs * math.ceil(len(training) / config.train.global_batch)
    model = _train(
        config, task, x[fitted], y[fitted].astype(np.float32), config.train.steps or steps
    )
    squares = np.square(model.forward(x[held_out])[0] - y[held_out])
    # The division masks targets that are constant.
    relative = np.ma.masked_array(squares, np.isnan(y[held_out])) / variance
    return np.asarray(relative.mean(axis=1).compressed())


def _train(config: Config, task: Task, x: Matrix, y: Matrix, steps: int) -> Model:
    """Train the network of a recipe for its number of steps, or as many as the trial affords."""
    ops = NumpyOps()
    model = build_for_data(config.model, task, ops)
    model.parameters.initialize(0)
    optimizer = build_optimizer(config.optim, model.parameters, ops)
    steps = min(steps, MAX_STEPS, max(MIN_STEPS, WORK // model.parameters.count))
    schedule = LearningRate(config.optim.lr, steps, "cosine", steps // 20)
    passes = MicroBatchRunner(model, task.loss_of_sample(LOSSES["mse"](ops)), graphs=True)
    batch = min(BATCH, config.train.global_batch, len(x))
    inputs, targets = x[:batch].copy(), y[:batch].copy()  # a replay needs fixed buffers
    for step, rows in enumerate(np.random.default_rng(0).integers(len(x), size=(steps, batch))):
        inputs[...], targets[...] = x[rows], y[rows]
        passes.run(inputs, targets, batch, None)
        optimizer.step(schedule.at(step))
    return model
