"""Distributed evaluation, in which every sample counts exactly once."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import starmap
from typing import Any, Protocol

import msgspec
import numpy as np

from mpidl.assembly.inputs import Inputs
from mpidl.assembly.python_state import modules_of
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.comm.objects import smallest
from mpidl.data.loading.read_ahead import count_read_threads, read_ahead
from mpidl.data.loading.sampler import contiguous_batches
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.missing import find_missing, mask_name
from mpidl.data.schema.ranges import Ranges
from mpidl.data.storage.reader import Reader
from mpidl.errors import UNDECODABLE, CheckpointError, ConfigError, is_out_of_memory
from mpidl.models.summary import sum_rows, summarize
from mpidl.nn import Forward, Loss, Model
from mpidl.nn.layer import Runtime
from mpidl.nn.layers.tiled import Tiled
from mpidl.nn.logits import padded_logits
from mpidl.nn.losses.base import RegressionLoss
from mpidl.nn.model import release_activations
from mpidl.nn.ownership import borrowing
from mpidl.optim import RunState
from mpidl.options import Rate
from mpidl.step import EPOCH_MEAN
from mpidl.task import Evaluation, Scored, Task
from mpidl.task.base import fit_sample
from mpidl.task.device import score_outputs
from mpidl.task.metrics import Sums

EVALUATION = -1  # in place of the step, in the key of random numbers
# Limits of `efficient_pass_size`: such a pass takes a few milliseconds on one core.
SHORT_PASS_SAMPLES, SHORT_PASS_BYTES, SHORT_PASS_FLOPS = 8192, 16 << 20, 1 << 30
TermSums = Mapping[str, tuple[float, float]]  # the sum and the count of each term
OnBatch = Callable[[int, Scored], None]  # receives the index of a batch's first sample


class CheckedSamples(Protocol):
    """A source of samples whose values are validated when they are read."""

    def __len__(self) -> int: ...

    def read(self, low: int, high: int) -> Arrays:
        """Return samples [low, high) by field."""


class CheckedReader:
    """Reads samples from a dataset and validates their values.

    Attributes:
        masked: The fields whose missing values a batch also marks, under their `mask_name`.
    """

    masked: Sequence[str] = ()

    def __init__(
        self, reader: Reader, missing: Mapping[str, Sequence[Any]], context: Context | None = None
    ) -> None:
        self._reader = reader
        self._missing = missing
        self._threads = count_read_threads(context or reader.context)

    def __len__(self) -> int:
        return len(self._reader)

    def read(self, low: int, high: int) -> Arrays:
        return self._check(self._reader.read([(low, high)], threads=self._threads), low, high)

    def _check(self, arrays: Arrays, low: int, high: int) -> Arrays:
        fields = self._reader.fields
        masks = {mask_name(n): find_missing(arrays[n], fields[n].fill) for n in self.masked}
        check_values(self._reader, arrays, [(low, high)], missing=self._missing)
        return arrays | masks

    def read_all(self, pieces: Ranges) -> Iterator[Arrays]:
        """Yield the samples of each range, with prefetching."""
        return read_ahead(self._reader, self.read, pieces)


class EpochAverage:
    """Running averages of the loss and metrics over the training batches of an epoch."""

    def __init__(self, task: Task) -> None:
        self.task = task
        self._terms: dict[str, tuple[float, float]] = {}
        self._loss = math.nan
        self._accuracy = 0.0
        self._samples = 0

    @property
    def seen(self) -> Evaluation:
        """The averages so far."""
        metrics = step_metrics(self.task, self._accuracy, self._terms)
        return Evaluation(self._loss, self._samples, metrics, self.task.score(self._loss, metrics))

    def add(
        self, loss: float, correct: float, count: int, *, first: bool, terms: TermSums | None = None
    ) -> None:
        """Add a batch.

        Args:
            loss: The loss, summed over the samples of the batch.
            count: Number of samples.
            first: Whether it is the first batch of an epoch.
            terms: The additional metrics of a module's `training_step`.
        """
        if first:
            self._terms = {}
        for name, (total, weight) in (terms or {}).items():
            old_total, old_weight = self._terms.get(name, (0.0, 0.0))
            self._terms[name] = old_total + total, old_weight + weight
        before = 0 if first else self._samples
        self._samples = samples = before + count
        if not samples:
            self._loss, self._accuracy = math.nan, 0.0
            return
        self._loss = ((self._loss * before if before else 0.0) + loss) / samples
        self._accuracy = (self._accuracy * before + correct) / samples

    def epoch_means(self) -> dict[str, float]:
        """Return the means of the metrics that are reported once per epoch."""
        terms = {name: sums for name, sums in self._terms.items() if name.startswith(EPOCH_MEAN)}
        return step_metrics(self.task, 0.0, terms) if terms else {}

    def state(self) -> RunState:
        state = RunState()
        state.set_numbers(
            own=True,
            loss=self.seen.loss,
            accuracy=self.seen.metrics.get("accuracy", 0.0),
            samples=self.seen.samples,
        )
        if self._terms:
            encoded = np.frombuffer(msgspec.json.encode(self._terms), np.uint8)
            state.shared["terms"] = state.own["terms"] = encoded
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from a saved average."""
        saved = state.take("terms")
        try:
            data = b"{}" if saved is None else saved.tobytes()
            self._terms = decode_json(data, dict[str, tuple[float, Rate]])
        except UNDECODABLE as error:
            what = f"cannot read the epoch's running metrics from the checkpoint: {error}"
            raise CheckpointError(what, remedy="use an earlier checkpoint") from error
        self._loss = state.take_number("loss", math.nan)
        self._accuracy = state.take_number("accuracy", 0.0)
        self._samples = int(state.take_number("samples", 0))


