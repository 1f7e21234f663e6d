"""Measures which recipe suits a regression of vectors, and which scale each of its targets.

The usual recipe and the recipe for exact data train briefly on a bounded sample of the training
set, in one process and with a fixed seed. The result therefore depends on neither the ranks nor a
validation set.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from mpidl.assembly.baselines.fitting import read_training_sample
from mpidl.assembly.baselines.groups import read_sample_groups
from mpidl.assembly.baselines.ridge import Matrix, cross_validate_ridge
from mpidl.assembly.build import build_model, build_optimizer
from mpidl.assembly.fields.channels import name_target_channels
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.transforms.automatic import choose_transforms
from mpidl.assembly.transforms.fit import fit_transforms
from mpidl.assembly.transforms.log import SOME_DECADES, fit_logs, list_logs, read_variables
from mpidl.assembly.transforms.skip import UNFITTED_DENSE_PATH, list_rows, measure_spread
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import route_messages
from mpidl.config import Config
from mpidl.config.suggest.exact import RecipeTrial, TrialChoices
from mpidl.config.transforms import settle_transforms
from mpidl.data.schema.decades import is_only_round_off
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import list_indices
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import SecurityError
from mpidl.nn import Model
from mpidl.nn.losses.builtin import MSELoss
from mpidl.optim.schedules import LearningRate
from mpidl.storage import current_operation
from mpidl.task import AUTO, Task
from mpidl.task.regression import Regression
from mpidl.train.scale_trial import fills_decades, find_log_fault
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
MAX_LINEAR_SHARE = 0.3  # of a linear model's error; without a win, more shows only the noise
MEDIAN_DEVIATION = 0.6745  # of a normal distribution, in standard deviations
INPUT_GAIN = 0.8  # ratio of the errors below which inputs lose or gain a logarithm
PRECISE = 0.05  # error below which a long run does as well without further logarithms of inputs
UNLEARNED = 0.8  # error of a target that tells nothing about the recipes, as pure round-off does


@dataclass(frozen=True)
class _Sample:
    """Stored samples, and a mask of those that are held out."""

    arrays: Arrays
    is_held_out: NDArray[np.bool_]


@dataclass(frozen=True)
class _HeldOut:
    """What one training has predicted for the held-out rows, as (rows, outputs).

    Attributes:
        names: The target of each output.
        errors: The errors of the normalized predictions; NaN if the label is missing.
        deviations: The distances of the normalized labels from their mean.
        true: The labels, in the data's units.
        predicted: The predictions, in the data's units.
        linear_errors: The `errors` of the linear path alone, if the recipe has one.
    """

    names: NDArray[np.str_]
    errors: Matrix
    deviations: Matrix
    true: Matrix
    predicted: Matrix
    linear_errors: Matrix | None

    def _square(self, errors: Matrix) -> Matrix:
        """Return 0 for a missing label, and infinity if the training has diverged."""
        return np.where(np.isnan(self.true), 0.0, np.nan_to_num(errors**2, nan=np.inf))

    def find_error(self, outputs: NDArray[np.bool_], errors: Matrix | None = None) -> Matrix:
        """Return each row's squared error in some outputs, over the variance of their labels."""
        squares = self._square(self.errors if errors is None else errors)[:, outputs].sum(axis=1)
        return np.asarray(squares * len(squares) / np.sum(self.deviations[:, outputs] ** 2))

    @property
    def is_learned(self) -> NDArray[np.bool_]:
        """Which outputs are clearly better than the mean of their labels."""
        squares, spread = (
            self._square(each).sum(axis=0) for each in (self.errors, self.deviations)
        )
        return np.asarray(squares < UNLEARNED**2 * spread)


