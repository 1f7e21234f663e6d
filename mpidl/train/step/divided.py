"""The model-parallel training step: runs this rank's pipeline stages in schedule order."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any

from numpy.typing import DTypeLike

from mpidl.assembly.model_parallel import RankSamples
from mpidl.backend import Array
from mpidl.collectives import all_reduce
from mpidl.config import Config
from mpidl.config.features import RunFeatures
from mpidl.nn import Loss, LossResult, Model, ModelBackward
from mpidl.nn.ownership import borrowing
from mpidl.optim import Optimizer
from mpidl.parallel.loss import divide_loss
from mpidl.parallel.pipeline.neighbors import ACTIVATIONS, GRADIENTS
from mpidl.parallel.pipeline.schedule import Action, check_plan, most_in_flight, plan_passes
from mpidl.parallel.ranks import Division
from mpidl.sync import AnyStrategy, StepScalars
from mpidl.task import Task
from mpidl.train.observers.events import Observers
from mpidl.train.step.accumulation import GradientAccumulator
from mpidl.train.step.components import MicroBatch, StepBatch, StepComponents, StepOptions
from mpidl.train.step.engine import StepParts, TrainingStep
from mpidl.train.step.parts.batch_passes import BatchPasses


def check_divisible(config: Config, task: Task) -> None:
    """Reject the features that need the whole model on one rank.

    Raises:
        ConfigError: Such a feature is combined with `[parallel]`.
    """
    RunFeatures(config).check({"parallel": True, "whole_task": not task.divisible})


@dataclass
class _Flight:
    """A micro-batch that has run forward through a pipeline stage and awaits its backward pass.

    Attributes:
        gradient: Receive buffer for the output gradient; in the last stage, the loss gradient.
        scalars: Loss and sample counts. Only the last stage has them.
        later: Deferred weight gradient computations, if the schedule splits the backward pass.
    """

    backward: ModelBackward
    gradient: Array
    scalars: StepScalars
    later: list[Callable[[], None]] = field(default_factory=list)


class PipelinePasses(BatchPasses):
    """Runs the passes of this rank's part of a model, in the order of the pipeline schedule."""

    def __init__(
        self, step: StepComponents, options: StepOptions, division: Division, samples: RankSamples
    ) -> None:
        super().__init__(step, options)
        model = step.model
        self.division = division
        step.dynamic.divide([division.sequence, division.expert], division.context.rank)
        stages = self.stages = division.stages
        self.samples = samples
        self.neighbors = division.neighbors(model.ops)
        self.tied_copies = division.copy_tied_parameters(model)
        place = stages.rank, stages.size, step.micro_batches, len(model.chunks)
        self.plan = plan_passes(division.schedule, *place)
        self.apart = any(action.what == "weights" for action in self.plan)
        # Whether gradients are sent only at the schedule's "exchange" actions.
        self._waits = self.apart and not step.strategy.reduces_micro_batches
        self._check_passes()
        self._send = self.accumulator.send
        self.accumulator.send = self._complete_and_send
        self._accumulators = self._make_accumulators()
        self._kept = most_in_flight(self.plan)
        self._micro_batch = 0  # the micro-batch whose gradients are computed
        self._space = model.ops.workspace()
        model.runtime.seed += division.sequence.rank << 32  # different dropout masks per position

    @property
    def has_collectives(self) -> bool:
        """True, because model-parallel ranks communicate in every pass."""
        return True

    def _check_passes(self) -> None:
        """Check that the model and the strategy support the pipeline schedule. Collective."""
        with self.division.context.fail_together("checking the schedule"):
            check_plan(
                self.plan,
                len(self.step.model.chunks),
                defers=self.step.model.defers_gradients,
                reduces=self.step.strategy.reduces_micro_batches,
                gathers=self.step.model.parameters.gathers_in_passes,
            )

    def _make_accumulators(self) -> list[GradientAccumulator]:
        """Return one gradient accumulator per local pipeline stage, as each runs separately."""
        if len(self.step.model.chunks) == 1:
            return [self.accumulator]
        parameters, edges = self.step.model.parameters, []
        for chunk in self.step.model.chunks:
            named = [names for names in self.step.model.ranges[slice(*chunk.layers)] if names]
            edges.append(parameters.slots[named[0][0]].start)
        parts = pairwise([*edges, parameters.length])
        count, send = self.step.micro_batches, self._complete_and_send
        return [
            GradientAccumulator(parameters, count, send, self.step.scaler, part) for part in parts
        ]

    def run_passes(self, batch: StepBatch, step: int) -> StepScalars:
        self.step.loss.gradient_scale = self.step.scaler.scale
        divisor = self.divisor(batch)
        parts = self.division.sequence.size
        self.step.model.runtime.sample_weight = self.step.scaler.scale / max(divisor * parts, 1)
        staged, samples = iter(batch.micro_batches), dict[int, MicroBatch | None]()
        forwards = (action for action in self.plan if action.what == "forward")
        self._prepare(next(forwards), staged, samples)
        flights: dict[tuple[int, int], _Flight | None] = {}
        leaves: list[StepScalars] = []
        self.tied_copies.renew()
        for action in self.plan:
            what, index, chunk = action
            if what == "exchange":
                self._exchange(chunk)
                continue
            if what == "forward":
                self.step.shared.begin(step, index, self.step.micro_batches)
                given = samples[index]
                flights[index, chunk] = given and self._forward(*given, action, divisor)
                self._prepare(next(forwards, None), staged, samples)
                continue
            flight, self._micro_batch = flights[index, chunk], index
            if what == "backward":
                self._backward(flight, action)
                if chunk == len(self._accumulators) - 1:
                    leaves.append(flight.scalars if flight is not None else StepScalars())
            if what == "weights" or not self.apart:
                del flights[index, chunk]
                self._add_gradients(flight, chunk)
        self.neighbors.finish()
        self.tied_copies.finish()
        self.tied_copies.outdated = True  # once the optimizer has stepped
        return StepScalars.tree_sum(leaves, self.step.model.parameters.dtype)

    def _prepare(
        self,
        action: Action | None,
        staged: Iterator[MicroBatch | None],
        samples: dict[int, MicroBatch | None],
    ) -> None:
        """Fetch the samples of the next forward pass, and post the receive of its activations."""
        if action is None:
            return
        _, index, chunk = action
        if chunk == 0:
            samples[index] = self._keep(next(staged))
        given, (stage, _) = samples[index], self._stage(chunk)
        if given is not None and stage:
            shape = (len(given[1]), *self.samples.input_shapes[chunk])
            dtype, before = self.step.model.parameters.compute_dtype, (stage - 1) % self.stages.size
            self.neighbors.expect(shape, dtype, before, ACTIVATIONS, self._message_id(stage, index))

    def _keep(self, given: MicroBatch | None) -> MicroBatch | None:
        """Copy the targets if a later stage on this rank needs them, as buffers are reused."""
        if given is None or len(self._accumulators) == 1:
            return given
        return given[0], given[1].copy()

    def _stage(self, chunk: int) -> tuple[int, int]:
        """Return the global index of this rank's `chunk`-th pipeline stage, and the last index."""
        size = self.stages.size
        return chunk * size + self.stages.rank, size * len(self._accumulators) - 1

    def _message_id(self, stage: int, micro_batch: int) -> int:
        """Return the id of the message that carries a micro-batch to a stage."""
        return stage * self.step.micro_batches + micro_batch

    def _forward(self, x: Array, targets: Array, action: Action, divisor: int) -> _Flight:
        """Run a forward pass; send the activations on, or compute the loss in the last stage."""
        _, index, chunk = action
        (stage, last), ranks = self._stage(chunk), self.stages.size
        shape = (len(targets), *self.samples.input_shapes[chunk])
        inputs = self._buffer("input", action, shape, None if stage else x.dtype)
        if stage:
            number = self._message_id(stage, index)
            self.neighbors.take(inputs, (stage - 1) % ranks, ACTIVATIONS, number)
        else:  # layers keep their inputs, and the next micro-batch comes into the loader's memory
            inputs[...] = self.samples.take_inputs(x)
        with borrowing:
            outputs, backward = self.step.model.forward(inputs, train=True, chunk=chunk)
        gradient = self._buffer("gradient", action, outputs.shape)
        if stage < last:
            after, number = (stage + 1) % ranks, self._message_id(stage, index)
            self.neighbors.send(outputs, after, ACTIVATIONS, self._message_id(stage + 1, index))
            self.neighbors.expect(gradient.shape, gradient.dtype, after, GRADIENTS, number)
            return _Flight(backward, gradient, StepScalars())
        parts = self.division.sequence.size
        with borrowing:
            result = self.step.loss(outputs, self.samples.take_targets(targets), divisor * parts)
        gradient[...] = result.gradient
        return _Flight(backward, gradient, self._scalars(result, len(targets)))

    def _scalars(self, result: LossResult, count: int) -> StepScalars:
        """Return this rank's contribution to the loss and the counts of its model replica."""
        division = self.division
        if division.tensor.rank > 0:  # the others have the same samples and outputs
            return StepScalars()
        parts = division.sequence.size
        scalars = StepScalars(result.total / parts, float(result.correct) / parts)
        scalars.count = count if division.sequence.rank == 0 else 0
        is_plain = result.known_mask is None and result.weight is None
        scalars.present = scalars.count if is_plain else result.present / parts
        return scalars

    def _backward(self, flight: _Flight | None, action: Action) -> None:
        """Run a backward pass, and send the input gradient to the previous stage."""
        if flight is None:
            return
        _, index, chunk = action
        (stage, last), ranks = self._stage(chunk), self.stages.size
        if stage < last:
            number = self._message_id(stage, index)
            self.neighbors.take(flight.gradient, (stage + 1) % ranks, GRADIENTS, number)
        ready = None if self.apart else self._accumulators[chunk].callback
        runtime = self.step.model.runtime
        runtime.later = flight.later if self.apart else None
        try:
            gradient = flight.backward(flight.gradient, ready)
        finally:
            runtime.later = None
        if stage and gradient is not None:
            number = self._message_id(stage - 1, index)
            self.neighbors.send(gradient, (stage - 1) % ranks, GRADIENTS, number)

    def _add_gradients(self, flight: _Flight | None, chunk: int) -> None:
        """Accumulate the parameter gradients of a micro-batch."""
        accumulator = self._accumulators[chunk]
        start, stop = accumulator.start, accumulator.stop
        if flight is None:  # a replica without samples
            self.step.model.parameters.gradients[start:stop] = 0
        for work in flight.later if flight is not None else ():
            work()
        if self._waits or not accumulator.is_last:
            accumulator.accumulate(start, stop)
        elif self.apart or flight is None:
            accumulator.on_gradients_ready(start, stop)
        accumulator.advance()

    def _exchange(self, chunk: int) -> None:
        """Start the all-reduce of a stage's gradients, unless its backward pass has done so."""
        self.tied_copies.give_back(chunk, self.step.scaler.unscale)
        if self._waits:
            accumulator = self._accumulators[chunk]
            self._complete_and_send(accumulator.start, accumulator.stop)

    def _complete_and_send(self, start: int, stop: int) -> None:
        """Sum the gradients [start, stop) over model-parallel ranks, and start their all-reduce."""
        if self._micro_batch == self.step.micro_batches - 1:
            self.tied_copies.collect(start, stop)
        self.division.sum_gradients(self.step.model.parameters, start, stop)
        self._send(start, stop)

    def _buffer(
        self, name: str, action: Action, shape: tuple[int, ...], dtype: DTypeLike | None = None
    ) -> Array:
        """Return a buffer for a micro-batch. It is reused once that micro-batch is finished."""
        wanted = self.step.model.parameters.compute_dtype if dtype is None else dtype
        place = action.micro_batch % self._kept
        return self._space.get(f"{name}{action.chunk}.{place}", shape, wanted)

    def replica_scalars(self, local: StepScalars) -> StepScalars:
        """Sum the loss, counts and flags over the ranks that hold one model replica."""
        row = local.row(self.step.model.parameters.dtype)
        all_reduce(row, comm=self.division.replica, name="scalars of the replica")
        return StepScalars(*row.tolist())


