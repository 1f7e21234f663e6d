"""The passes of a module that defines `training_step`.

If the loss has one term, each backward pass divides it by the global batch size, and the summed
gradient is corrected for the true count afterwards. Micro-batches can then run one after another. A
loss with several terms, or `step.gather`, needs the forward results of all micro-batches first, so
their autograd graphs are kept until then.

A step usually repeats the one before, so it needs no collectives of its own for two checks. That
all ranks have returned is confirmed with the sums of the metrics, and that they have used the same
parameters as before with the gradients.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import torch

from mpidl.adapter.device import device_of
from mpidl.adapter.step.gather import GatheredTensor
from mpidl.adapter.step.layer import TRAINING, StepModule
from mpidl.adapter.step.terms import allowing_nonfinite, divide_or_zero, parse_result, step_error
from mpidl.assembly.custom.build import step_layer
from mpidl.assembly.custom.forward import (
    BatchPeers,
    Call,
    ExpectedReturn,
    ForwardPasses,
    GatherPending,
    MicroPass,
    PassEvent,
    PeerFailure,
    diverged,
)
from mpidl.comm import phases
from mpidl.data.custom.dropping import unmarked
from mpidl.errors import MpidlError
from mpidl.optim import RunState
from mpidl.step import StepContext
from mpidl.sync import StepScalars
from mpidl.sync.conflicts import reject_conflicts
from mpidl.sync.consistency import tensor_checksum
from mpidl.sync.synchronous.allreduce.strategy import AllReduce
from mpidl.train.step.components import MicroBatch, StepBatch, StepComponents, StepOptions
from mpidl.train.step.custom.sums import DeviceTermReducer, TermReducer
from mpidl.train.step.parts.batch_passes import BatchPasses, SkippedStep


@dataclass
class Roots:
    """The tensors that a backward pass starts from, and the gradient of the objective for each."""

    tensors: list[Any] = field(default_factory=list)
    slopes: list[Any] = field(default_factory=list)

    @classmethod
    def of_loss(cls, micro_pass: MicroPass | None, factors: Sequence[float]) -> Roots:
        """Return the roots for the terms of a loss, each weighted by its entry in `factors`."""
        roots = cls()
        for term, factor in zip(micro_pass.terms.loss if micro_pass else (), factors, strict=False):
            if getattr(term.value, "requires_grad", False):
                # The scale of a float16 loss may exceed the range of float16.
                value = term.value.float() if term.value.element_size() < 4 else term.value
                roots.tensors.append(value)
                slope: Any = term.weight * factor
                is_number = not torch.is_tensor(slope)
                slope = torch.full_like(value, slope) if is_number else slope.to(value)
                roots.slopes.append(slope.view_as(value))
        return roots


def add_gathered_parts(
    layer: StepModule,
    exchange: BatchPeers,
    gathers: Sequence[Sequence[GatheredTensor]],
    passes: Sequence[MicroPass | None],
    roots: Sequence[Roots],
) -> None:
    """Backpropagate through `step.gather`, and add its inputs to `roots`. Collective.

    The gradient of a gathered tensor is the sum over all micro-batches that have used it. Later
    gathers may depend on earlier ones, so they are resolved from the last to the first.

    Raises:
        MpidlError: A backward pass has failed on this rank, which has joined all collectives.
    """
    tensors = [tensor for call in gathers for tensor in call if tensor.requires_grad]
    gradients: list[list[Any]] = [[None] * len(tensors) for _ in passes]
    errors: list[Exception] = []

    def accumulate(index: int, start: Roots, count: int) -> None:
        micro_pass = passes[index]
        if micro_pass is None or errors:
            return
        leaves = [link.leaf for link in micro_pass.links[:count]]
        try:
            new = layer.differentiate(micro_pass.step_pass, start.tensors, start.slopes, leaves)
        except Exception as error:
            errors.append(error)
            return
        for place, gradient in enumerate(new):
            if gradient is not None:
                old = gradients[index][place]
                gradients[index][place] = gradient if old is None else old + gradient

    for index, start in enumerate(roots):
        accumulate(index, start, len(tensors))
    for place in reversed(range(len(tensors))):
        total = _sum_gradients(exchange, tensors[place].values, [row[place] for row in gradients])
        for index, micro_pass in enumerate(passes):
            link = micro_pass.links[place] if micro_pass and total is not None else None
            if link is not None and link.part.requires_grad:
                slope = total[link.rows].to(link.part)
                roots[index].tensors.append(link.part)
                roots[index].slopes.append(slope)
                accumulate(index, Roots([link.part], [slope]), place)
    if errors:
        raise errors[0]


def _sum_gradients(exchange: BatchPeers, values: Any, gradients: list[Any]) -> Any:
    """Sum a gathered tensor's gradients over all micro-batches; None if it has no gradient."""
    zeros = torch.zeros_like(values, dtype=torch.promote_types(values.dtype, torch.float32))
    rows = []
    for gradient in gradients:
        flat = (zeros if gradient is None else gradient.to(zeros)).resolve_conj().numpy().ravel()
        rows.append(np.append(flat, flat.dtype.type(gradient is not None)))
    total = exchange.sum(rows)
    return torch.from_numpy(total[:-1]).reshape(values.shape) if total[-1] else None