def try_recipes(usual: Config, exact: Config, training: Mixture) -> TrialChoices:
    """Return the scales of the targets, and the recipe that suits them. Not collective.

    There is no trial with few samples, or without the permission to train.
    """
    if len(training) < MIN_ROWS or not _may_train():
        return TrialChoices()
    # The number of ranks sets the number of threads, which would change the rounding.
    with route_messages(None), threadpool_limits(1), np.errstate(all="ignore"):
        sample = _read_sample(choose_task(training.manifest, exact), training)
        if len(sample.is_held_out) < MIN_ROWS:
            return TrialChoices()
        plain = _drop_linear_path(exact) if exact.task.linear_path == AUTO else exact
        choices, plain_result = _choose_scales(plain, training, sample)
        choices, plain_result = _try_input_logs(plain, training, sample, choices, plain_result)
        if choices.log is not None:
            usual, exact = (_with_log(config, choices.log) for config in (usual, exact))
        # With nearly collinear inputs, a linear path is steep, and the network cannot undo it.
        results = {bool(plain.task.linear_path): plain_result}
        if exact.task.linear_path == AUTO:
            results[True] = _train_briefly(exact, training, sample)
        recipe = _compare_recipes(results, _train_briefly(usual, training, sample))
    return dataclasses.replace(choices, exact=recipe)


def _compare_recipes(exact: Mapping[bool, _HeldOut], usual: _HeldOut) -> RecipeTrial | None:
    """Return the errors if they favor the recipe for exact data, whose key is its linear path."""
    outputs = np.any([result.is_learned for result in (*exact.values(), usual)], axis=0)
    if not outputs.any():
        return None
    has_linear_path = min(exact, key=lambda key: exact[key].find_error(outputs).mean())
    exact_rows, usual_rows = exact[has_linear_path].find_error(outputs), usual.find_error(outputs)
    trial = RecipeTrial(math.sqrt(exact_rows.mean()), math.sqrt(usual_rows.mean()), has_linear_path)
    # A few outliers can decide the mean, so the wins by row must pass a sign test too.
    lead = np.sign(usual_rows - exact_rows).sum()
    if trial.exact < WIN * trial.usual and lead > 2 * math.sqrt(len(exact_rows)):
        # Noise is in all rows, whereas the error of a sharp feature is in only a few.
        noise = min(trial.exact, math.sqrt(np.median(exact_rows)) / MEDIAN_DEVIATION)
        has_little_noise = trial.is_clear_win or noise < MAX_ERROR_OF_WIN
        return trial if has_little_noise and trial.exact < MAX_ERROR_OF_CLEAR_WIN else None
    limit = MAX_ERROR
    if True in exact:
        linear_error = math.sqrt(usual.find_error(outputs, exact[True].linear_errors).mean())
        limit = min(limit, MAX_LINEAR_SHARE * linear_error)
    return trial if trial.exact < limit else None


def _choose_scales(
    config: Config, training: Mixture, sample: _Sample
) -> tuple[TrialChoices, _HeldOut]:
    """Return the values that stay logarithmic, and the result of `config` with these."""
    by_log = _train_briefly(config, training, sample)
    if config.data.log != AUTO:
        return TrialChoices(), by_log
    task = choose_task(training.manifest, config)
    assert isinstance(task, Regression)
    wide = list_logs(task, training.manifest, fit_logs(task, training, {}))
    targets = [name for name in wide if name in by_log.names]
    values = read_variables(task, training)
    tails = [
        n for n in wide if n not in name_target_channels(task) and not fills_decades(values[n])
    ]
    if not (targets or tails):
        return TrialChoices(), by_log

    def train_without(linear: Collection[str]) -> _HeldOut:
        names = [name for name in wide if name not in linear]
        return _train_briefly(_with_log(config, names), training, sample)

    by_linear = train_without([*targets, *tails])
    faults = {name: _find_fault(name, by_log, by_linear) for name in targets}
    faults = {name: fault for name, fault in faults.items() if fault}
    is_all_linear = len(faults) == len(targets)
    result = by_log
    if faults:
        result = by_linear if is_all_linear and not tails else train_without(faults)
    # A logarithmic target often follows the tail of an input, so only linear ones can do without.
    outputs = result.is_learned | by_linear.is_learned
    if tails and is_all_linear and outputs.any():
        before, after = (each.find_error(outputs).mean() for each in (result, by_linear))
        if after < INPUT_GAIN**2 * before:
            faults |= dict.fromkeys(tails, "the model would be less precise")
            result = by_linear
    if not faults:
        return TrialChoices(), by_log
    is_secret = bool(current_operation().encrypted_inputs)  # the configuration is never encrypted
    kept = tuple(wide[name] if is_secret else name for name in wide if name not in faults)
    return TrialChoices(log=kept, faults={} if is_secret else faults), result