def step_metrics(task: Task, accuracy: float, terms: TermSums | None = None) -> dict[str, float]:
    """Return the metrics of a training batch, apart from the loss."""
    means = {
        name.removeprefix(EPOCH_MEAN): total / count
        for name, (total, count) in sorted((terms or {}).items())
    }
    return {"accuracy": accuracy} if task.counts_correct else means


def pass_size(model: Model, through: Forward) -> int:
    """Return the batch size of an inference pass that fits the device's memory budget."""
    if isinstance(through, Tiled):  # its samples are large, and may differ in size
        return 1
    numbers = 4 * (math.prod(model.input_shape) + math.prod(through.output_shape))
    sample = numbers + sum(row.activation_bytes for row in summarize(model))
    most = size = model.ops.pass_samples
    while size > 1 and size * sample > model.ops.pass_bytes:
        size //= 2
    for call in filter(None, (layer.recalled for layer in modules_of(model).values())):
        # Autograd keeps little of frozen or recomputed layers, so the estimate above is known to
        # be safe only for the batches that validation has run.
        sample = numbers + call.created * model.parameters.dtype.itemsize
        while size // 2 >= max(call.validation_samples, 1) and size * sample > model.ops.pass_bytes:
            size //= 2
    # stages have the activations of one micro-batch at a time
    return min(most, size * getattr(through, "pieces", 1))


