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
from mpidl.modeling.baselines.ridge import Matrix, cross_validate_ridge
from mpidl.modeling.build import build_model, build_optimizer
from mpidl.modeling.inputs import choose_task
from mpidl.modeling.transforms.automatic import choose_transforms
from mpidl.modeling.transforms.fit import fit_transforms
from mpidl.modeling.transforms.skip import UNFITTED_DENSE_PATH, list_rows, measure_spread
from mpidl.nn import Model
from mpidl.nn.losses.builtin import MSELoss
from mpidl.optim.schedules import LearningRate
from mpidl.storage import current_operation
from mpidl.task import AUTO, Task
from mpidl.train.step.passes import MicroBatchRunner

MIN_ROWS, MAX_ROWS = 50, 5_000
MAX_OUTPUTS = 128  # a random choice of a field's values shows its noise as well as all of them
LINEAR_VALUES = 1 << 20  # of the inputs to which a linear path is fitted
RUNS = 100  # of consecutive rows, which are held out together
HELD_OUT = 5  # one in so many runs or groups
BATCH = 128
MIN_STEPS, MAX_STEPS = 200, 1_500
WORK = 15_000_000  # parameters times steps
WIN = 0.85  # ratio of the errors
# Without a win, an error must be small enough to show that there is little noise. Even a clear win
# shows nothing if both errors are large, as when an outlier has spoiled the fits.
MAX_ERROR, MAX_ERROR_OF_WIN, MAX_ERROR_OF_CLEAR_WIN = 0.01, 0.1, 0.5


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
        has_linear_path = bool(exact.task.linear_path)
        if exact.task.linear_path == AUTO:
            # With nearly collinear inputs, it adds a steep function that the network cannot undo.
            plain_rows = _measure_errors(_drop_linear_path(exact), training, sample)
            if plain_rows.mean() < exact_rows.mean():
                exact_rows, has_linear_path = plain_rows, False
        usual_rows = _measure_errors(usual, training, sample)
        # A few outliers can decide the mean, so the wins by row must pass a sign test too.
        lead = np.sign(usual_rows - exact_rows).sum()
    errors = math.sqrt(exact_rows.mean()), math.sqrt(usual_rows.mean())
    trial = RecipeTrial(*errors, has_linear_path)
    limit = MAX_ERROR
    if trial.exact < WIN * trial.usual and lead > 2 * math.sqrt(len(exact_rows)):
        limit = MAX_ERROR_OF_CLEAR_WIN if trial.is_clear_win else MAX_ERROR_OF_WIN
    return trial if trial.exact < limit else None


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
    """Train a recipe, and return each held-out row's squared error over the targets' variance."""
    # Encode the rows as a run would.
    config = settle_transforms(config, choose_transforms(config, training.manifest, has_step=False))
    task = choose_task(training.manifest, config)
    transforms = fit_transforms(_drop_linear_path(config), task, training)
    task = task.with_transforms(replace(transforms, skip=UNFITTED_DENSE_PATH))
    x, y = list_rows(task, sample.arrays)
    y = y[:, np.random.default_rng(0).permutation(y.shape[1])[:MAX_OUTPUTS]]
    held_out, fitted = np.flatnonzero(sample.is_held_out), np.flatnonzero(~sample.is_held_out)
    deviations = np.ma.masked_invalid(y[held_out]).anom(axis=0).filled(0)

    # The linear path must not see the held-out rows. The network learns its scaled residuals.
    spread = np.ones(1)
    if config.task.linear_path:
        rows = fitted[: LINEAR_VALUES // x.shape[1]]
        linear, predicted = cross_validate_ridge(x[rows], y[rows], shares_penalty=False)
        spread = measure_spread(y[rows] - predicted)
        y = (y - linear.bias - (x - linear.center) @ linear.weights) / spread

    inputs, targets = x.astype(np.float32), y.astype(np.float32)
    model = build_model(config.model, x.shape[1:], y.shape[1], NumpyOps())
    steps = config.train.epochs * math.ceil(len(training) / config.train.global_batch)
    _train(model, config, inputs[fitted], targets[fitted], config.train.steps or steps)
    errors = (model.forward(inputs[held_out])[0] - y[held_out]) * spread
    squares = np.sum(errors**2, axis=1, where=~np.isnan(y[held_out]))
    return np.asarray(squares * len(held_out) / np.sum(deviations**2))


def _train(
    model: Model, config: Config, x: NDArray[np.float32], y: NDArray[np.float32], steps: int
) -> None:
    """Train the network of a recipe for its number of steps, or as many as the trial affords."""
    ops = model.ops
    model.parameters.initialize(0)
    optimizer = build_optimizer(config.optim, model.parameters, ops)
    steps = min(steps, MAX_STEPS, max(MIN_STEPS, WORK // model.parameters.count))
    schedule = LearningRate(config.optim.lr, steps, "cosine", steps // 20)
    loss = MSELoss(ops)
    if (is_missing := np.isnan(y)).any():
        loss.present = 1 - float(is_missing.mean())
    passes = MicroBatchRunner(model, loss, graphs=True)
    batch = min(BATCH, config.train.global_batch, len(x))
    inputs, targets = x[:batch].copy(), y[:batch].copy()  # a replay needs fixed buffers
    for step, rows in enumerate(np.random.default_rng(0).integers(len(x), size=(steps, batch))):
        inputs[...], targets[...] = x[rows], y[rows]
        passes.run(inputs, targets, batch, None)
        optimizer.step(schedule.at(step))