def _try_input_logs(
    config: Config, training: Mixture, sample: _Sample, choices: TrialChoices, result: _HeldOut
) -> tuple[TrialChoices, _HeldOut]:
    """Add the positive inputs over fewer decades to `data.log`, if the error then falls."""
    task = choose_task(training.manifest, config)
    assert isinstance(task, Regression)
    is_secret = current_operation().encrypted_inputs  # the configuration would list their names
    is_precise = result.find_error(np.ones_like(result.is_learned)).mean() < PRECISE**2
    if config.data.tensors or is_secret or is_precise:
        return choices, result
    wide = list_logs(task, training.manifest, fit_logs(task, training, {}))
    known = {*wide, *name_target_channels(task)}
    added = [
        name
        for name, values in read_variables(task, training).items()
        if name not in known and len(values) and 0 < 10**SOME_DECADES * values.min() <= values.max()
    ]
    if not added:
        return choices, result
    kept = tuple(wide) * (config.data.log == AUTO) if choices.log is None else choices.log
    by_log = _train_briefly(_with_log(config, [*kept, *added]), training, sample)
    outputs = result.is_learned | by_log.is_learned
    if not outputs.any():
        return choices, result
    before, after = (each.find_error(outputs).mean() for each in (result, by_log))
    if after < INPUT_GAIN**2 * before:
        return dataclasses.replace(choices, log=(*kept, *added), added=tuple(added)), by_log
    return choices, result


def _find_fault(name: str, by_log: _HeldOut, by_linear: _HeldOut) -> str:
    """Return how the logarithm harms a target, or ""."""
    outputs = by_log.names == name
    is_known = outputs & ~np.isnan(by_log.true)
    true = by_linear.true[is_known]
    if not true.any():
        return ""
    log_error = math.sqrt(by_log.find_error(outputs).mean())
    return find_log_fault(
        true, by_log.predicted[is_known], by_linear.predicted[is_known], log_error
    )


def _with_log(config: Config, names: Sequence[str]) -> Config:
    return replace(config, data=replace(config.data, log=tuple(names) or False))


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


def _train_briefly(config: Config, training: Mixture, sample: _Sample) -> _HeldOut:
    """Train a recipe on the sample, and predict its held-out rows."""
    # Encode the rows as a run would.
    config = settle_transforms(config, choose_transforms(config, training.manifest, has_step=False))
    task = choose_task(training.manifest, config)
    transforms = fit_transforms(_drop_linear_path(config), task, training)
    task = task.with_transforms(replace(transforms, skip=UNFITTED_DENSE_PATH))
    assert isinstance(task, Regression)
    x, labels = list_rows(task, sample.arrays)
    outputs = np.random.default_rng(0).permutation(labels.shape[1])[:MAX_OUTPUTS]
    stored = task._join_labels(sample.arrays, on_log_scale=False).reshape(labels.shape)
    # The run's automatic limits remove pure round-off too.
    y = labels[:, outputs] * [not is_only_round_off(column) for column in stored[:, outputs].T]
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

    def to_data_units(offsets: Matrix | float) -> Matrix:
        rows = labels[held_out]
        rows[:, outputs] += offsets
        values = task._to_data_units(rows.reshape(-1, task.channels))
        return np.asarray(values.reshape(rows.shape)[:, outputs])

    names = np.array(name_target_channels(task))[outputs % task.channels]
    linear_errors = y[held_out] * spread if config.task.linear_path else None
    return _HeldOut(
        names, errors, deviations, to_data_units(0.0), to_data_units(errors), linear_errors
    )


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