class CustomPasses(BatchPasses):
    """Runs a PyTorch module's `training_step` and its backward pass on each micro-batch.

    Args:
        position: The fields of `step.current()` that are constant throughout the run.
    """

    def __init__(self, step: StepComponents, options: StepOptions, position: StepContext) -> None:
        super().__init__(step, options)
        self.layer = step_layer(step.model)
        self.position = position
        peers = None if step.strategy.averages_locally else step.context
        before = self.layer.before_collective
        self._exchange = BatchPeers(peers, exact=step.strategy.run.exact, before=before)
        self.reducer = (DeviceTermReducer if step.is_queued else TermReducer)(step, self._exchange)
        self._where = f"{self.layer.title}, {TRAINING}"
        self._shares_norms = step.model.needs_collective and step.context.size > 1
        self._needs_all_reduce = False
        self._has_gathered = False
        self._is_reported = False
        self._summaries: list[tuple[bytes, int]] = []  # of the state before the first two steps
        self._timed = options.timed
        self._forward: ForwardPasses | None = None
        self._terms = 0  # of the loss, in the current step
        self._last_terms: dict[int, int] = {}  # by phase; the same on all ranks
        self.counts_correct = False
        step.stateful = {"custom": self}

    def state(self) -> RunState:
        """Return a state that records whether `training_step` has called `step.gather`.

        If it has, the module's state is saved before the forward passes, so that they can be
        repeated.
        """
        state = RunState()
        state.set_numbers(has_gathered=float(self._has_gathered))
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""
        self._has_gathered = bool(state.take_number("has_gathered", 0))

    @property
    def has_collectives(self) -> bool:
        """Whether a failure on this rank would leave other ranks blocked in a collective."""
        is_unaware = self._shares_norms and not self._is_reported
        return self.step.model.parameters.gathers_in_passes or is_unaware

    def begin_step(self, *, needs_all_reduce: bool) -> None:
        self._needs_all_reduce = needs_all_reduce
        self._is_reported = False
        self.is_skipped = False
        self.reducer.begin_step()

    def end_step(self) -> None:
        self.step.terms = self.reducer.sum_metrics()
        self._last_terms[self.phase] = self._terms

    def copy_micro_batches(self, batch: StepBatch) -> Iterator[MicroBatch | None]:
        return iter(batch.micro_batches)  # `reuses_batch` gives the module copies

    def compute(self, batches: Iterator[StepBatch], step: int) -> StepScalars:
        exchange = self._exchange
        exchange.is_expected = True
        exchange.expected_return = self._expect_return()
        try:
            with (
                self.step.model.parameters.storage.serving("training"),
                allowing_nonfinite(self.failures.skips_nonfinite),
            ):
                return super().compute(batches, step)
        except PeerFailure:
            self.accumulator.reset()
            return StepScalars(failed=1.0)
        except Exception as error:
            if isinstance(error, MpidlError) and error.agreed:
                self._is_reported = True
            elif exchange.is_expected and not self.step.model.parameters.gathers_in_passes:
                exchange.fail()
                self._is_reported = exchange.is_shared
            raise
        finally:
            self.layer.before_norm = None
            self.layer.discard_passes()
            self._forward = exchange.expected_return = None

    def _expect_return(self) -> ExpectedReturn | None:
        """Return the expected end of the forward passes, unless a collective may precede it."""
        step = self.step
        if self.phase not in self._last_terms or not self._exchange.is_shared:
            return None
        if self._shares_norms or self._has_gathered or step.model.parameters.gathers_in_passes:
            return None
        if step.micro_batches > 1 and step.strategy.reduces_micro_batches:
            return None
        return ExpectedReturn(self._last_terms[self.phase], self._confirm_return)

    def _confirm_return(self, has_returned: bool) -> bool:
        passes = self._forward.passes if self._forward else []
        return self.reducer.send_early(passes, has_returned)

    def run_passes(self, batch: StepBatch, step: int) -> StepScalars:
        calls = self._list_calls(batch, step)
        forward = self._forward = self._begin_forward(step)
        is_local = self._sends_later and len(calls) == 1 and not self._shares_norms
        may_defer = is_local or self._exchange.expected_return is not None
        passes, terms = forward.run_all(calls, may_defer=may_defer)
        self._terms = terms
        if not forward.is_deferred:
            self._end_forward()
        if forward.gathers:
            self._note_gather()
        if not terms:
            self._skip(passes)
        samples = max(self.divisor(batch), 1)
        counts = self.reducer.count_terms(passes, terms) if terms > 1 else [samples] * terms
        factors = [divide_or_zero(self.step.scaler.scale, count) for count in counts]
        with self.layer.working():
            roots = [Roots.of_loss(micro_pass, factors) for micro_pass in passes]
            if forward.gathers:
                passes += [None] * (len(calls) - len(passes))
                add_gathered_parts(self.layer, self._exchange, forward.gathers, passes, roots)
        leaves = []
        for index, call in enumerate(calls):
            if index == len(passes):
                passes.append(self._stream(forward, call))
                with self.layer.working():
                    roots.append(Roots.of_loss(passes[index], factors))
            if index == len(calls) - 1 and not self._sends_later:
                self._finish_deferred(forward)
            leaves.append(self._backward(passes[index], roots[index], counts, samples))
            passes[index], roots[index] = None, Roots()
        if self._sends_later:
            self._finish_deferred(forward)
        return self.reducer.sum_scalars(leaves)

    @property
    def _sends_later(self) -> bool:
        """Whether the gradients are sent only after the last backward pass."""
        return type(self.step.strategy) is AllReduce and self.step.strategy.overlap == "off"

    def _finish_deferred(self, forward: ForwardPasses) -> None:
        if not forward.is_deferred:
            return
        if self._timed is None:
            forward.finish()
        else:  # like sending, waiting for a straggler is no part of this rank's speed
            self._timed(lambda start, stop: forward.finish())(0, 0)
        self._end_forward()

    def _list_calls(self, batch: StepBatch, step: int) -> list[Call | None]:
        """Pair each micro-batch with the value that `step.current()` returns while it runs."""
        self.step.shared.begin(step, 0, self.step.micro_batches)
        first = self.step.model.runtime.micro_batch
        epoch, index = divmod(step, self.position.epoch_steps)
        place = partial(replace, self.position, step=step, epoch=epoch, batch=index)
        micro_batches: Any = batch.micro_batches
        return [
            item and (item[0], place(phase=self.phase, micro_batch=number, samples=item[1]))
            for number, item in enumerate(micro_batches, first)
        ]

    def _begin_forward(self, step: int) -> ForwardPasses:
        self._expect_forward()
        # State that ignores the samples is copied from a rank that has run the latest step.
        self.layer.has_trained = False
        is_alone = self.step.micro_batches == 1
        device = device_of(self.step.model.ops).kind if self.step.is_queued else ""
        place = self.layer, TRAINING, self._exchange
        forward = ForwardPasses(*place, is_alone=is_alone, clone=self.reuses_batch, device=device)
        if not is_alone and (self._has_gathered or self._changes_state()):
            forward.prepare_repeats()
        return forward

    def _changes_state(self) -> bool:
        """Return whether a repeated pass may advance state, judging by this job's first step."""
        if len(self._summaries) < 2:
            statistics = tensor_checksum(self.step.model.parameters.statistics)
            self._summaries.append((self.layer.export_state().data, statistics))
        return len(self._summaries) < 2 or self._summaries[0] != self._summaries[1]

    def _expect_forward(self) -> None:
        """Make each synchronized batch norm check for failed ranks before its all-reduce."""
        phases.enter("forward")
        if self._shares_norms and self._exchange.is_shared:
            self._exchange.is_expected = True
            self.layer.before_norm = self._exchange.agree_on_norm

    def _end_forward(self) -> None:
        self._exchange.is_expected = False
        self.layer.before_norm = None

    def _stream(self, forward: ForwardPasses, call: Call | None) -> MicroPass | None:
        """Run the forward pass of a later micro-batch, after the earlier backward passes."""
        if call is None:
            return None
        self._expect_forward()
        try:
            micro_pass = forward.run(call)
        except GatherPending:
            raise diverged((PassEvent.RETURN, 1), (PassEvent.GATHER, 0), self._where) from None
        state = PassEvent.RETURN, len(micro_pass.terms.loss)
        if state[1] != 1:
            raise diverged((PassEvent.RETURN, 1), state, micro_pass.step_pass.where)
        if forward.is_deferred:
            return micro_pass
        if self._exchange.is_expected:
            self._exchange.agree(state, micro_pass.step_pass.where)
        self._end_forward()
        return micro_pass

    def _note_gather(self) -> None:
        self._has_gathered = True
        if self.step.strategy.averages_locally and self.step.context.size > 1:
            reject_conflicts({"gather": True, "averaging": True}, where=self._where)

    def _skip(self, passes: Sequence[MicroPass | None]) -> None:
        if not self.may_skip:
            error = step_error("training_step must return a loss, but returned none", self._where)
            raise error.replace(agreed=self._exchange.is_shared)
        self.is_skipped = True
        if not self._needs_all_reduce and not self.step.strategy.averages_locally:
            for micro_pass in passes:
                self.reducer.record(micro_pass)
            raise SkippedStep

    def _backward(
        self, micro_pass: MicroPass | None, roots: Roots, counts: Sequence[float], samples: int
    ) -> StepScalars:
        """Run the backward pass of a micro-batch, and return its loss and sample count."""
        ready = self.accumulator.callback
        phases.enter("backward")
        scalars = StepScalars()
        if micro_pass is None:
            self.zero_gradients()
        else:
            scalars = _scalars(micro_pass, counts, samples)
            self.layer.backward(micro_pass.step_pass, roots.tensors, roots.slopes, ready)
        self.accumulator.end_micro_batch()
        self.reducer.record(micro_pass)
        return scalars

    def try_pass(self, micro_batch: Any, *, with_backward: bool) -> None:
        def abandon(tensors: Any) -> Any:
            raise GatherPending([])

        batch, samples = micro_batch
        with suppress(GatherPending), allowing_nonfinite(self.failures.skips_nonfinite):
            context = replace(self.position, samples=samples)
            step_pass = self.layer.run(TRAINING, unmarked(batch), context, abandon)
            terms = parse_result(step_pass.result, samples, step_pass.where).loss
            roots = [term.value for term in terms if getattr(term.value, "requires_grad", False)]
            if with_backward:
                slopes = [root.new_ones(root.shape) for root in roots]
                self.layer.backward(step_pass, roots, slopes, None)


def _scalars(micro_pass: MicroPass, counts: Sequence[float], samples: int) -> StepScalars:
    """Return a micro-batch's loss and counts, scaled for summation over the global batch."""
    loss = micro_pass.terms.loss
    scalars = StepScalars(count=len(micro_pass.step_pass.context.samples) + micro_pass.dropped)
    if len(loss) == 1:
        scalars.loss, scalars.present = loss[0].total, loss[0].count
    else:
        pairs = zip(loss, counts, strict=True)
        scalars.loss = samples * sum(divide_or_zero(term.total, count) for term, count in pairs)
    return scalars
