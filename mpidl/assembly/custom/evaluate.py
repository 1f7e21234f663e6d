"""Runs a module's `validation_step`, with the same batches and seeds for any number of ranks.

The dataset is split into consecutive global batches, and each global batch into micro-batches,
which are distributed over the ranks. If the step calls `step.gather`, a rank that has any
micro-batch of a global batch runs all micro-batches of that batch. The forward passes therefore
need no collective.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from typing import Any

import msgspec
import numpy as np

from mpidl.adapter.step.gather import EncodedTensor, concatenate, list_tensors
from mpidl.adapter.step.layer import VALIDATION, StepModule
from mpidl.adapter.step.terms import LOSS, Terms, check_total_count, step_error, to_number
from mpidl.assembly.custom.batches import BatchSource
from mpidl.assembly.custom.build import step_layer
from mpidl.assembly.custom.forward import BatchPeers, Call, ForwardPasses, GatherPending
from mpidl.comm.codec import pack, unpack
from mpidl.comm.context import Context
from mpidl.errors import NumericsError
from mpidl.nn import Model
from mpidl.step import StepContext
from mpidl.sync.conflicts import reject_conflicts
from mpidl.task import Evaluation, Task


@dataclass(frozen=True)
class EvaluationPlan:
    """The batch sizes and the step context of an evaluation.

    Attributes:
        global_batch: The run's global batch size; `step.gather` spans this many samples.
        micro_batches: Number of micro-batches per global batch.
        context: What `step.current()` returns, apart from the position in the dataset.
    """

    global_batch: int
    micro_batches: int
    context: StepContext

    def cut(self, batch: int, samples: int) -> list[range]:
        """Return the samples of each nonempty micro-batch of a global batch."""
        size, parts = self.global_batch, self.micro_batches
        edges = [min(batch * size + part * size // parts, samples) for part in range(parts + 1)]
        return [range(low, high) for low, high in pairwise(edges) if low < high]


class _Partial(msgspec.Struct, array_like=True):
    """The loss and metrics of one micro-batch, before they are combined over the dataset."""

    loss: list[tuple[float, float]]
    named: dict[str, tuple[float, float]]
    deferred: dict[str, list[EncodedTensor]]


def evaluate_steps(
    model: Model,
    task: Task,
    source: BatchSource,
    context: Context,
    plan: EvaluationPlan,
    *,
    is_trial: bool = False,
) -> Evaluation:
    """Run `validation_step` on all samples, and combine the metrics it returns. Collective.

    Args:
        is_trial: Run only the first and the smallest micro-batch of each rank.

    Raises:
        MpidlError: The step fails, or a term is malformed or not finite; on all ranks.
    """
    layer, samples = step_layer(model), len(source)
    batches = range(-(-samples // plan.global_batch))
    pieces = [(batch, piece) for batch in batches for piece in plan.cut(batch, samples)]
    low, high = (rank * len(pieces) // context.size for rank in (context.rank, context.rank + 1))
    local = pieces[low:high]
    if is_trial and local:
        local = list(dict.fromkeys([local[0], min(local, key=lambda piece: len(piece[1]))]))
    source.prefetch([piece for _, piece in local])
    run = LocalEvaluation(
        layer, lambda rows: source.marked_batch(rows.start, rows.stop), samples, plan, context.size
    )
    with context.fail_together("evaluating"), model.parameters.storage.serving("evaluating"):
        partials = list(run.evaluate(local))
        if run.is_lockstep:
            for _ in range(len(local), 2 if is_trial else -(-len(pieces) // context.size)):
                list(run.evaluate(pieces[:1]))
    every = [part for rank in context.allgather_object(partials, list[_Partial]) for part in rank]
    with context.fail_together("evaluating"):
        loss, metrics = _combine(every, layer.title)
        deferred = {} if is_trial else run.apply_deferred(every)
    for values in reversed(context.allgather_object(deferred, dict[str, float])):
        metrics |= values
    if is_trial:  # a metric of the whole dataset may be undefined on a few samples
        metrics |= {name: 0.0 for part in every for name in part.deferred}
    return _summarize(loss, metrics, samples, task)


def _summarize(loss: float, metrics: dict[str, float], samples: int, task: Task) -> Evaluation:
    loss = metrics.pop(LOSS, loss)
    metrics = dict(sorted(metrics.items()))
    return Evaluation(loss, samples, metrics, task.score(loss, metrics))


class LocalEvaluation:
    """Runs the evaluation passes of one rank.

    Args:
        read: Returns some of the `samples` as a batch, like `BatchSource.marked_batch`.
    """

    def __init__(
        self,
        layer: StepModule,
        read: Callable[[range], Any],
        samples: int,
        plan: EvaluationPlan,
        ranks: int = 1,
    ) -> None:
        self._layer = layer
        self._read_batch, self._samples = read, samples
        self._plan = plan
        self._where = f"{layer.title}, {VALIDATION}"
        # All ranks must run the same number of passes.
        parameters = layer.parameters
        self.is_lockstep = ranks > 1 and parameters.gathers_in_passes and not parameters.on_demand
        self._functions: dict[str, Any] = {}

    def evaluate(self, pieces: Sequence[tuple[int, range]]) -> Iterator[_Partial]:
        """Yield the metrics of each micro-batch, given as (global batch index, samples)."""
        for batch, group in groupby(pieces, key=lambda piece: piece[0]):
            wanted = [samples for _, samples in group]
            cuts = self._plan.cut(batch, self._samples)
            forward = ForwardPasses(self._layer, VALIDATION, BatchPeers(), is_alone=False)
            try:
                partials = [self._evaluate_alone(forward, batch, cuts, piece) for piece in wanted]
            except GatherPending:
                partials = self._evaluate_whole(batch, cuts, wanted)
            yield from partials

    def encode(self, pieces: Sequence[tuple[int, range]]) -> list[bytes]:
        """Return the results of `evaluate` as bytes, which a batch job can store."""
        return list(map(pack, self.evaluate(pieces)))

    def conclude(self, encoded: Sequence[bytes], task: Task) -> Evaluation:
        """Combine the results of `encode` for all micro-batches, in their order."""
        partials: list[_Partial] = [unpack(data, _Partial) for data in encoded]
        batches = range(-(-self._samples // self._plan.global_batch))
        pieces = ((b, piece) for b in batches for piece in self._plan.cut(b, self._samples))
        self._functions = {}
        for piece, partial in zip(pieces, partials, strict=False):
            if not partial.deferred.keys() <= self._functions.keys():
                list(self.evaluate([piece]))  # only the step itself supplies these functions
        loss, metrics = _combine(partials, self._layer.title)
        return _summarize(loss, metrics | self.apply_deferred(partials), self._samples, task)

    def _evaluate_alone(
        self, forward: ForwardPasses, batch: int, cuts: list[range], samples: range
    ) -> _Partial:
        with self._layer.gathering():
            try:
                return self._record(forward.run(self._read(batch, cuts, samples)).terms)
            except GatherPending:
                features = {"evaluation_gather": True, "zero3": self.is_lockstep}
                reject_conflicts(features, where=self._where)
                raise

    def _evaluate_whole(self, batch: int, cuts: list[range], wanted: list[range]) -> list[_Partial]:
        calls = [self._read(batch, cuts, samples) for samples in cuts]
        forward = ForwardPasses(self._layer, VALIDATION, BatchPeers(), is_alone=len(cuts) == 1)
        forward.prepare_repeats()
        passes = dict(zip(cuts, forward.run_all(calls)[0], strict=False))
        return [self._record(item.terms) for samples in wanted if (item := passes[samples])]

    def _read(self, batch: int, cuts: list[range], samples: range) -> Call:
        indices: Any = np.arange(samples.start, samples.stop)
        index = cuts.index(samples)
        context = replace(self._plan.context, batch=batch, micro_batch=index, samples=indices)
        return self._read_batch(samples), context

    def _record(self, terms: Terms) -> _Partial:
        self._functions |= {name: term.function for name, term in terms.deferred.items()}
        with self._layer.working():
            deferred = {
                name: [EncodedTensor.of(part) for part in list_tensors(term.tensors, self._where)]
                for name, term in terms.deferred.items()
            }
        named = {name: (term.total, term.count) for name, term in terms.named.items()}
        return _Partial([(term.total, term.count) for term in terms.loss], named, deferred)

    def apply_deferred(self, partials: list[_Partial]) -> dict[str, float]:
        """Compute the metrics whose functions were passed to `step.over_dataset` on this rank."""
        values = {}
        for name, function in self._functions.items():
            parts = [partial.deferred[name] for partial in partials if name in partial.deferred]
            tensors = [gathered.values for gathered in concatenate(parts, self._where)]
            result = self._layer.call_metric(name, function, tensors, self._plan.context)
            values[name] = to_number(name, result, self._where)
            if not math.isfinite(values[name]):
                what = f"the metric {name!r} must be finite, but is {values[name]}"
                remedy = (
                    "correct the function that computes this value; the last checkpoint is intact"
                )
                raise NumericsError(what, where=self._where, remedy=remedy)
        return values


def _combine(partials: list[_Partial], title: str) -> tuple[float, dict[str, float]]:
    """Return the combined loss and metrics, omitting metrics whose total count is zero."""
    pairs: dict[str | int, list[tuple[float, float]]] = defaultdict(list)
    for partial in partials:
        for index, pair in enumerate(partial.loss):
            pairs[index].append(pair)
        for name, pair in partial.named.items():
            pairs[name].append(pair)
    lengths = sorted({len(partial.loss) for partial in partials} - {0})
    if len(lengths) > 1:
        raise step_error(
            f"{LOSS!r} must have the same number of terms in every micro-batch, but has {lengths}",
            f"{title}, {VALIDATION}",
            "return (0, 0) for a term that a micro-batch lacks",
        )
    for index in range(max(lengths, default=0)):
        check_total_count([count for _, count in pairs[index]], f"{title}, {VALIDATION}")
    sums = {key: [*map(math.fsum, zip(*rows, strict=True))] for key, rows in pairs.items()}
    means = {key: total / count for key, (total, count) in sums.items() if count}
    losses = [mean for key, mean in means.items() if isinstance(key, int)]
    metrics = {key: mean for key, mean in means.items() if isinstance(key, str)}
    return math.fsum(losses) if losses else math.nan, metrics