def efficient_pass_size(model: Model, through: Forward, loss: Loss | None = None) -> int:
    """Return the batch size, a power of two, from which the Python around a pass costs little.

    For a small model it exceeds `pass_size`. It is 1 unless the layers and the loss are built in
    and on one rank: only then is a sample known not to depend on the rest of its batch.
    """
    if loss is not None and not type(loss).__module__.startswith("mpidl.nn.losses."):
        return 1
    if not model._has_local_passes or isinstance(through, Tiled) or hasattr(through, "division"):
        return 1
    totals = sum_rows(list(summarize(model)))
    outputs = math.prod(through.output_shape)
    calls = -(-outputs // max(math.prod(model.output_shape), 1))  # the frames of a rollout
    sample = 8 * (math.prod(model.input_shape) + outputs) + calls * totals.activation_bytes
    fitting = min(SHORT_PASS_BYTES / max(sample, 1), SHORT_PASS_FLOPS / (calls * totals.flops + 1))
    return 1 << int(math.log2(max(min(fitting, SHORT_PASS_SAMPLES), 1)))


def choose_batch_limits(
    model: Model, through: Forward, loss: Loss, context: Context
) -> tuple[int, int]:
    """Return the largest and the efficient batch size of an evaluation. Collective."""
    efficient = efficient_pass_size(model, through, loss)
    # Ranks with different layers or devices must agree on the batch size.
    division = getattr(through, "division", None)  # of a DividedForward
    among = context if division is None else division.context
    return smallest(among.comm, max(pass_size(model, through), efficient)), efficient


@contextmanager
def preserving_key(runtime: Runtime) -> Iterator[None]:
    """Restore the RNG key on exit, because evaluation and inference overwrite it."""
    key = runtime._key
    try:
        yield
    finally:
        runtime._key = key


def read_pieces(samples: CheckedSamples, pieces: Ranges) -> Iterator[Arrays]:
    """Yield the samples of each range, with prefetching if the source allows it."""
    if isinstance(samples, CheckedReader):
        return samples.read_all(pieces)
    return starmap(samples.read, pieces)


@dataclass
class _EvaluationPasses:
    """Runs the forward passes of an evaluation, and accumulates their loss and metrics.

    Attributes:
        max_samples: The largest batch of a pass.
        may_split: Whether to halve `max_samples` if the GPU runs out of memory, which requires
            that the passes do not communicate.
        resize: Returns the `inputs` for a sample, if the samples differ in size.
    """

    model: Model
    through: Forward
    loss: Loss
    inputs: Inputs
    max_samples: int
    may_split: bool
    on_batch: OnBatch | None = None
    resize: Callable[[Arrays], Inputs] | None = None

    def add(self, sums: Sums, arrays: Arrays, start: int, stop: int) -> None:
        """Add the samples [start, stop) of the dataset, which `arrays` holds, to `sums`."""
        done = 0
        while done < stop - start:
            count = min(self.max_samples, stop - start - done)
            batch = arrays
            if count < stop - start:
                batch = {name: array[done : done + count] for name, array in arrays.items()}
            try:
                sums[...] = self._run(sums.copy(), batch, start + done)
                done += count
                continue
            except Exception as error:
                if not (self.may_split and count > 1 and is_out_of_memory(error)):
                    raise
            self.max_samples = count // 2
            self.release_memory()  # after the handler, whose traceback holds arrays
            logger.info(f"out of GPU memory: evaluating {self.max_samples} sample(s) at a time")

    def _run(self, sums: Sums, arrays: Arrays, start: int) -> Sums:
        if self.resize is not None:
            self.inputs = self.resize(arrays)
            self.through = self.inputs.task.through_samples(self.model)
            self.inputs.task.loss_of_evaluation(self.loss)  # tells it how the loss is weighted
        task = self.inputs.task
        self.model.runtime.key = 0, EVALUATION, start
        features, targets = self.inputs.features(arrays), self.inputs.targets(arrays)
        with borrowing, padded_logits(self.through, self.loss, targets, overwrite=False):
            outputs, _ = self.through.forward(features)
            result = self.loss(outputs, targets, 1)
        scored = score_outputs(task, self.model.ops, outputs, result, arrays)
        task.add(sums, scored)
        if self.on_batch is not None:
            self.on_batch(start, scored)
        return sums

    def release_memory(self) -> None:
        """Free the activations, which the next pass allocates for its own batch size."""
        release_activations(self.model)
        self.loss.workspace.release()
        self.model.ops.trim_memory()


def _resize_inputs(inputs: Inputs, where: str, arrays: Arrays) -> Inputs:
    """Return the `Inputs` for the size of one sample."""
    task = fit_sample(inputs.task, {name: a.shape[1:] for name, a in arrays.items()}, where)
    inputs.model.accept(task.for_model().input_shape)  # the sample may be smaller than a tile
    return Inputs(task, inputs.model)


def evaluate(
    model: Model,
    loss: Loss,
    inputs: Inputs,
    data: Reader | CheckedSamples,
    context: Context,
    through: Forward | None = None,
    *,
    only: int | None = None,
    on_batch: OnBatch | None = None,
) -> Evaluation:
    """Evaluate `model` on all samples, which are partitioned over the ranks. Collective.

    Args:
        inputs: Converts samples to model inputs. Its task defines the metrics.
        data: A dataset that each rank reads independently, or another source of samples.
        context: The ranks over which the dataset is partitioned.
        through: The model-parallel forward pass, if `model` is only this rank's part.
        only: For a trial, the index of the one batch that every rank runs. Its metrics are omitted.
        on_batch: Called with the outputs and targets of each of this rank's batches.
    """
    task, rows = inputs.task, inputs.rows
    through = through or task.through_samples(model)
    is_coupled = loss.may_depend_on_split
    loss = task.loss_of_evaluation(loss)
    loss = loss if rows is None else rows.samples.divide_loss(loss)
    batch, efficient = choose_batch_limits(model, through, loss, context)
    cut = partial(
        contiguous_batches, len(data), batch=batch, efficient=efficient, is_even=is_coupled
    )
    sums = np.zeros(task.sums)
    lenient = not isinstance(loss, RegressionLoss) or loss.leaves_out
    samples: CheckedSamples = (
        CheckedReader(data, task.missing_in(data.fields) if lenient else task.spec.missing)
        if isinstance(data, Reader)
        else data
    )
    is_lockstep = model.parameters.gathers_in_passes or model.always_collective
    may_split = bool(model.ops.memory) and not hasattr(through, "division") and not is_lockstep
    passes = _EvaluationPasses(model, through, loss, inputs, batch, may_split, on_batch)
    if isinstance(data, Reader) and data._varies:
        if is_lockstep and context.size > 1:
            what = "ranks that run each pass together cannot evaluate samples of different sizes"
            remedy = "use ZeRO stage 2, or held-out samples of one size"
            raise ConfigError(what, setting="data.tile", remedy=remedy, agreed=True)
        passes.resize = partial(_resize_inputs, inputs, str(data.folder))
    allocations = model.ops.allocations
    serving = model.parameters.storage.serving("evaluating")
    loss.runtime = model.runtime
    with context.fail_together("evaluating"), serving, preserving_key(model.runtime):
        pieces = list(cut(context.rank, context.size))
        if only is not None:
            pieces = [list(cut(0, 1))[only]]
        for piece, arrays in zip(pieces, read_pieces(samples, pieces), strict=True):
            passes.add(sums, arrays, *piece)
        if is_lockstep:
            # The passes contain collectives, so ranks with fewer batches run dummy passes.
            every = sum(1 for _ in cut(0, 1))
            most = math.ceil(every / context.size)
            for _ in range(most - len(pieces)):
                through.forward(inputs.features(samples.read(0, 1)))
    if model.ops.allocations != allocations and model.ops.is_memory_tight():
        passes.release_memory()  # the workspaces are larger than training needs
    if only is not None:
        return Evaluation(math.nan, 0, {}, math.nan)
    if rows is not None:
        sums[-1] /= rows.group.size if loss.has_weights else 1  # as `join` divides the loss
        rows.join(sums)
    total = np.empty_like(sums)
    context.comm.Allreduce(sums, total)
    return task.evaluation(total)