def _forwarded(name: str, doc: str) -> Any:
    """Return a property that reads and assigns an attribute of a step's passes."""
    return property(
        lambda step: getattr(step._passes, name),
        lambda step, value: setattr(step._passes, name, value),
        doc=doc,
    )


class DividedStep(TrainingStep):
    """Run training steps on this rank's part of a model-parallel model.

    Micro-batch gradients are summed in the same order as in `TrainingStep`, so a pipeline can give
    bitwise the same result as one rank (docs/reference/reproducibility.md has the conditions).

    Args:
        model: This rank's part of the model.
        loss: The loss function, applied to the outputs of the last stage.
        strategy: Synchronizes gradients among the ranks that hold the same part of the model.
        optimizer: The optimizer, created for `strategy.shard`.
        division: The model-parallel layout of the ranks.
        options: As in `TrainingStep`. `micro_batches` counts those of one model replica.
    """

    division: Division
    stages = _forwarded("stages", "The ranks of this rank's pipeline.")
    samples = _forwarded("samples", "Selects this rank's part of each sample.")
    neighbors = _forwarded("neighbors", "Exchanges activations and gradients between stages.")
    tied_copies = _forwarded("tied_copies", "The copies of weights that are tied across stages.")
    plan = _forwarded("plan", "This rank's actions in one step, in schedule order.")
    apart = _forwarded("apart", "Whether weight gradients are computed in separate actions.")

    def __init__(
        self,
        model: Model,
        loss: Loss,
        strategy: AnyStrategy,
        optimizer: Optimizer,
        division: Division,
        options: StepOptions | None = None,
        observers: Observers = (),
    ) -> None:
        samples = RankSamples(model, division)
        if division.is_last:
            loss = divide_loss(loss, model.layers[-1], division.tensor)
        loss = samples.divide_loss(loss)
        parts = StepParts(passes=partial(PipelinePasses, division=division, samples=samples))
        ranks = division.data_ranks
        super().__init__(model, loss, strategy, optimizer, ranks, options, observers, _parts=parts)
        self.context = division.context  # the scalars of a step reach all ranks
        self.division = division


ModelParallelStep = DividedStep
