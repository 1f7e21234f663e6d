"""Runs the forward passes of `training_step`, and implements `step.gather` across micro-batches.

With one micro-batch per rank, a gather is a collective inside the pass. With several, each pass is
abandoned at the first gather whose result is unknown. Once all passes have reached it, their parts
are exchanged, the module's state is rolled back, and the passes restart with the same seeds.

`BatchPeers` keeps the ranks in agreement about the next collective, so that a failure or a
divergent branch in user code raises an error instead of hanging.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from mpidl.adapter.step.gather import (
    Attach,
    EncodedTensor,
    GatheredTensor,
    concatenate,
    is_repeated,
    list_tensors,
)
from mpidl.adapter.step.layer import StepModule, StepPass
from mpidl.adapter.step.terms import (
    Terms,
    check_differentiable,
    map_leaves,
    parse_result,
    step_error,
)
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.group import share_within_run
from mpidl.collectives.norm_order import different_norms_error, hash_place
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.data.custom.dropping import open_batch
from mpidl.errors import ConfigError
from mpidl.step import StepContext

T = TypeVar("T")
_NEUTRAL = -(2**62)


class PassEvent(IntEnum):
    """A point in `training_step` at which the ranks synchronize."""

    BATCH_NORM = 0
    GATHER = 1
    RETURN = 2


class PeerFailure(BaseException):
    """Another rank has failed. Not an `Exception`, so that user code does not catch it."""


def diverged(first: tuple[int, int], second: tuple[int, int], where: str) -> ConfigError:
    """Return the error for micro-batches that differ in control flow or number of loss terms."""
    if first[0] == second[0]:
        what = (
            "the loss must have the same number of terms in every micro-batch of a step, but has "
            f"{first[1]} in one and {second[1]} in another"
        )
        remedy = "return (0, 0) for a term that a micro-batch lacks"
    else:
        actions: dict[int, str] = {
            PassEvent.GATHER: "calls step.gather",
            PassEvent.RETURN: "returns",
        }
        what = (
            "all micro-batches of a step must make the same sequence of collective calls, but one "
            f"{actions[first[0]]} when another {actions[second[0]]}"
        )
        remedy = "make these calls regardless of the samples; a gathered tensor may have no rows"
    return ConfigError(what, where=where, setting="model.name", remedy=remedy)


@dataclass(frozen=True)
class ExpectedReturn:
    """Lets an all-reduce that is needed anyway replace the next `BatchPeers.agree`.

    Attributes:
        terms: The number of loss terms that all ranks expect.
        confirm: Takes whether this rank has returned them, and returns whether all ranks have.
            Collective.
    """

    terms: int
    confirm: Callable[[bool], bool]


class BatchPeers:
    """Communication between the ranks that process the same global batch.

    Args:
        context: The ranks that process the batch; None if this rank has the whole batch.
        exact: Sum along one binary tree, so that the bits do not depend on the number of ranks.
        before: Called before each collective.

    Attributes:
        is_expected: The other ranks will call `agree` next, so `fail` can reach them.
        expected_return: Applies to the next `agree` or `fail`. It must be the same on all ranks.
    """

    def __init__(
        self,
        context: Context | None = None,
        *,
        exact: bool = False,
        before: Callable[[], None] = lambda: None,
    ) -> None:
        self._before = before
        has_peers = context is not None and context.size > 1 and context.is_connected
        self._context = context if has_peers else None
        self._group = (
            free_with_run(share_within_run(Group(self._context.comm, name="custom step")))
            if self._context
            else None
        )
        self._exact = exact
        self.expected_return: ExpectedReturn | None = None
        self.is_expected = False

    @property
    def is_shared(self) -> bool:
        """Return whether there are other ranks."""
        return self._context is not None

    def agree(self, state: tuple[int, int] | None, where: str, place: str = "") -> tuple[int, int]:
        """Check that all ranks are at the same `PassEvent`, with equally many loss terms.

        Args:
            state: None on a rank without samples, which follows the others.
            place: Describes a batch norm layer.

        Raises:
            PeerFailure: Another rank has called `fail`.
            ConfigError: The ranks differ; on all ranks.
        """
        if self._group is None:
            return state or (PassEvent.RETURN, 1)
        if self.expected_return is not None:
            expected = PassEvent.RETURN, self.expected_return.terms
            if self._confirm(state in (None, expected)):
                return expected
        row = [_NEUTRAL] * 4 if state is None else [*state, -state[0], -state[1]]
        failed, *extremes = self._maximum([0, *row])
        highest, lowest = (extremes[0], extremes[1]), (-extremes[2], -extremes[3])
        if failed or highest != lowest:
            self.is_expected = False
            if failed:
                raise PeerFailure
            if lowest[0] != PassEvent.BATCH_NORM:
                raise diverged(lowest, highest, where).replace(agreed=True)
            if state is not None and state[0] == PassEvent.GATHER:
                place = "step.gather"
            raise different_norms_error(self._group, place or "the end of the forward pass")
        return highest

    def agree_on_norm(self, place: str) -> None:
        """Check that all ranks have reached the same batch norm layer; see `agree`."""
        self.agree((PassEvent.BATCH_NORM, hash_place(place)), "", place)

    def fail(self) -> None:
        """Tell the other ranks to abort the step, if they are still in its forward passes."""
        if self.is_expected and self._group is not None:
            self._confirm(False)
            self._maximum([1, *[_NEUTRAL] * 4])
        self.is_expected = False

    def _confirm(self, has_returned: bool) -> bool:
        expected = self.expected_return
        self.expected_return = None
        return expected is not None and expected.confirm(has_returned)

    def _maximum(self, values: list[int]) -> list[int]:
        assert self._group is not None
        row = np.array(values, np.int64)
        self._before()
        all_reduce(row, comm=self._group, op="max", name="progress of the step")
        return list(row.tolist())

    def collect(self, items: list[T], kind: Any) -> tuple[list[T], int]:
        """Return the items of all ranks in rank order, and the index of this rank's first item."""
        if self._context is None:
            return items, 0
        self._before()
        lists = self._context.allgather_object(items, list[kind])
        return [item for part in lists for item in part], sum(map(len, lists[: self._context.rank]))

    def sum(self, rows: Sequence[NDArray[Any]]) -> NDArray[Any]:
        """Sum one array per micro-batch over all ranks, in the same order as the gradients."""
        while len(rows) > 1:
            pairs = [a + b for a, b in zip(rows[::2], rows[1::2], strict=False)]
            rows = [*pairs, *rows[2 * len(pairs) :]]
        total = rows[0]
        if self._group is not None and total.size:
            total = total.copy()
            self._before()
            all_reduce(total, comm=self._group, exact=self._exact, name="sums of the step")
        return total


Call = tuple[Any, StepContext]  # a micro-batch and its position


class GatherPending(BaseException):
    """Aborts a forward pass at `step.gather`. Not an `Exception`, so user code cannot catch it."""

    def __init__(self, parts: list[EncodedTensor]) -> None:
        super().__init__()
        self.parts = parts


@dataclass
class GatherLink:
    """Connects a gathered tensor with the autograd graph of one micro-batch.

    Attributes:
        part: The tensor that the micro-batch has contributed.
        rows: The rows of `part` in the gathered tensor.
        leaf: Receives the gradient of the gathered tensor.
    """

    part: Any
    rows: slice
    leaf: Any


@dataclass
class MicroPass:
    """The finished forward pass of a micro-batch.

    Attributes:
        links: One for each gathered tensor that requires a gradient, in the order of the calls.
        dropped: Number of samples that the collate function has omitted.
    """

    step_pass: StepPass
    terms: Terms
    links: list[GatherLink] = field(default_factory=list)
    dropped: int = 0


class ForwardPasses:
    """The forward passes of this rank for one global batch.

    Args:
        method: The step method to call.
        is_alone: This rank has a single micro-batch, so a gather can wait for the other ranks.
        clone: Give the step copies of the batches.
        device: See `parse_result`.

    Attributes:
        gathers: The results of the calls of `step.gather` so far.
        passes: The passes of the latest round of `run_all`.
        is_deferred: Whether `finish` must be called.
    """

    def __init__(
        self,
        layer: StepModule,
        method: str,
        exchange: BatchPeers,
        *,
        is_alone: bool,
        clone: bool = False,
        device: str = "",
    ) -> None:
        self._layer = layer
        self._method = method
        self._exchange = exchange
        self._is_alone = is_alone
        self._restore: Callable[[], None] | None = None
        self._clone, self._device = clone, device
        self._where = f"{layer.title}, {method}"
        self._first = 0  # index of this rank's first micro-batch among those that have run
        self._is_running = self.is_deferred = False
        self.passes: list[MicroPass | None] = []
        self.gathers: list[list[GatheredTensor]] = []

    def prepare_repeats(self) -> None:
        """Save the module's state, so that `step.gather` can make a forward pass run again."""
        if not self._is_alone:
            self._restore, self._clone = self._layer.save_state(), True

    def run_all(
        self, calls: Sequence[Call | None], *, may_defer: bool = False
    ) -> tuple[list[MicroPass | None], int]:
        """Run the forward passes, and check that the number of loss terms matches. Collective.

        Stops after the first pass if its backward pass needs nothing from the later ones.

        Args:
            calls: None for a micro-batch without samples.
            may_defer: Do not wait for the other ranks if the loss has one term. The caller then
                runs `finish` before its next collective.

        Returns:
            The passes of the first or of all micro-batches, and the number of terms of the loss.
        """
        while True:
            passes, parts, state = self._run_round(calls)
            self.passes = passes
            if may_defer and state == (PassEvent.RETURN, 1) and not self.gathers:
                self.is_deferred = True
                return passes, 1
            event, terms = self._exchange.agree(state, self._where)
            if event == PassEvent.RETURN:
                return passes, terms
            if self._is_alone or self._restore is not None:
                self._complete_gather(parts)
            if self._restore is not None:
                self._restore()
            else:  # the round is repeated, now from a known state
                self.prepare_repeats()

    def finish(self) -> None:
        """Make the check that `run_all` has deferred. Collective."""
        self._exchange.agree((PassEvent.RETURN, 1), self._where)

    def _run_round(
        self, calls: Sequence[Call | None]
    ) -> tuple[list[MicroPass | None], list[list[EncodedTensor]], tuple[int, int] | None]:
        passes: list[MicroPass | None] = []
        parts, state, position = [], None, 0
        for call in calls:
            if call is None:
                passes.append(None)
                continue
            try:
                passes.append(micro_pass := self.run(call, position))
                latest = PassEvent.RETURN, len(micro_pass.terms.loss)
            except GatherPending as pending:
                parts.append(pending.parts)
                latest = PassEvent.GATHER, 0
            if state is not None and latest != state:
                raise diverged(state, latest, self._where)
            state, position = latest, position + 1
            if state == (PassEvent.RETURN, 1) and not self.gathers:
                break
        return passes, parts, state

    def run(self, call: Call, position: int = 0) -> MicroPass:
        """Run the forward pass of one micro-batch.

        Args:
            position: Index of the micro-batch among the micro-batches that this rank runs.

        Raises:
            GatherPending: The pass has called `step.gather`, and needs the tensors of this rank's
                other micro-batches.
        """
        batch, context = call
        batch, kept = open_batch(batch, context.samples)
        if dropped := len(context.samples) - len(kept):
            context = replace(context, samples=kept)
        links: list[GatherLink] = []
        count, is_training = 0, context.split == "train"

        def gather(structure: Any) -> Any:
            nonlocal count
            tensors = list_tensors(structure, self._where)
            if not len(context.samples):
                tensors = [tensor[:0] for tensor in tensors]
            if count == len(self.gathers):
                self._wait_for_parts([EncodedTensor.of(tensor) for tensor in tensors])
            pairs, count = zip(tensors, self.gathers[count], strict=True), count + 1
            results = (self._attach(*pair, self._first + position, links) for pair in pairs)
            return map_leaves(lambda _: next(results), structure)

        self._is_running = True
        try:
            with self._layer.gathering():
                this = self._layer.run(self._method, batch, context, gather, clone=self._clone)
                self._where = this.where  # also names the step
                if count < len(self.gathers):
                    raise diverged((PassEvent.GATHER, 0), (PassEvent.RETURN, 0), self._where)
                terms = parse_result(this.result, context.samples, this.where, device=self._device)
                if is_training and self._layer.needs_gradient:
                    check_differentiable(terms, context.samples, this.where)
        finally:
            self._is_running = False
        this.result = None
        if not is_training:
            return MicroPass(this, terms.detached())
        return MicroPass(this, terms, links, dropped)

    def _wait_for_parts(self, parts: list[EncodedTensor]) -> None:
        if not self._is_alone:
            raise GatherPending(parts)
        self._exchange.agree((PassEvent.GATHER, 0), self._where)
        self._complete_gather([parts])

    def _complete_gather(self, parts: list[list[EncodedTensor]]) -> None:
        every, self._first = self._exchange.collect(parts, list[EncodedTensor])
        self.gathers.append(concatenate(every, self._where))

    def _attach(
        self, part: Any, gathered: GatheredTensor, index: int, links: list[GatherLink]
    ) -> Any:
        rows = gathered.rows(index)
        if not self._is_alone and not is_repeated(part, gathered.values[rows]):
            raise step_error(
                "a repeated forward pass must give step.gather the same values as the first pass, "
                "but gave different values",
                self._where,
                "keep state and random number generators in attributes of the module, or set "
                "train.micro_batches to the number of ranks, so that no pass is repeated",
            )
        values = gathered.values.to(part.device)
        if not gathered.requires_grad:
            return values.clone()
        links.append(GatherLink(part, rows, values.detach().requires_grad_()))
        return Attach.apply(links[-1].leaf, part, self._reject_inner_gradient)

    def _reject_inner_gradient(self) -> None:
        if self._is_running:
            what = "training_step must not compute gradients through the result of step.gather"
            raise step_error(what, self._where, "take the derivative first, and gather the result")
